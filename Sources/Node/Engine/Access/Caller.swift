import CRDT
import JSON

/// A verified identity with its rights.
///
/// There is no default caller. The `Access` service creates one from a client's `Credential`, and code that needs the
/// node's own authority must name `Caller.node`. Outside a request the caller is `Caller.nobody`, so an access check
/// that runs there by mistake denies access.
///
/// It is an immutable class, because every request copies its caller several times.
package final class Caller: Equatable, Sendable {
    /// The agent on whose behalf the caller acts. Nil for an operator who names none, and for a caller who may not act
    /// as any agent.
    package let agent: Name?
    /// The identity in its credential, for checking it again later. Nil if no client of this node presented one.
    package let identity: Credential.Identity?
    package let rights: Rights

    package init(_ agent: Name?, identity: Credential.Identity?, rights: Rights) {
        (self.agent, self.identity, self.rights) = (agent, identity, rights)
    }

    package static func == (a: Caller, b: Caller) -> Bool {
        a.agent == b.agent && a.identity == b.identity && a.rights == b.rights
    }

    /// The node itself, which may do everything. Use it for indexes and decisions, never for data that a client gets.
    package static let node = Caller.node(as: nil)
    /// The node itself, acting as an agent.
    package static func node(as agent: Name?) -> Caller { Caller(agent, identity: nil, rights: .unrestricted) }
    /// A caller without any grant.
    package static let nobody = Caller(nil, identity: nil, rights: .empty)

    /// The name in its credential; nil for the node and for an operator without a credential.
    package var subject: String? { rights.subject.isEmpty ? nil : rights.subject }
    /// The caller's grants; nil for an operator, who needs none.
    package var grants: Grants? { rights.grants }
    package var isOperator: Bool { rights.isOperator }
    package var owner: Owner { rights.owner }
    /// Whether this is `Caller.node` or `Caller.nobody`, and therefore no client.
    var isNode: Bool { identity == nil && (rights === Rights.unrestricted || rights === Rights.empty) }
    /// Whether it has presented a valid credential.
    package var isAuthenticated: Bool { rights.isAuthenticated }
    /// The caller's name in chats. It is nil for an operator who names no agent. For a caller who may not act as any
    /// agent it is the empty name, which matches no participant.
    package var participant: Name? { agent ?? (isOperator ? nil : "") }

    /// The same caller on behalf of another agent. It checks no grant.
    package func acting(as agent: Name?) -> Caller { Caller(agent, identity: identity, rights: rights) }

    /// The same caller with additional grants. Its `not` grants still take precedence.
    package func granted(_ more: [Grant]) -> Caller {
        guard let grants else { return self }
        let rights = Rights(
            subject: rights.subject, isAuthenticated: isAuthenticated, grants: Grants(grants.all + more),
            limits: self.rights.limits)
        return Caller(agent, identity: nil, rights: rights)
    }

    /// Whether it has a grant for a name, given as canonical JSON text.
    package func may(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: RawSpan) -> Bool {
        isOperator || grants?.allows(verb, kind, name) == true
    }

    /// Whether it has a grant for a name.
    package func may(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: Name) -> Bool {
        isOperator || may(verb, kind, name.canonical.span.bytes)
    }
}

