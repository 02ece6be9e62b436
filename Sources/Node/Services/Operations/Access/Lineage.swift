import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The credential that has created a token.
struct TokenParent: Equatable, JSONRecord {
    enum Kind: String, CaseIterable, Sendable {
        case key, token
        /// A JSON Web Token or a client certificate.
        case signed
        /// An operator without a credential, in a cluster without a key.
        case anonymous
    }

    private(set) var kind = Kind.anonymous
    private(set) var id: Name?
    private(set) var subject: Name?
    private(set) var roles: [Name] = []
    private(set) var signers: [String] = []

    static let schemaName: String? = "TokenParent"
    static let fields: [JSONField<Self>] = [
        .required("type", \.kind, .choice, "`signed` is a JWT or a client certificate."),
        .field("id", \.id, .optional(.anyName), "The id of the cluster key or token.").omittingNull,
        .field("subject", \.subject, .optional(.anyName)).omittingNull,
        .field("roles", \.roles, .list(of: .anyName), "The roles of a signed credential.").omitting(json: "[]"),
        .field("signers", \.signers, .list(of: .text), "Fingerprints of the keys that have verified it.").omitting(
            json: "[]"),
    ]

    init() {}

    /// The credential of a caller who creates a token. Throws 403 if it could not limit that token.
    init(_ caller: Caller) throws(NodeError) {
        switch caller.identity {
        case .key(let key): (kind, id) = (.key, Name(key.description))
        case .token(let token, _): (kind, id, subject) = (.token, Name(token), Name(caller.rights.subject))
        case .statement(let statement):
            (kind, subject) = (.signed, Name(statement.subject))
            (roles, signers) = (statement.roles.map { Name($0) }, statement.signers)
        case .loopback, .network, .tenant, nil:
            guard caller.isOperator else { throw .forbidden("creating a token needs a credential; send one") }
        }
    }

    var tokenID: Name? { kind == .token ? id : nil }

    /// Whether both are the same credential. A signed one is short-lived, so any with its subject and roles counts.
    func isSame(as other: TokenParent) -> Bool {
        kind == other.kind && id == other.id && subject == other.subject && Set(roles) == Set(other.roles)
    }
}

/// The credentials from which a token descends, as they are now.
///
/// A token stores only its parent. Its end and its rights are derived from the whole chain whenever it is used, so one
/// write revokes, renews or narrows all descendants, including those that another side of a partition has created.
struct Lineage: Sendable {
    /// The most tokens in a chain.
    static let maximumLength = 8

    /// Nil for a token of release 0.3.0.
    let parent: TokenParent?
    /// The tokens in the chain, the parent first.
    private(set) var ancestors: [Token] = []
    /// The first ancestor that this node does not have. It was deleted, or has not been replicated yet.
    private(set) var missing: Name?

    /// - Parameter depth: The number of descendants that are being read. It stops a cycle in damaged data.
    init(_ parent: TokenParent?, _ documents: DocumentMap, depth: Int = 0) throws(NodeError) {
        self.parent = parent
        guard let id = parent?.tokenID else { return }
        guard depth < Self.maximumLength, let token = try Token(id, documents, depth: depth + 1) else {
            missing = id
            return
        }
        (ancestors, missing) = ([token] + token.lineage.ancestors, token.lineage.missing)
    }

    /// The parent of each token in the chain, the nearest first.
    private var parents: [TokenParent] { ([parent] + ancestors.map(\.lineage.parent)).compactMap(\.self) }

    /// The roles that limit a token with this lineage.
    var roles: [Name] { ancestors.flatMap(\.roles) + parents.flatMap(\.roles) }

    func contains(_ credential: TokenParent) -> Bool { parents.contains { $0.isSame(as: credential) } }

    /// The current rights of the parent; nil if it sets no limit. Throws 503 while an ancestor is missing.
    func rights(_ tx: borrowing Transaction) throws(NodeError) -> Rights? {
        if let missing {
            throw .unavailable("the token's ancestor \(missing.shown) has not reached this node; retry in a moment")
        }
        if let token = ancestors.first { return try token.rights(tx) }
        guard let parent, parent.kind == .signed else { return nil }
        return try Access.rights(parent.subject ?? "", roles: parent.roles, tx)
    }
}

extension Token {
    /// The rights of its own roles and grants, which its parent may not all have.
    func statedRights(_ tx: borrowing Transaction) throws(NodeError) -> Rights {
        try Access.rights(subject, roles: roles, more: effectiveGrants, untilMs: untilMs, audience: audience, tx)
    }

    /// The rights that both the token and its parent have now. This does not check whether the token has ended.
    func rights(_ tx: borrowing Transaction) throws(NodeError) -> Rights {
        let own = try statedRights(tx)
        guard let parent = try lineage.rights(tx) else { return own }
        return try own.narrowed(by: parent, tx.settings)
    }
}

extension Rights {
    /// These rights, as far as a parent has them too. Throws 403 if the result has too many grants.
    func narrowed(by parent: Rights, _ settings: NodeSettings) throws(NodeError) -> Rights {
        guard let allowed = parent.grants else { return self }
        guard let common = isOperator ? allowed : grants?.intersection(allowed) else {
            throw .forbidden(
                "the grants of \(subject.shown) overlap those of its parent \(parent.subject.shown) in too many ways; "
                    + "use fewer or simpler patterns")
        }
        return Rights(
            subject: subject, isAuthenticated: isAuthenticated, grants: common,
            limits: isOperator ? parent.limits : limits.narrowed(by: parent.limits, settings), untilMs: untilMs,
            audience: audience)
    }
}
