import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Who a caller is and what it may do (docs/operations/access.md).
///
/// Tokens and roles are documents, so they replicate and survive like all else, and act at every node as soon as it has read
/// them. Streams and requests that wait are looked at again then.
package struct Access: Service {
    package typealias Request = AccessRequest

    package static let declarations = Declarations(
        reportedFields: [.access: .all], reviews: [{ $0.noteWritesOfRevoked() }])

    static let maximumTokens = 10_000
    static let maximumRoles = 1_000
    /// How long a token that is over is listed, in milliseconds.
    private static let memoryMs: UInt64 = 7 * 86_400_000
    private static let maximumKnown = 4_096

    /// The rights of verified credentials, until a token, role or key changes.
    private var known: [Credential: Rights] = [:]
    /// The same for clients without a credential, by role and name.
    private var anonymous: [AnonymousRole: [String: Rights]] = [:]
    /// The subjects of tokens, whose names no client may use without a credential; nil until it is needed.
    private var tokenHolders: Set<String>?
    package var rates = RateLimiter()
    package var refusals = RefusalAudit()
    /// The tenants that the shell was told.
    var tenants: [TenantIdentity] = []
    /// The number of voters when the shell was last given them.
    var tenantClusterSize = 0
    /// Tokens, roles or keys have changed since the connections were last checked.
    private var isStale = false
    /// When the connections have to be checked, for example because a credential expires.
    private var due: Instant?
    private var signers = SignerRecord()
    private var counters = (unknown: 0, ended: 0)

    package init() {}

    // MARK: - Identifying callers

    /// Verifies the claim of a new request or connection.
    ///
    /// - Throws: the errors of `identify`; 503 if the node may not know yet that the credential was revoked.
    package mutating func admit(
        _ claim: Claim, _ tx: borrowing Transaction
    ) throws(NodeError) -> Caller {
        let caller = try identify(claim, tx)
        switch claim.credential {
        case .token, .statement: if tx.mayLackRevocations { throw .catchingUp }
        case .loopback, .network, .key, .tenant: break
        }
        return caller
    }

    /// Verifies a claim.
    ///
    /// - Throws: 401 if the credential is false or has ended; 403 if it does not allow acting as the claimed agent.
    package mutating func identify(
        _ claim: Claim, _ tx: borrowing Transaction
    ) throws(NodeError) -> Caller {
        if case .loopback = claim.credential, tx.settings.anonymous == .operator {
            return Caller(claim.agent, credential: .loopback, rights: .unrestricted)
        }
        let rights = try rights(of: claim, tx, atMs: tx.nowMs)
        signers.noteUse(of: claim.credential, tx)
        var caller = Caller(claim.agent, credential: claim.credential, rights: rights)
        guard let grants = rights.grants, !grants.all.isEmpty else { return caller }
        guard let agent = claim.agent else {
            if caller.may(.act, .agent, rights.subject) { caller.agent = rights.subject }
            return caller
        }
        guard caller.may(.act, .agent, agent) else {
            throw NodeError(
                status: caller.isProven ? 403 : 401,
                message:
                    "\(rights.subject.shown) lacks the grant `act agent \(agent.shown)`; leave the name out to act as "
                    + "\(rights.subject.shown), or ask an operator for it")
        }
        return caller
    }

    private mutating func rights(
        of claim: Claim, _ tx: borrowing Transaction, atMs now: UInt64
    ) throws(NodeError) -> Rights {
        let credential = claim.credential
        if let found = known[credential], found.untilMs > now { return found }
        let found: Rights
        switch credential {
        case .loopback: return try rights(of: claim.agent, role: tx.settings.anonymous, tx.documents)
        case .network: return try rights(of: claim.agent, role: tx.settings.networkAnonymous, tx.documents)
        case .tenant(let name, _, let issuedMs):
            // The shell starts a tenant's core only after this one has read its state.
            let exists = Self.identities(tx.documents).contains { $0.name == name && issuedMs >= $0.notBeforeMs }
            if exists || tx.cluster.isCatchingUp {
                throw NodeError(
                    status: 503,
                    message: "this node has not started the tenant \(name.shown); retry, or ask another node")
            }
            throw refusal(
                "is for the tenant \(name.shown), which is unknown here or was created again after the token's `iat`; if "
                    + "it is new, retry in a moment")
        case .key(let id):
            guard tx.cluster.secrets?.ring[id]?.isDropped == false else {
                throw refusal("belongs to a key that was dropped; `hypha key show --token` prints the current one")
            }
            found = Rights(operator: "operator", isProven: true)
        case .token(let id, let digest):
            guard let token = Token(id, tx.documents) else {
                throw refusal("is unknown here; if it is new, this node may be behind its peers: retry in a moment")
            }
            // Takes as long for any digest.
            guard token.digest.count == digest.count, zip(token.digest, digest).reduce(0, { $0 | ($1.0 ^ $1.1) }) == 0
            else {
                throw refusal("is false")
            }
            guard token.revokedMs == nil else { throw refusal("was revoked") }
            guard token.untilMs > now else { throw refusal("has expired; an operator can make another") }
            found = try Self.rights(
                token.subject, roles: token.roles, more: token.grants, untilMs: token.untilMs, tx.documents)
        case .statement(let statement):
            guard statement.untilMs > now else { throw refusal("has expired; get another where this one came from") }
            let trusted = tx.settings.signers.values.joined()
            guard !statement.signers.isEmpty, Set(statement.signers).isSubset(of: trusted) else {
                throw refusal("was verified with a key that is no longer trusted; connect again with a current one")
            }
            found = try Self.rights(
                statement.subject, roles: statement.roles, untilMs: statement.untilMs, tx.documents)
        }
        if known.count >= Self.maximumKnown { known.removeAll() }
        known[credential] = found
        return found
    }

    /// The rights of a client without a credential.
    private mutating func rights(
        of agent: String?, role: AnonymousRole, _ documents: DocumentMap
    ) throws(NodeError) -> Rights {
        guard role != .operator else { return .unrestricted }
        let name = agent ?? "anonymous"
        if let found = anonymous[role]?[name], found.subject.isSame(as: name) { return found }
        if role == .agent, let agent {
            let holders = tokenHolders ?? Set(Self.tokens(documents).map(\.subject))
            tokenHolders = holders
            guard !holders.contains(agent) else {
                throw NodeError(status: 401, message: "\(agent.shown) has a token; send it as Authorization: Bearer")
            }
        }
        if anonymous[role]?.count ?? 0 >= Self.maximumKnown { anonymous[role] = nil }
        let found = try Self.rights(name, isProven: false, roles: Self.roles(role), documents)
        anonymous[role, default: [:]][name] = found
        return found
    }

    private mutating func refusal(_ problem: String) -> NodeError {
        counters.unknown += 1
        return NodeError(status: 401, message: "the token that the request brings \(problem)")
    }

    /// The rights that roles and further grants give a subject now.
    static func rights(
        _ subject: String, isProven: Bool = true, roles: [String], more: [String] = [], untilMs: UInt64 = .max,
        _ documents: DocumentMap
    ) throws(NodeError) -> Rights {
        var grants: [Grant] = []
        var limits: Rights.Limits?
        for name in roles {
            // A role that was removed gives nothing.
            guard let role = Role(name, documents) else { continue }
            guard let texts = role.grants else {
                return Rights(operator: subject, isProven: isProven, untilMs: untilMs)
            }
            for text in texts { grants.append(try Grant(text, me: subject)) }
            limits = limits ?? role.limits
        }
        for text in more { grants.append(try Grant(text, me: subject)) }
        return Rights(
            subject: subject, isProven: isProven, grants: Grants(grants), limits: limits ?? Rights.Limits(),
            untilMs: untilMs)
    }

    // MARK: - Ending access

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.access, _), .everything: forgetRights()
        case .document, .event: return
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        if case .keysChanged = occurrence { forgetRights() }
        if case .membersChanged = occurrence, !tenants.isEmpty, !tx.cluster.isCatchingUp { tellTenants(&tx) }
    }

    /// Changes the trusted keys of one source.
    package mutating func trust(
        _ signers: Set<String>, from source: SignerSource, _ tx: inout Transaction
    ) {
        let old = tx.settings.signers.updateValue(signers, forKey: source) ?? []
        guard old != signers else { return }
        self.signers.noteChange(removing: old.subtracting(signers))
        forgetRights()
        due = tx.now
    }

    private mutating func forgetRights() {
        known.removeAll()
        anonymous.removeAll()
        tokenHolders = nil
        isStale = true
    }

    package mutating func advance(_ tx: inout Transaction) {
        for (type, fields) in refusals.takeDue(tx.now) {
            audit(type, by: tx.settings.name, fields, &tx)
        }
        signers.write(&tx)
    }

    /// Verifies all sessions and waiting requests again, if a credential may have ended or changed. Returns whether it
    /// did; then services with connections of their own have to do the same.
    package mutating func checkConnections(_ tx: inout Transaction) -> Bool {
        guard isStale || due.map({ $0 <= tx.now }) ?? false else { return false }
        if isStale { tellTenants(&tx) }
        (isStale, due) = (false, nil)
        for session in tx.clients.sessions.ids {
            guard let caller = tx.clients.sessions[session]?.caller else { continue }
            do throws(NodeError) {
                let now = try identifyAgain(caller, tx)
                guard now.rights != caller.rights else { continue }
                _ = tx.change(session, to: now)
            } catch {
                counters.ended += 1
                tx.clients.send("revoked", to: session, ref: nil) { out in
                    out.append(constant: ",\"message\":")
                    out.append(json: error.message)
                }
                tx.clients.end(session, code: 1_008, "the token is not accepted any more")
            }
        }
        for (id, caller) in tx.waitingCallers where caller.credential != nil {
            do throws(NodeError) {
                guard try identifyAgain(caller, tx).grants != caller.grants else { continue }
                throw NodeError(
                    status: 403,
                    message:
                        "the grants of \(caller.rights.subject.shown) changed while the request waited; send it again")
            } catch {
                counters.ended += 1
                tx.dismiss(id, error)
            }
        }
        return true
    }

    /// A caller that is connected or waits, with the rights that it has now. Throws if it has none.
    package mutating func identifyAgain(
        _ caller: Caller, _ tx: borrowing Transaction
    ) throws(NodeError) -> Caller {
        guard let credential = caller.credential else { throw refusal("is missing") }
        let now = try identify(Claim(caller.agent, credential), tx)
        guard !(now.grants?.all.isEmpty ?? false) else {
            throw NodeError(status: 403, message: "\(now.rights.subject.shown) has no grants any more")
        }
        watchExpiry(of: now, tx)
        return now
    }

    /// Schedules a check of the connections for the moment at which a caller's credential expires. Returns whether the
    /// check is now due earlier.
    @discardableResult
    package mutating func watchExpiry(
        of caller: Caller, _ tx: borrowing Transaction
    ) -> Bool {
        let untilMs = caller.rights.untilMs
        guard untilMs != .max else { return false }
        let (now, before) = (tx.nowMs, due)
        // At most a day ahead, so that a distant expiry cannot overflow the clock.
        let ms = min(untilMs > now ? untilMs - now : 0, 86_400_000)
        due = .earliest(due, tx.now.advanced(milliseconds: ms))
        return due != before
    }

    package var wake: Instant? { .earliest(due, refusals.wake) }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("tenants", "Tenants, each with a core of its own at this node.", tenants.count)
        out.counter(
            "access_refused_total", "Requests whose token was unknown, false, revoked or expired.", counters.unknown)
        out.counter("access_ended_total", "Streams and waiting requests ended as their token was.", counters.ended)
        out.counter("access_limited_total", "Requests refused beyond the limits of a caller.", rates.refused)
    }

    // MARK: - Requests

    package mutating func answer(
        _ request: AccessRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .me:
            reaction.reply(
                call.id,
                .object([
                    ("subject", .optional(tx.caller.subject)), ("agent", .optional(tx.caller.agent)),
                    ("grants", .texts(tx.caller.grants?.all.map(\.description) ?? ["everything"])),
                ]))
        case .check(let grant, let subject): try check(grant, subject, call, &tx)
        case .tokens:
            reaction.reply(call.id, list: Self.tokens(tx.documents)) { token, out in
                out += token.json.encoded()
                return true
            }
        case .createToken(let new):
            try createToken(new, call, body, &tx)
        case .revokeToken(let id):
            guard let token = Token(id, tx.documents) else { throw .notFound("there is no token \(id.shown)") }
            guard token.revokedMs == nil else { return reaction.reply(call.id, Reply(status: 204)) }
            reaction.reply(call.id, Reply(status: 204, stamp: try revoke(id, call, &tx)))
        case .roles:
            let names = Role.standard.map(\.name) + Self.names(Role.prefix, tx.documents)
            reaction.reply(call.id, list: names) { name, out in
                guard let role = Role(name, tx.documents) else { return false }
                out += role.json.encoded()
                return true
            }
        case .setRole(let name): try setRole(name, call, body, &tx)
        case .tenants: listTenants(call, &tx)
        case .createTenant(let name): try createTenant(name, call, &tx)
        case .removeTenant(let name): try removeTenant(name, call, &tx)
        case .removeRole(let name):
            guard tx.documents.exists(Role.document(name)) else {
                throw .notFound("there is no role \(name.shown)")
            }
            let stamp = try tx.put(Role.document(name), [.remove])
            audit("role.removed", call, [("name", .string(name))], &tx)
            reaction.reply(call.id, Reply(status: 204, stamp: stamp))
        }
    }

    static func names(_ prefix: String, _ documents: DocumentMap) -> [String] {
        documents.names(prefix: DocumentKind.access.name(prefix)).map { String(decoding: $0, as: UTF8.self) }.sorted()
    }

    static func tokens(_ documents: DocumentMap) -> [Token] {
        Self.names(Token.prefix, documents).compactMap { Token($0, documents) }
    }

    private func check(
        _ text: String, _ subject: String?, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        let wanted = try Grant(text)
        func allows(_ grants: Grants?) -> Bool { grants?.allows(wanted.verb, wanted.kind, all: wanted.pattern) ?? true }
        guard let subject else {
            return reaction.reply(call.id, .object([("allowed", .bool(allows(tx.caller.grants)))]))
        }
        let now = tx.nowMs
        var results: [JSONValue] = []
        var isAllowed = false
        for token in Self.tokens(tx.documents) where token.subject.isSame(as: subject) && !token.isOver(atMs: now) {
            let rights = try Self.rights(subject, roles: token.roles, more: token.grants, tx.documents)
            isAllowed = isAllowed || allows(rights.grants)
            results.append(.object([("id", .string(token.id)), ("allowed", .bool(allows(rights.grants)))]))
        }
        guard !results.isEmpty else { throw .notFound("\(subject.shown) has no token that is accepted") }
        reaction.reply(call.id, .object([("allowed", .bool(isAllowed)), ("tokens", .array(results))]))
    }

    private mutating func createToken(
        _ new: NewToken?, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        let body = try RequestBody(bytes)
        let subject = try body.requiredText("subject", limit: LogEntry.maximumByBytes)
        let given = try body.texts("roles", most: 16) ?? []
        let grants = try body.texts("grants", most: 256) ?? []
        let roles = given.isEmpty && grants.isEmpty ? ["agent"] : given
        let until = try body.moment("expires_at")
        if let until, until <= tx.nowMs { throw .conflict("expires_at has passed") }
        guard principals(of: subject, tx).allSatisfy({ $0 == nil }) else {
            throw .conflict(
                "a Soorma tenant has issued a token for \(subject.shown); revoke it, or choose another name")
        }
        let text = try issue(
            new, subject: subject, roles: roles, grants: grants, untilMs: until, call, &tx)
        let stamp = tx.documents.created(Token.document(new?.id ?? ""))
        reaction.reply(
            call.id, Reply(status: 201, stamp: stamp),
            .object([("id", .string(new?.id ?? "")), ("subject", .string(subject)), ("token", .string(text))]))
    }

    /// Makes a token that the shell has drawn, and returns its text. `principal` is who ends with it (`revoke(for:)`).
    package mutating func issue(
        _ new: NewToken?, subject: String, roles: [String], grants: [String], untilMs: UInt64? = nil,
        for principal: String? = nil, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) -> String {
        guard let new else {
            throw NodeError(status: 503, message: "tokens need OpenSSL 3 on this machine: apt-get install libssl3")
        }
        guard (1...LogEntry.maximumByBytes).contains(subject.utf8.count) else {
            throw .invalid("the name of somebody with a token has 1 to \(LogEntry.maximumByBytes) bytes")
        }
        for role in roles where Role(role, tx.documents) == nil {
            throw .notFound("there is no role \(role.shown); hypha role list shows them")
        }
        for grant in grants { _ = try Grant(grant, me: subject) }
        let now = tx.nowMs
        var count = 0
        for token in Self.tokens(tx.documents) {
            let end = min(token.revokedMs ?? .max, token.untilMs)
            if end < now, now - end > Self.memoryMs, tx.cluster.trustsClock {
                try tx.put(Token.document(token.id), [.remove])
            } else {
                count += 1
            }
        }
        guard count < Self.maximumTokens else {
            throw NodeError(
                status: 507, message: "there are \(count) tokens, which is the most; revoke some that nobody needs")
        }
        var changes: [DocumentMap.Change] = [
            .create, .set(field: "subject", value: JSONValue.string(subject).encoded()),
            .set(field: "digest", value: new.digest), .set(field: "roles", value: JSONValue.texts(roles).encoded()),
            .set(field: "grants", value: JSONValue.texts(grants).encoded()),
            .set(field: "created", value: JSONValue.number(Int(now)).encoded()),
        ]
        if let untilMs { changes.append(.set(field: "until", value: JSONValue.number(Int(untilMs)).encoded())) }
        if let principal { changes.append(.set(field: "principal", value: JSONValue.string(principal).encoded())) }
        try tx.put(Token.document(new.id), changes)
        audit(
            "token.created", call,
            [
                ("id", .string(new.id)), ("subject", .string(subject)), ("roles", .texts(roles)),
                ("grants", .texts(grants)),
            ],
            &tx)
        return new.text
    }

    /// Ends a token.
    @discardableResult
    package mutating func revoke(
        _ id: String, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let now = JSONValue.number(Int(tx.nowMs))
        let stamp = try tx.put(Token.document(id), [.set(field: "revoked", value: now.encoded())])
        let subject = Token(id, tx.documents)?.subject ?? ""
        audit("token.revoked", call, [("id", .string(id)), ("subject", .string(subject))], &tx)
        return stamp
    }

    /// The principal for whom the caller's token was issued, if any.
    package static func principal(of caller: Caller, _ tx: borrowing Transaction) -> String? {
        guard case .token(let id, _)? = caller.credential else { return nil }
        return Token(id, tx.documents)?.principal
    }

    /// For whom the accepted tokens of somebody were made; nil for those that an operator made.
    package func principals(
        of subject: String, _ tx: borrowing Transaction
    ) -> [String?] {
        let now = tx.nowMs
        return Self.tokens(tx.documents).filter { $0.subject.isSame(as: subject) && !$0.isOver(atMs: now) }
            .map(\.principal)
    }

    /// Ends all tokens of a principal.
    package mutating func revoke(
        for principal: String, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        for token in Self.tokens(tx.documents) where token.principal == principal && token.revokedMs == nil {
            try revoke(token.id, call, &tx)
        }
    }

    private mutating func setRole(
        _ name: String, _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        guard (1...128).contains(name.utf8.count) else { throw .invalid("name: a role's name has 1 to 128 bytes") }
        guard !Role.standard.contains(where: { $0.name.isSame(as: name) }) else {
            throw .conflict("the role \(name) is built in; make one under another name")
        }
        let body = try RequestBody(bytes)
        guard let grants = try body.texts("grants", most: 256) else {
            throw .invalid(field: "grants", "required, as in [\"read topic >\", \"not read topic pay.>\"]")
        }
        for grant in grants { _ = try Grant(grant, me: "somebody") }
        let fields = ["requests", "bytes", "within_ms", "documents_bytes"]
        let limits = try body.object("limits", fields: fields) { (given) throws(NodeError) in
            Rights.Limits(
                requests: try given.number("requests", 1...Int.max), bytes: try given.number("bytes", 1...Int.max),
                withinMs: UInt64(try given.number("within_ms", 1_000...86_400_000) ?? 60_000),
                documentsBytes: try given.number("documents_bytes", 1...Int.max))
        }
        let (document, isNew) = (Role.document(name), !tx.documents.exists(Role.document(name)))
        guard !isNew || Self.names(Role.prefix, tx.documents).count < Self.maximumRoles else {
            throw NodeError(status: 507, message: "there are \(Self.maximumRoles) roles, which is the most; remove one")
        }
        let stamp = try tx.putOrCreate(
            document,
            [
                .set(field: "grants", value: JSONValue.texts(grants).encoded()),
                limits.map { .set(field: "limits", value: $0.json.encoded()) } ?? .unset(field: "limits"),
            ])
        audit("role.set", call, [("name", .string(name)), ("grants", .texts(grants))], &tx)
        guard let role = Role(name, tx.documents) else {
            throw .conflict("the role \(name.shown) was removed meanwhile")
        }
        reaction.reply(call.id, Reply(status: isNew ? 201 : 200, stamp: stamp), role.json)
    }

    /// Tells on the topic `Audit` who changed what.
    package func audit(
        _ type: String, _ call: Call, _ fields: [(key: String, value: JSONValue)], _ tx: inout Transaction
    ) {
        audit(type, by: tx.caller.subject ?? "operator", fields, &tx)
    }

    private func audit(
        _ type: String, by source: String, _ fields: [(key: String, value: JSONValue)], _ tx: inout Transaction
    ) {
        do throws(NodeError) {
            try tx.publish(topic: "Audit", type, source: source, fields)
        } catch {
            tx.log(.warning, "\(type) by \(source.shown) is not on the topic Audit: \(error.message)")
        }
    }
}
