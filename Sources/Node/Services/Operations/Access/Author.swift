import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The identity on whose behalf background work, such as a workflow execution or a schedule, continues after the
/// request that started it has ended.
///
/// An author is stored with the work. It records the credential and its roles instead of the resulting rights, so every
/// later step runs with the roles' current grants (`Authors`). Revoking the credential or an ancestor stops the work.
/// Expiry does not: work may outlive a short-lived token.
package struct Author: Hashable, JSONRecord {
    /// The caller's name; empty for an operator without a credential.
    package private(set) var subject: Name = "unknown"
    package private(set) var agent: Name?
    package private(set) var isAuthenticated = false
    fileprivate var roles: [Name] = []
    fileprivate var grants: [String] = []
    /// The token whose revocation ends the author's access. Report it in `Access.tokensInUse`, or it is deleted.
    package private(set) var token: Name?
    /// The ids of the signers that vouched for a JSON Web Token, a certificate or an anonymous agent. The author loses
    /// access if any of them is no longer trusted (see `SignerRecord`).
    fileprivate var signers: [String]?
    /// For an unrestricted operator: the id of its node's `TokenCutoff`. Any other cut-off ends the author's access.
    fileprivate var cutoff: String?

    /// The stored form. Clients see only `name`.
    package static let fields: [JSONField<Self>] = [
        .field("subject", \.subject, .anyName), .field("roles", \.roles, .list(of: .anyName)),
        .field("agent", \.agent, .optional(.anyName)).omittingNull,
        .field("proven", \.isAuthenticated, .bool).omitting(json: "false"),
        .field("grants", \.grants, .list(of: .text)).omitting(json: "[]"),
        .field("token", \.token, .optional(.anyName)).omittingNull,
        .field("signers", \.signers, .optional(.list(of: .text))).omittingNull,
        .field("cutoff", \.cutoff, .optional(.text)).omittingNull,
    ]

    /// An unknown author, who has no rights.
    package init() {}

    /// The author of work started by this caller's request.
    package init(_ caller: Caller, _ tx: borrowing Transaction) {
        (subject, agent, isAuthenticated) = (Name(caller.rights.subject), caller.agent, caller.isAuthenticated)
        switch caller.identity {
        case .loopback: roles = Access.roles(tx.settings.anonymous)
        case .network: roles = Access.roles(tx.settings.networkAnonymous)
        case .key: roles = Access.roles(.operator)
        case .token:
            guard let found = Access.token(of: caller, tx) else { return }
            // Under a narrower parent, the role `operator` does not make an operator.
            (token, grants) = (found.id, found.grants)
            roles = found.roles.filter { $0 != "operator" || caller.isOperator }
        case .statement(let statement): (signers, roles) = (statement.signers, statement.roles.map { Name($0) })
        case .tenant, nil: break
        }
        if let signer = caller.identity.flatMap({ SignerRecord.signer(ofAnonymous: $0, tx.settings) }) {
            signers = [signer]
        }
        if isUnrestrictedOperator { cutoff = tx.cluster.tokenCutoff?.id }
    }

    package var name: Name { subject.isEmpty ? "operator" : subject }

    /// Whether a caller is the same subject, with any credential. No caller is the same as an operator.
    package func isSame(as caller: Caller) -> Bool {
        account == Name(caller.rights.account) && subject == Name(caller.rights.subject)
    }

    /// Whether the author is an operator whose access ends only with a revocation of the cluster key.
    package var isUnrestrictedOperator: Bool { token == nil && signers == nil && roles == Access.roles(.operator) }

    /// Whether some node has stopped trusting one of its signers, so that nodes may disagree about its rights.
    package func isDisputed(_ tx: borrowing Transaction) -> Bool {
        (signers ?? []).contains { SignerRecord.isRemovedAnywhere($0, tx) }
    }

    /// The author's verified name, as in `Rights.account`. It is empty for anonymous clients,
    /// and nil for an operator.
    package var account: Name? { roles.contains("operator") ? nil : isAuthenticated ? subject : "" }

    /// The account that the author's work is charged to.
    package var owner: Owner {
        roles.contains("operator") ? .operator : Owner(subject: subject.text, isAuthenticated: isAuthenticated)
    }
}