/// The grants and limits of a caller. Callers with the same credential share one instance.
package final class Rights: Equatable, Sendable {
    /// The caller's name. Log entries record it if the caller is authenticated.
    package let subject: String
    package let isAuthenticated: Bool
    package let isOperator: Bool
    /// The account that its usage is charged to.
    package let owner: Owner
    /// Nil for an operator.
    package let grants: Grants?
    /// The grants that determine which public events the caller may read; nil if it may read all.
    package let reading: Grants?
    /// The rate and memory limits. They do not apply to an operator.
    package let limits: Limits
    /// The expiry, in milliseconds since the Unix epoch.
    package let untilMs: UInt64
    /// The only API at which the credential is accepted, like the claim `aud` of RFC 7519, section 4.1.3; nil for all.
    package let audience: String?

    /// The rights of the node itself, and of an operator without a credential.
    package static let unrestricted = Rights(operator: "", isAuthenticated: false)
    static let empty = Rights(subject: "", isAuthenticated: false, grants: Grants([]))

    package init(
        subject: String, isAuthenticated: Bool, grants: Grants, limits: Limits = Limits(), untilMs: UInt64 = .max,
        audience: String? = nil
    ) {
        (self.subject, self.isAuthenticated, self.limits, self.untilMs) = (subject, isAuthenticated, limits, untilMs)
        (isOperator, self.grants, reading, self.audience) = (false, grants, grants.reading, audience)
        owner = Owner(subject: subject, isAuthenticated: isAuthenticated)
    }

    package init(operator subject: String, isAuthenticated: Bool, untilMs: UInt64 = .max) {
        (self.subject, self.isAuthenticated, limits, self.untilMs) = (subject, isAuthenticated, Limits(), untilMs)
        (isOperator, grants, reading, audience) = (true, nil, nil, nil)
        owner = .operator
    }

    /// The name that log entries record as their writer. It is empty without a credential, because such callers choose
    /// their names freely.
    package var account: String { isAuthenticated ? subject : "" }

    /// The owner that `LogReader.sender(at:)` returns for this caller's events. Entries do not record roles, so it
    /// differs from `owner` for an operator.
    package var sender: Owner { Owner(subject: subject, isAuthenticated: isAuthenticated) }

    /// The audience of the routes that call models.
    package static let modelAudience = "models"

    /// The rights of a token's model key. `act` only chooses the agent that a call is charged to.
    package var forModelCalls: Rights {
        let kept = grants?.all.filter { $0.kind == .model || $0.verb == .act }
        return Rights(
            subject: subject, isAuthenticated: isAuthenticated,
            grants: Grants(kept ?? [Grant(.use, .model, .everything), Grant(.act, .agent, .everything)]),
            limits: limits,
            untilMs: untilMs, audience: Self.modelAudience)
    }

    /// Throws 403 if the credential is only for another API than `api`, which is nil for the native one.
    package func checkAudience(_ api: String?) throws(NodeError) {
        guard let audience, audience != api else { return }
        throw .forbidden(
            "this token is valid only for the API of \(audience); ask an operator for another (`hypha token create`)")
    }

    /// The limits that a role sets. Nil means the default (docs/reference/limits.md).
    package struct Limits: Hashable, Sendable {
        /// The maximum number of requests, and of request body bytes, at one node within `withinMs`.
        package var requests: Int?
        package var bytes: Int?
        package var withinMs: UInt64
        /// The limit on the document bytes written by the caller.
        package var documentsBytes: Int?

        package init(requests: Int? = nil, bytes: Int? = nil, withinMs: UInt64 = 10_000, documentsBytes: Int? = nil) {
            (self.requests, self.bytes, self.withinMs) = (requests, bytes, withinMs)
            self.documentsBytes = documentsBytes
        }
    }

    package static func == (a: Rights, b: Rights) -> Bool {
        a === b
            || a.subject == b.subject && a.isAuthenticated == b.isAuthenticated && a.grants == b.grants
                && a.limits == b.limits
                && a.untilMs == b.untilMs
    }
}

extension Caller {
    /// The acting agent, for a request whose body can also name one. Throws if the body names a different agent than
    /// the caller's, or one that the caller may not act as.
    package func agent(or said: Name?, _ field: StaticString) throws(NodeError) -> Name? {
        guard let said else { return agent }
        guard let agent else {
            guard may(.act, .agent, said) else {
                throw NodeError(
                    isAuthenticated ? .forbidden : .unauthenticated,
                    "\(field) is \(said.shown), and \(rights.subject.prefix(64)) lacks the grant `act agent "
                        + "\(said.shown)`"
                ).because(isAuthenticated ? .grantMissing : .tokenMissing, advice: "ask an operator for it")
            }
            return said
        }
        guard said == agent else {
            throw NodeError(
                .forbidden,
                isOperator
                    ? "\(field) is \(said.shown), but the request comes from \(agent.shown) (Hypha-Agent); leave one of "
                        + "them out"
                    : "\(field) is \(said.shown), but the request comes from \(agent.shown); to act as that agent, "
                        + "also name it in Hypha-Agent")
        }
        return agent
    }
}

extension Caller {
    /// Appends the caller for the coordinator of a forwarded command, which checks the same grants. The credential
    /// stays at this node.
    package func encode(into out: inout [UInt8]) {
        out.append((agent == nil ? 0 : 1) | (isAuthenticated ? 2 : 0) | (isOperator ? 4 : 0))
        if let agent { out.append(text: agent.text) }
        out.append(text: rights.subject)
        guard let grants else { return }
        out.append(varint: UInt64(rights.limits.documentsBytes ?? 0))
        out.append(varint: UInt64(grants.all.count))
        for grant in grants.all { grant.encode(into: &out) }
    }

    /// Decodes a caller that `encode` has written.
    package convenience init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let flags = try cursor.u8(bytes)
        guard flags < 8 else { throw .badValue(field: "caller") }
        let agent = flags & 1 != 0 ? Name(try cursor.text(bytes, limit: DocumentMap.maximumNameBytes)) : nil
        let (subject, isAuthenticated) = (try cursor.text(bytes, limit: DocumentMap.maximumNameBytes), flags & 2 != 0)
        guard flags & 4 == 0 else {
            self.init(agent, identity: nil, rights: Rights(operator: subject, isAuthenticated: isAuthenticated))
            return
        }
        let share = Int(clamping: try cursor.varint(bytes))
        var grants: [Grant] = []
        for _ in 0..<(try cursor.varint(bytes)) { grants.append(try Grant(&cursor, bytes)) }
        let limits = Rights.Limits(documentsBytes: share == 0 ? nil : share)
        self.init(
            agent, identity: nil,
            rights: Rights(subject: subject, isAuthenticated: isAuthenticated, grants: Grants(grants), limits: limits))
    }
}
