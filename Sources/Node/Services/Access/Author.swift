import CRDT
import Engine
import JSON
import Kit

/// The identity under which work continues after its request has ended, such as an execution or a schedule.
///
/// An author is stored with the work. It names the credential and its roles instead of copying the resulting rights, so
/// every later step runs with the grants that the roles have then (`Authors`). Revoking the credential stops the work.
/// Its expiry does not: work may outlive a short-lived token.
package struct Author: Hashable, Sendable {
    /// The way in which the author's access can end.
    fileprivate enum Origin: Hashable, Sendable {
        /// An operator without a token. Nothing revokes it.
        case none
        case token(id: String, untilMs: UInt64)
        /// A JSON Web Token, a certificate or an anonymous agent. It ends with one of these signers (`SignerRecord`).
        case signed(by: [String])
    }

    /// The caller's name; empty for an operator without a credential.
    package let subject: String
    fileprivate var agent: String?
    fileprivate var isProven = false
    fileprivate var origin = Origin.none
    fileprivate var roles: [String] = []
    fileprivate var grants: [String] = []

    /// The author of work that a client's request begins.
    package init(_ caller: Caller, _ tx: borrowing Transaction) {
        (subject, agent, isProven) = (caller.rights.subject, caller.agent, caller.isProven)
        switch caller.credential {
        case .loopback: roles = Access.roles(tx.settings.anonymous)
        case .network: roles = Access.roles(tx.settings.networkAnonymous)
        case .key: roles = Access.roles(.operator)
        case .token(let id, _):
            guard let token = Token(id, tx.documents) else { return }
            (origin, roles, grants) = (.token(id: id, untilMs: token.untilMs), token.roles, token.grants)
        case .statement(let statement): (origin, roles) = (.signed(by: statement.signers), statement.roles)
        case .tenant, nil: break
        }
        if let signer = caller.credential.flatMap({ SignerRecord.signer(ofAnonymous: $0, tx.settings) }) {
            origin = .signed(by: [signer])
        }
    }

    /// Reads a stored author. One that is missing or malformed has no rights.
    package init(_ json: JSONValue?) {
        func texts(_ name: String) -> [String] { json?[name]?.elements?.compactMap(\.string) ?? [] }
        (subject, agent) = (json?["subject"]?.string ?? "unknown", json?["agent"]?.string)
        (isProven, roles, grants) = (json?["proven"] == .bool(true), texts("roles"), texts("grants"))
        if let id = json?["token"]?.string { origin = .token(id: id, untilMs: json?["until"]?.whole ?? .max) }
        if json?["signers"] != nil { origin = .signed(by: texts("signers")) }
    }

    /// The stored form. Clients are shown `name` only.
    package var json: JSONValue {
        var fields: [(key: String, value: JSONValue)] = [("subject", .string(subject)), ("roles", .texts(roles))]
        if let agent { fields.append(("agent", .string(agent))) }
        if isProven { fields.append(("proven", .bool(true))) }
        if !grants.isEmpty { fields.append(("grants", .texts(grants))) }
        switch origin {
        case .none: break
        case .token(let id, let untilMs):
            fields += [("token", .string(id))] + (untilMs == .max ? [] : [("until", .number("\(untilMs)"))])
        case .signed(let signers): fields.append(("signers", .texts(signers)))
        }
        return .object(fields)
    }

    /// The name to show.
    package var name: String { subject.isEmpty ? "operator" : subject }

    /// Whether it is an operator whose access nothing can end.
    package var isPermanentOperator: Bool { origin == .none && roles == Access.roles(.operator) }

    /// The name under which its usage is counted, as in `Rights.account`; nil for an operator.
    package var account: String? { roles.contains(AnonymousRole.operator.rawValue) ? nil : isProven ? subject : "" }
}

/// Finds the current rights of authors, and remembers them until a token, role or key changes.
package struct Authors: Sendable {
    private static let maximumKnown = 4_096
    private var known: [Author: Result<Caller, NodeError>] = [:]

    package init() {}

    /// Follows a change. Returns whether the rights of an author that was looked up may have changed.
    package mutating func note(_ change: Change) -> Bool {
        switch change {
        case .document(.access, _), .everything: !exchange(&known, with: [:]).isEmpty
        case .document, .event: false
        }
    }

    /// The caller that an author is now.
    ///
    /// - Throws: 403 if its access was revoked.
    package mutating func caller(_ author: Author, _ tx: borrowing Transaction, nowMs: UInt64) throws(NodeError)
        -> Caller
    {
        guard !author.isPermanentOperator else { return .node(as: author.agent) }
        if let found = known[author] { return try found.get() }
        let found = Result { () throws(NodeError) in
            guard !Self.isRevoked(author, tx, nowMs: nowMs) else {
                throw NodeError(status: 403, message: "the access of its author \(author.name.shown) was revoked")
            }
            let rights = try Access.rights(
                author.subject, isProven: author.isProven, roles: author.roles, more: author.grants, tx.documents)
            return Caller(author.agent, credential: nil, rights: rights)
        }
        if known.count >= Self.maximumKnown { known.removeAll() }
        known[author] = found
        return try found.get()
    }

    private static func isRevoked(_ author: Author, _ tx: borrowing Transaction, nowMs: UInt64) -> Bool {
        switch author.origin {
        case .none: return false
        case .signed(let signers): return signers.contains { SignerRecord.isRemoved($0, tx) }
        case .token(let id, let untilMs):
            // A token's document is deleted a week after its end. If it is gone before its expiry, it was revoked.
            if Token(id, tx.documents).map({ $0.revokedMs != nil }) ?? (untilMs > nowMs) { return true }
            guard untilMs <= nowMs else { return false }
            // The work of an expired token stops when the last of the subject's later tokens is revoked.
            let all = Access.tokens(tx.documents)
            tx.meter.charge(steps: 100 * all.count)
            let own = all.filter { $0.subject.isSame(as: author.subject) }
            guard let revokedMs = own.compactMap(\.revokedMs).max(), revokedMs >= untilMs else { return false }
            return !own.contains { $0.revokedMs == nil && $0.untilMs > revokedMs }
        }
    }
}

extension Access {
    /// The roles of a client without a credential.
    static func roles(_ role: AnonymousRole) -> [String] { role == .none ? [] : [role.rawValue] }
}