/// Looks up the current rights of authors, and caches them until a token, role or key changes.
package struct Authors: Sendable {
    private var known = Cache<Author, Result<Caller, NodeError>>(maximumCount: 4_096)
    private var cutoffID: String?

    package init() {}

    /// Clears the cache if the change affects access. Returns whether any cached rights were discarded.
    package mutating func note(_ change: Change) -> Bool {
        switch change {
        case .document(.access, _), .everything:
            defer { known.removeAll() }
            return !known.isEmpty
        case .document, .event: return false
        }
    }

    /// Clears the cache if the cluster key was revoked or the cluster was upgraded, and returns whether it was.
    package mutating func note(_ occurrence: Occurrence, _ tx: borrowing Transaction) -> Bool {
        switch occurrence {
        case .keysChanged where cutoffID != tx.cluster.tokenCutoff?.id: cutoffID = tx.cluster.tokenCutoff?.id
        case .upgraded: break
        default: return false
        }
        known.removeAll()
        return true
    }

    /// Returns the author as a caller with its current rights.
    ///
    /// - Throws: 403 if its access was revoked; 503 while an ancestor of its token has not reached this node.
    package mutating func caller(_ author: Author, _ tx: borrowing Transaction) throws(NodeError) -> Caller {
        guard !author.isUnrestrictedOperator else {
            if let cutoff = tx.cluster.tokenCutoff, cutoff.id != author.cutoff {
                throw .forbidden(
                    "an operator created it before the cluster key was revoked, or in another cluster; check the "
                        + "workflow or schedule, and put it again")
            }
            return .node(as: author.agent)
        }
        if let found = known[author] { return try found.get() }
        let found = Result { () throws(NodeError) in
            guard try !Self.isRevoked(author, tx) else {
                throw Self.refusal(of: author, tx)
            }
            let rights = try Self.rights(of: author, tx)
            return Caller(author.agent, identity: nil, rights: rights)
        }
        known[author] = found
        return try found.get()
    }

    private static func refusal(of author: Author, _ tx: borrowing Transaction) -> NodeError {
        var reason = "was revoked, or its token is of another cluster"
        if let id = author.token, let revoked = (try? Token(id, tx.documents))?.revocation?.token, revoked != id {
            reason = "was revoked with its token's ancestor \(revoked.shown)"
        }
        return .forbidden(
            "the access of its author \(author.name.shown) \(reason); put the workflow or schedule again with a valid "
                + "token")
    }

    private static func rights(of author: Author, _ tx: borrowing Transaction) throws(NodeError) -> Rights {
        if let id = author.token { return try Access.knownToken(id, tx).rights(tx) }
        return try Access.rights(
            author.subject, isAuthenticated: author.isAuthenticated, roles: author.roles, more: author.grants, tx)
    }

    private static func isRevoked(_ author: Author, _ tx: borrowing Transaction) throws(NodeError) -> Bool {
        if let signers = author.signers { return signers.contains { SignerRecord.isRemoved($0, tx) } }
        guard let id = author.token else { return false }
        // A token is kept while work depends on it (`TokenIndex`). Nothing shows that a missing one was not revoked.
        guard let token = try Token(id, tx.documents), token.revokedMs == nil || token.isSuperseded else { return true }
        guard !token.isCutOff(tx) else { return true }
        guard token.lineage.missing == nil else { return !token.awaitsAncestor(tx) }
        guard token.isOver(atMs: tx.nowMs) else { return false }
        let all = try Token.all(tx.documents)
        tx.meter.charge(steps: 100 * all.count)
        let chain = [token] + token.lineage.ancestors
        return chain.contains { [now = tx.nowMs] in $0.isOver(atMs: now) && isSubjectRevoked(after: $0, among: all) }
    }

    /// The work of a token that expired before any revocation continues. To let operators stop that work, the token counts
    /// as revoked once the subject's newer tokens have all been revoked.
    private static func isSubjectRevoked(after token: Token, among all: [Token]) -> Bool {
        let own = all.filter { $0.subject == token.subject }
        guard let revokedMs = own.compactMap(\.revokedMs).max(), revokedMs >= token.endMs else { return false }
        return !own.contains { $0.revokedMs == nil && $0.untilMs > revokedMs }
    }
}

extension Access {
    /// The roles of a client without a credential.
    static func roles(_ role: AnonymousRole) -> [Name] { role == .none ? [] : [Name(role.rawValue)] }
}

extension Author {
    /// Whether its token has ended, which includes an expiry.
    package func hasEndedToken(_ tx: borrowing Transaction) throws(NodeError) -> Bool {
        guard let token else { return false }
        return try Token(token, tx.documents)?.isOver(atMs: tx.nowMs) ?? true
    }

    /// The same subject with another of its tokens.
    func replacingToken(with new: Token) -> Author {
        var author = self
        (author.token, author.roles, author.grants) = (new.id, new.roles, new.grants)
        return author
    }
}
