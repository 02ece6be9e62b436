import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Authenticates callers and determines their rights (docs/reference/access.md).
///
/// Tokens and roles are documents, so they are replicated and persisted like all other data. A change takes effect on
/// each node as soon as the node applies it. Open streams and waiting requests are then checked again.
package struct Access: Service, ~Copyable {
    package static let declarations = Declarations(
        reportedFields: [.access: .all], revocations: revocations, limits: [TokenIndex.limit],
        managementKinds: [.access])

    private static let maximumKnown = 4_096

    /// Caches the rights of verified credentials. It is cleared when a token, role or key changes.
    private var known = Cache<Credential.Identity, Rights>(maximumCount: maximumKnown)
    /// Replaced whenever `known` or `due` is cleared, which outdates the callers that connections keep.
    package private(set) var generation = VerifiedCaller.Generation()
    /// Caches the rights of anonymous clients, by role and agent name.
    private var anonymous: [AnonymousRole: Cache<Name, Rights>] = [:]
    /// The subjects of all tokens, loaded on demand. Anonymous clients may not use these names.
    private var tokenHolders: Set<Name>?
    var tokens = TokenIndex()
    /// For each service that stores `Author`s: their tokens; nil while they are not known.
    package var tokensInUse: [@Sendable () -> Set<Name>?] = []
    package var rates = RateLimiter()
    package var refusals = RefusalAudit()
    /// The tenants last reported to the server.
    package internal(set) var tenants: [TenantIdentity] = []
    /// Tokens, roles or keys have changed since the connections were last checked.
    private var isStale = false
    /// When the connections have to be checked, for example because a credential expires.
    private var due: Instant?
    private var signers = SignerRecord()
    private var sweep = CutoffSweep()
    private var counters = (unknown: 0, ended: 0)

    package init() {}

    // MARK: - Identifying callers

    /// Authenticates a new request or connection, and returns the caller with its rights.
    ///
    /// - Throws: the errors of `identify`; 503 if the node may not know the credential yet, or that it was revoked.
    package mutating func admit(
        _ credential: Credential, _ tx: borrowing Transaction
    ) throws(NodeError) -> Caller {
        switch credential.identity {
        case .token, .statement, .tenant: try tx.cluster.checkJoined()
        case .loopback, .network, .key: break
        }
        let caller = try identify(credential, tx)
        switch credential.identity {
        case .token, .statement:
            guard tx.cluster.mayLackRevocations else { break }
            try tx.cluster.checkReadable()
            throw .catchingUp
        case .loopback, .network, .key, .tenant: break
        }
        return caller
    }

    /// Returns an unrestricted caller for a loopback client without a credential, if the node treats such clients as
    /// operators (`--anonymous`). Otherwise returns nil.
    package static func localOperator(_ credential: Credential, anonymous: AnonymousRole) -> Caller? {
        guard case .loopback = credential.identity, anonymous == .operator else { return nil }
        return Caller(credential.agent, identity: .loopback, rights: .unrestricted)
    }

    /// Verifies a client's credential and that it may act as the agent that it names. Returns the caller with its
    /// rights.
    ///
    /// - Throws: 401 if the credential is invalid, expired or revoked; 403 if it may not act as the claimed agent.
    package mutating func identify(
        _ credential: Credential, _ tx: borrowing Transaction
    ) throws(NodeError) -> Caller {
        if let caller = Self.localOperator(credential, anonymous: tx.settings.anonymous) { return caller }
        let rights = try rights(of: credential, tx)
        signers.noteUse(of: credential.identity, tx)
        let caller = Caller(credential.agent, identity: credential.identity, rights: rights)
        guard let grants = rights.grants, !grants.all.isEmpty else { return caller }
        guard let agent = credential.agent else {
            return caller.may(.act, .agent, Name(rights.subject)) ? caller.acting(as: Name(rights.subject)) : caller
        }
        guard caller.may(.act, .agent, agent) else {
            throw NodeError(
                caller.isAuthenticated ? .forbidden : .unauthenticated,
                "\(rights.subject.shown) lacks the grant `act agent \(agent.shown)`"
            ).because(
                caller.isAuthenticated ? .grantMissing : .tokenMissing,
                advice: "leave the name out to act as \(rights.subject.shown), or ask an operator for it")
        }
        return caller
    }

    /// The owner of a valid credential that has any grant. A refusal is not counted, because the request's own follows.
    package mutating func owner(of identity: Credential.Identity, _ tx: borrowing Transaction) -> Owner? {
        let before = counters
        defer { counters = before }
        guard let rights = try? rights(of: Credential(nil, identity), tx) else { return nil }
        return rights.grants?.all.isEmpty == true ? nil : rights.owner
    }

    /// The caller of a credential that `admit` accepts. A refusal is not counted, because the request's own follows.
    package mutating func verify(_ credential: Credential, _ tx: borrowing Transaction) -> VerifiedCaller? {
        let before = counters
        defer { counters = before }
        guard let caller = try? admit(credential, tx) else { return nil }
        watchExpiry(of: caller, tx)
        return VerifiedCaller(caller, in: generation)
    }

    private mutating func rights(of credential: Credential, _ tx: borrowing Transaction) throws(NodeError) -> Rights {
        let (identity, now) = (credential.identity, tx.nowMs)
        if let found = known[identity], found.untilMs > now { return found }
        let found: Rights
        switch identity {
        case .loopback: return try rights(of: credential.agent, role: tx.settings.anonymous, tx)
        case .network: return try rights(of: credential.agent, role: tx.settings.networkAnonymous, tx)
        case .tenant(let name, _, let issuedMs):
            // The credential is for a tenant that is not running on this node. If the tenant exists, or this node
            // cannot know yet, respond with 503: the server starts tenants only after the node has loaded its main
            // state.
            let exists = Self.identities(tx.documents).contains { $0.name == name && issuedMs >= $0.notBeforeMs }
            if exists || !tx.cluster.allows(.read) {
                throw .unavailable("this node has not started the tenant \(name.shown); retry, or use another node")
            }
            throw refusal(
                "is for the tenant \(name.shown), which is unknown at this node or was created again after the token's "
                    + "`iat`; if it is new, retry in a moment")
        case .key(let id):
            guard tx.cluster.keyRing?[id]?.isDropped == false else {
                throw refusal("belongs to a key that was dropped; `hypha key show --token` prints the current one")
            }
            found = Rights(operator: "operator", isAuthenticated: true)
        case .token(let id, let digest):
            guard let token = try Token(Name(id), tx.documents) else {
                throw refusal(
                    "is unknown at this node; if it is new, this node may be behind its peers: retry in a moment")
            }
            let isModelKey = token.audience == nil && token.modelDigest?.equalsInConstantTime(digest) == true
            guard token.digest.equalsInConstantTime(digest) || isModelKey else { throw refusal("is invalid") }
            if let ending = token.ending(tx) { throw refusal(ending) }
            let full = try token.rights(tx)
            found = isModelKey ? full.forModelCalls : full
        case .statement(let statement):
            guard statement.untilMs > now else { throw refusal("has expired; get a new one from its issuer") }
            let trusted = tx.settings.signers.values.joined()
            guard !statement.signers.isEmpty, Set(statement.signers).isSubset(of: trusted) else {
                throw refusal("was verified with a key that is no longer trusted; connect again with a current one")
            }
            found = try Self.rights(
                Name(statement.subject), roles: statement.roles.map { Name($0) }, untilMs: statement.untilMs, tx)
            guard !Owner.isReserved(Name(found.subject)) || found.isOperator else {
                throw refusal("has the reserved subject \(found.subject); ask its issuer for another one")
            }
        }
        known[identity] = found
        return found
    }

    /// The rights of a client without a credential.
    private mutating func rights(
        of agent: Name?, role: AnonymousRole, _ tx: borrowing Transaction
    ) throws(NodeError) -> Rights {
        guard role != .operator else { return .unrestricted }
        let name = agent ?? "anonymous"
        if let found = anonymous[role]?[name] { return found }
        if role == .agent, let agent {
            if tokenHolders == nil { tokenHolders = Set(try Token.all(tx.documents).map(\.subject)) }
            guard tokenHolders?.contains(agent) == false else {
                throw NodeError(.unauthenticated, "\(agent.shown) has a token; send it as Authorization: Bearer")
            }
        }
        let found = try Self.rights(name, isAuthenticated: false, roles: Self.roles(role), tx)
        anonymous[role, default: Cache(maximumCount: Self.maximumKnown)][name] = found
        return found
    }

    private mutating func refusal(_ problem: String) -> NodeError {
        counters.unknown += 1
        return NodeError(.unauthenticated, "the token \(problem)")
    }

    /// The current rights of a subject with these roles and additional grants.
    static func rights(
        _ subject: Name, isAuthenticated: Bool = true, roles: [Name], more: [String] = [], untilMs: UInt64 = .max,
        audience: String? = nil, _ tx: borrowing Transaction
    ) throws(NodeError) -> Rights {
        var grants: [Grant] = []
        var limits: Rights.Limits?
        for name in roles {
            // A removed role grants nothing.
            guard let role = try Role(name, tx.documents) else { continue }
            guard let texts = role.grants else {
                return Rights(operator: subject.text, isAuthenticated: isAuthenticated, untilMs: untilMs)
            }
            for text in texts { grants.append(try Grant(text, me: subject.text)) }
            limits = limits ?? role.limits?.value
        }
        for text in more { grants.append(try Grant(text, me: subject.text)) }
        return Rights(
            subject: subject.text, isAuthenticated: isAuthenticated,
            grants: tx.cluster.has(.ownedWork) ? Grants(grants) : Grants(grants).beforeOwnedWork,
            limits: limits ?? Rights.Limits(), untilMs: untilMs, audience: audience)
    }

    // MARK: - Ending access

    package static let interests = Interests(documents: [.access])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        tokens.note(change)
        sweep.note(change)
        switch change {
        case .document(.access, _), .everything: forgetRights()
        case .document, .event: return
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        if case .keysChanged = occurrence { forgetRights() }
        if case .upgraded = occurrence { forgetRights() }
        if case .membersChanged = occurrence, !tenants.isEmpty { announceTenants(&tx) }
        if case .caughtUp = occurrence { announceTenants(&tx) }
    }

    /// Replaces the trusted signing keys from one source, and schedules a check of all open connections.
    package mutating func trust(
        _ signers: Set<String>, from source: SignerSource, _ tx: inout Transaction
    ) {
        let old = tx.cluster.trust(signers, from: source)
        guard old != signers else { return }
        self.signers.noteChange(removing: old.subtracting(signers))
        forgetRights()
        due = tx.now
    }

    private mutating func forgetRights() {
        known.removeAll()
        generation = VerifiedCaller.Generation()
        anonymous.removeAll()
        tokenHolders = nil
        isStale = true
    }

    package static let background: [BackgroundWork<Self>] = [
        .record(wake: { $0.refusals.wake }) { $0.auditRefusals(&$1) },
        .index(wake: { $0.tokens.wake }) { $0.tokens.refresh($1) },
        .record { $0.signers.write(&$1) },
        .record(wake: { $0.sweep.wake }) { $0.sweep.run(&$1) },
    ]

    private mutating func auditRefusals(_ tx: inout Transaction) {
        for (type, fields) in refusals.takeDue(tx.now) {
            tx.audit(type, by: tx.settings.name, fields)
        }
    }

    /// Whether a credential may have ended or changed since the last `checkConnections`.
    package func mustCheckConnections(at now: Instant) -> Bool { isStale || due.map { $0 <= now } ?? false }

    /// Verifies all sessions and waiting requests again. Services that have their own connections must verify those,
    /// too.
    package mutating func checkConnections(_ tx: inout Transaction) {
        if isStale { announceTenants(&tx) }
        (isStale, due, generation) = (false, nil, VerifiedCaller.Generation())
        for session in tx.clients.sessions.ids {
            guard let caller = tx.clients.sessions[session]?.caller else { continue }
            do throws(NodeError) {
                let now = try identifyAgain(caller, tx)
                guard now.rights != caller.rights else { continue }
                tx.clients.change(session, to: now)
            } catch {
                counters.ended += 1
                tx.clients.send("revoked", to: session) { error.appendFields(to: &$0) }
                tx.clients.end(session, code: 1_008, "the token is no longer valid")
            }
        }
        for (id, caller) in tx.clients.waitingCallers where caller.identity != nil {
            do throws(NodeError) {
                guard try identifyAgain(caller, tx).grants != caller.grants else { continue }
                throw .forbidden(
                    "the grants of \(caller.rights.subject.shown) changed while the request was waiting; send it again")
            } catch {
                counters.ended += 1
                tx.clients.dismiss(id, error)
            }
        }
    }

    /// Authenticates the caller of an open connection or waiting request again, and returns it with its current rights.
    /// Throws if its credential is no longer valid or it has no grants left.
    package mutating func identifyAgain(
        _ caller: Caller, _ tx: borrowing Transaction
    ) throws(NodeError) -> Caller {
        guard let identity = caller.identity else { throw refusal("is missing") }
        let now = try identify(Credential(caller.agent, identity), tx)
        guard !(now.grants?.all.isEmpty ?? false) else {
            throw NodeError(.forbidden, "\(now.rights.subject.shown) has no grants any more")
        }
        watchExpiry(of: now, tx)
        return now
    }

    /// Schedules a connection check for the time when the caller's credential expires.
    package mutating func watchExpiry(of caller: Caller, _ tx: borrowing Transaction) {
        let untilMs = caller.rights.untilMs
        guard untilMs != .max else { return }
        let now = tx.nowMs
        // At most a day ahead, so that a distant expiry cannot overflow the clock.
        let ms = min(untilMs > now ? untilMs - now : 0, 86_400_000)
        due = .earliest(due, tx.now.advanced(milliseconds: ms))
    }

    /// When `checkConnections` is due.
    package var connectionsDue: Instant? { due }

    package func levels(_ settings: NodeSettings) -> [Level] { [TokenIndex.limit.level(used: tokens.count, settings)] }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("tenants", "Tenants that this node serves.", tenants.count)
        out.counter(
            "access_refused_total", "Requests whose token was unknown, invalid, revoked or expired.", counters.unknown)
        out.counter(
            "access_ended_total", "Streams and waiting requests closed because their token became invalid.",
            counters.ended)
        out.counter("access_limited_total", "Requests refused by a caller's rate limit.", rates.refused)
        out.counter(
            "access_processor_ms_total", "Processor time charged to the rate limits of callers.",
            rates.chargedMicroseconds / 1_000)
    }

    /// Returns the sorted names of the access documents with a prefix: all tokens, all roles or all tenants.
    static func names(_ prefix: String, _ documents: DocumentMap) -> [Name] {
        documents.names(prefix: DocumentKind.access.name(Name(prefix))).map { Name(bytes: $0) }.sorted()
    }
}
