import CRDT
import Engine
import Gossip
import JSON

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
    /// Each has a core at every node.
    static let maximumTenants = 64
    /// How long a token that is over is listed, in milliseconds.
    private static let memoryMs: UInt64 = 7 * 86_400_000
    private static let maximumKnown = 4_096
    /// The most callers whose refusals are told at once, and how often that is done, so that nobody fills the log by failing.
    private static let maximumRefused = 100
    private static let refusalsMs: UInt64 = 60_000

    /// What was found out about credentials, until a token or role changes.
    private var known: [Credential: Rights] = [:]
    /// The same for agents that prove nothing, by name.
    private var anonymous: [AnonymousRole: [String: Rights]] = [:]
    /// What callers with a limit have asked for in the present span of time.
    private var used: [String: Use] = [:]
    /// The tenants that the shell was told.
    private var tenants: [String] = []
    /// Documents have changed, and those who are connected were not looked at again.
    private var isStale = false
    private var hasChecked = false
    /// When the rights of somebody end who is connected or waits.
    private var due: Instant?
    /// Whom this node has refused since it last told so, how often, and why the last time.
    private var refusals: [String: (message: String, count: Int)] = [:]
    private var refusalsDue: Instant?
    private var counters = (unknown: 0, ended: 0, limited: 0)

    private struct Use: Sendable {
        var since: Instant
        var requests = 0
        var bytes = 0
    }

    package init() {}

    // MARK: - Who asks

    /// A caller with its rights. Throws if what it brings as a proof is false or has ended, and if it may not act as the agent
    /// that it names.
    package mutating func identify(
        _ caller: Caller, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) -> Caller {
        if caller.credential == nil, engine.settings.anonymous == .operator { return caller }
        var caller = caller
        let rights = try rights(of: caller, engine, atMs: engine.nowMs(reaction))
        caller.rights = rights
        guard let grants = rights.grants, !grants.all.isEmpty else { return caller }
        func mayAct(as agent: String) -> Bool { grants.allows(.act, .agent, JSONText.canonical(agent).span.bytes) }
        guard let agent = caller.agent else {
            if mayAct(as: rights.subject) { caller.agent = rights.subject }
            return caller
        }
        guard mayAct(as: agent) else {
            throw NodeError(
                status: caller.isProven ? 403 : 401,
                message:
                    "\(rights.subject.shown) lacks the grant `act agent \(agent.shown)`; leave the name out to act as "
                    + "\(rights.subject.shown), or ask an operator for it")
        }
        return caller
    }

    private mutating func rights(
        of caller: Caller, _ engine: borrowing Engine, atMs now: UInt64
    ) throws(NodeError) -> Rights {
        guard let credential = caller.credential, credential != .stranger else {
            let role = caller.credential == nil ? engine.settings.anonymous : engine.settings.strangers
            let name = caller.agent ?? "anonymous"
            if let found = anonymous[role]?[name] { return found }
            if anonymous[role]?.count ?? 0 >= Self.maximumKnown { anonymous[role] = nil }
            let found = try rights(name, roles: [role.rawValue], engine.documents)
            anonymous[role, default: [:]][name] = found
            return found
        }
        if let found = known[credential] {
            guard found.untilMs > now else { throw refusal("has expired; an operator can make another") }
            return found
        }
        let found: Rights
        switch credential {
        case .tenant(let name, _):
            throw refusal("is for the tenant \(name.shown), who is unknown here; if it is new, retry in a moment")
        case .stranger, .key: found = Rights(subject: "operator", grants: nil)
        case .token(let id, let digest):
            guard let token = Token(id, engine.documents) else {
                throw refusal("is unknown here; if it is new, this node may be behind its peers: retry in a moment")
            }
            // Takes as long for any digest.
            guard token.digest.count == digest.count, zip(token.digest, digest).reduce(0, { $0 | ($1.0 ^ $1.1) }) == 0
            else {
                throw refusal("is false")
            }
            guard token.revokedMs == nil else { throw refusal("was revoked") }
            guard token.untilMs > now else { throw refusal("has expired; an operator can make another") }
            found = try rights(
                token.subject, roles: token.roles, more: token.grants, untilMs: token.untilMs, engine.documents)
        case .statement(let statement):
            guard statement.untilMs > now else { throw refusal("has expired; get another where this one came from") }
            found = try rights(
                statement.subject, roles: statement.roles, untilMs: statement.untilMs, engine.documents)
        }
        if known.count >= Self.maximumKnown { known.removeAll() }
        known[credential] = found
        return found
    }

    private mutating func refusal(_ problem: String) -> NodeError {
        counters.unknown += 1
        return NodeError(status: 401, message: "the token that the request brings \(problem)")
    }

    private func rights(
        _ subject: String, roles: [String], more: [String] = [], untilMs: UInt64 = .max, _ documents: DocumentMap
    ) throws(NodeError) -> Rights {
        var grants: [Grant] = []
        var limits: Rights.Limits?
        for name in roles {
            // A role that was removed gives nothing.
            guard let role = Role(name, documents) else { continue }
            guard let texts = role.grants else { return Rights(subject: subject, grants: nil, untilMs: untilMs) }
            for text in texts { grants.append(try Grant(text, me: subject)) }
            limits = limits ?? role.limits
        }
        for text in more { grants.append(try Grant(text, me: subject)) }
        return Rights(subject: subject, grants: Grants(grants), limits: limits, untilMs: untilMs)
    }

    /// Counts what a caller asks for, and refuses it beyond its limits.
    package mutating func charge(_ caller: Caller, bytes: Int, _ reaction: borrowing Reaction) throws(NodeError) {
        guard let rights = caller.rights, let limits = rights.limits else { return }
        var use = used[rights.subject] ?? Use(since: reaction.now)
        let passed = reaction.now.milliseconds(since: use.since)
        if passed >= limits.withinMs { use = Use(since: reaction.now) }
        use.requests += 1
        use.bytes += bytes
        guard use.requests <= limits.requests ?? .max, use.bytes <= limits.bytes ?? .max else {
            counters.limited += 1
            let seconds = Int((limits.withinMs - min(passed, limits.withinMs)) / 1_000) + 1
            throw NodeError(
                status: 429,
                message: "\(rights.subject.shown) has asked this node for as much as its role may in "
                    + "\(limits.withinMs / 1_000) s; retry in \(seconds) s", retrySeconds: seconds)
        }
        if used.count >= Self.maximumKnown { used.removeAll() }
        used[rights.subject] = use
    }

    /// Counts a refusal for the topic `Audit`.
    package mutating func noteRefusal(of caller: Caller, _ error: NodeError, _ now: Instant) {
        guard error.status == 403 || error.status == 401, caller.isProven else { return }
        if refusals.isEmpty { refusalsDue = now.advanced(milliseconds: Self.refusalsMs) }
        // The name says it even where nobody knows the token.
        let name = caller.rights?.subject ?? ""
        guard refusals[name] != nil || refusals.count < Self.maximumRefused else { return }
        refusals[name] = (error.message, (refusals[name]?.count ?? 0) + 1)
    }

    private mutating func tellRefusals(_ engine: inout Engine, _ reaction: inout Reaction) {
        guard let due = refusalsDue, due <= reaction.now else { return }
        let told = refusals
        (refusals, refusalsDue) = ([:], nil)
        for (name, refusal) in told.sorted(by: { $0.key < $1.key }) {
            audit(
                "access.refused", by: engine.settings.name,
                [
                    ("subject", .string(name)), ("count", .number(refusal.count)), ("last", .string(refusal.message)),
                ],
                &engine, &reaction)
        }
    }

    // MARK: - Following the log

    package mutating func apply(_ change: Change, _ engine: borrowing Engine) {
        switch change {
        case .document(.access, _), .everything: isStale = true
        case .document, .event: return
        }
        known.removeAll()
        anonymous.removeAll()
    }

    package mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        if case .opened(let session, _) = occurrence, let until = engine.sessions[session]?.caller.rights?.untilMs {
            look(at: until, engine, reaction)
        }
    }

    package mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        tellRefusals(&engine, &reaction)
        guard isStale || due.map({ $0 <= reaction.now }) ?? false else { return }
        if isStale { tellTenants(engine, &reaction) }
        (isStale, due, hasChecked) = (false, nil, true)
        for session in engine.sessions.ids {
            guard let caller = engine.sessions[session]?.caller, caller.rights != nil else { continue }
            do throws(NodeError) {
                let now = try identifyAgain(caller, engine, reaction)
                guard now.rights != caller.rights else { continue }
                _ = engine.change(session, to: now, &reaction)
            } catch {
                counters.ended += 1
                engine.send("revoked", to: session, ref: nil, &reaction) { out in
                    out.append(constant: ",\"message\":")
                    out.append(json: error.message)
                }
                engine.end(session, code: 1_008, "the token is not accepted any more", &reaction)
            }
        }
        for (id, caller) in engine.waitingCallers {
            do throws(NodeError) {
                _ = try identifyAgain(caller, engine, reaction)
            } catch {
                counters.ended += 1
                engine.dismiss(id, error, &reaction)
            }
        }
    }

    /// Whether those who are connected were looked at since this was asked last: then others who keep connections have to do so, too.
    package mutating func takeCheck() -> Bool {
        defer { hasChecked = false }
        return hasChecked
    }

    private mutating func tellTenants(_ engine: borrowing Engine, _ reaction: inout Reaction) {
        let names = Self.names(Self.tenantPrefix, engine.documents)
        guard names != tenants, engine.settings.tenant == nil else { return }
        tenants = names
        reaction.effects.append(.tenants(names))
    }

    /// A caller that is connected or waits, with the rights that it has now. Throws if it has none.
    package mutating func identifyAgain(
        _ caller: Caller, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) -> Caller {
        let now = try identify(Caller(caller.agent, credential: caller.credential), engine, reaction)
        guard !(now.grants?.all.isEmpty ?? false) else {
            throw NodeError(status: 403, message: "\(now.rights?.subject.shown ?? "") has no grants any more")
        }
        look(at: now.rights?.untilMs ?? .max, engine, reaction)
        return now
    }

    /// Notes when somebody's rights end.
    private mutating func look(at untilMs: UInt64, _ engine: borrowing Engine, _ reaction: borrowing Reaction) {
        guard untilMs != .max else { return }
        let now = engine.nowMs(reaction)
        due = .earliest(due, reaction.now.advanced(milliseconds: untilMs > now ? untilMs - now : 0))
    }

    package var wake: Instant? { .earliest(due, refusalsDue) }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("tenants", "Tenants, each with a core of its own at this node.", tenants.count)
        out.counter(
            "access_refused_total", "Requests whose token was unknown, false, revoked or expired.", counters.unknown)
        out.counter("access_ended_total", "Streams and waiting requests ended as their token was.", counters.ended)
        out.counter("access_limited_total", "Requests refused beyond the limits of a role.", counters.limited)
    }

    // MARK: - Requests

    package mutating func answer(
        _ request: AccessRequest, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        switch request {
        case .me:
            let rights = call.caller.rights
            reaction.reply(
                call.id,
                .object([
                    ("subject", .optional(rights?.subject)), ("agent", .optional(call.caller.agent)),
                    ("grants", .texts(rights?.grants?.all.map(\.description) ?? ["everything"])),
                ]))
        case .check(let grant, let subject): try check(grant, subject, call, engine, &reaction)
        case .tokens:
            reaction.reply(call.id, list: Self.tokens(engine.documents)) { token, out in
                out += token.json.encoded()
                return true
            }
        case .createToken(let new):
            try createToken(new, call, body, &engine, &reaction)
        case .revokeToken(let id):
            guard let token = Token(id, engine.documents) else { throw .notFound("there is no token \(id.shown)") }
            guard token.revokedMs == nil else { return reaction.reply(call.id, Reply(status: 204)) }
            reaction.reply(call.id, Reply(status: 204, stamp: try revoke(id, call, &engine, &reaction)))
        case .roles:
            let names = Role.standard.map(\.name) + Self.names(Role.prefix, engine.documents)
            reaction.reply(call.id, list: names) { name, out in
                guard let role = Role(name, engine.documents) else { return false }
                out += role.json.encoded()
                return true
            }
        case .setRole(let name): try setRole(name, call, body, &engine, &reaction)
        case .tenants:
            reaction.reply(call.id, list: Self.names(Self.tenantPrefix, engine.documents)) { name, out in
                out += JSONValue.object([("name", .string(name))]).encoded()
                return true
            }
        case .createTenant(let name): try createTenant(name, call, &engine, &reaction)
        case .removeTenant(let name):
            guard engine.documents.exists(Self.tenant(name)) else {
                throw .notFound("there is no tenant \(name.shown)")
            }
            let stamp = try engine.put(Self.tenant(name), [.remove], &reaction)
            audit("tenant.removed", call, [("name", .string(name))], &engine, &reaction)
            reaction.reply(call.id, Reply(status: 204, stamp: stamp))
        case .removeRole(let name):
            guard engine.documents.exists(Role.document(name)) else {
                throw .notFound("there is no role \(name.shown)")
            }
            let stamp = try engine.put(Role.document(name), [.remove], &reaction)
            audit("role.removed", call, [("name", .string(name))], &engine, &reaction)
            reaction.reply(call.id, Reply(status: 204, stamp: stamp))
        }
    }

    private static let tenantPrefix = "tenant/"
    private static func tenant(_ name: String) -> String { DocumentKind.access.name(tenantPrefix + name) }

    private mutating func createTenant(
        _ name: String, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        guard engine.settings.tenant == nil else { throw .conflict("a tenant has no tenants") }
        guard engine.cluster.hasKeys else {
            throw .conflict("tenants need a cluster with a key: `hypha key new` makes one, and --key-file names it")
        }
        let known = Self.names(Self.tenantPrefix, engine.documents)
        guard !known.contains(name) else { return reaction.reply(call.id, .object([("name", .string(name))])) }
        guard known.count < Self.maximumTenants else {
            throw NodeError(status: 507, message: "there are \(known.count) tenants, which is the most; remove one")
        }
        let now = JSONValue.number(Int(engine.nowMs(reaction)))
        let stamp = try engine.put(
            Self.tenant(name), [.create, .set(field: "created", value: now.encoded())], &reaction)
        audit("tenant.created", call, [("name", .string(name))], &engine, &reaction)
        reaction.reply(call.id, Reply(status: 201, stamp: stamp), .object([("name", .string(name))]))
    }

    private static func names(_ prefix: String, _ documents: DocumentMap) -> [String] {
        documents.names(prefix: DocumentKind.access.name(prefix)).map { String(decoding: $0, as: UTF8.self) }.sorted()
    }

    static func tokens(_ documents: DocumentMap) -> [Token] {
        Self.names(Token.prefix, documents).compactMap { Token($0, documents) }
    }

    private func check(
        _ text: String, _ subject: String?, _ call: Call, _ engine: borrowing Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let wanted = try Grant(text)
        func allows(_ grants: Grants?) -> Bool { grants?.allows(wanted.verb, wanted.kind, all: wanted.pattern) ?? true }
        guard let subject else {
            return reaction.reply(call.id, .object([("allowed", .bool(allows(call.caller.grants)))]))
        }
        let now = engine.nowMs(reaction)
        var results: [JSONValue] = []
        var isAllowed = false
        for token in Self.tokens(engine.documents) where token.subject.isSame(as: subject) && !token.isOver(atMs: now) {
            let rights = try rights(subject, roles: token.roles, more: token.grants, engine.documents)
            isAllowed = isAllowed || allows(rights.grants)
            results.append(.object([("id", .string(token.id)), ("allowed", .bool(allows(rights.grants)))]))
        }
        guard !results.isEmpty else { throw .notFound("\(subject.shown) has no token that is accepted") }
        reaction.reply(call.id, .object([("allowed", .bool(isAllowed)), ("tokens", .array(results))]))
    }

    private mutating func createToken(
        _ new: NewToken?, _ call: Call, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        let body = try RequestBody(bytes)
        let subject = try body.requiredText("subject", limit: LogEntry.maximumByBytes)
        let given = try body.texts("roles", most: 16) ?? []
        let grants = try body.texts("grants", most: 256) ?? []
        let roles = given.isEmpty && grants.isEmpty ? ["agent"] : given
        let until = try body.moment("expires_at")
        if let until, until <= engine.nowMs(reaction) { throw .conflict("expires_at has passed") }
        let text = try issue(
            new, subject: subject, roles: roles, grants: grants, untilMs: until, call, &engine, &reaction)
        let stamp = engine.documents.created(Token.document(new?.id ?? ""))
        reaction.reply(
            call.id, Reply(status: 201, stamp: stamp),
            .object([("id", .string(new?.id ?? "")), ("subject", .string(subject)), ("token", .string(text))]))
    }

    /// Makes a token that the shell has drawn, and returns its text. `principal` is who ends with it (`revoke(for:)`).
    package mutating func issue(
        _ new: NewToken?, subject: String, roles: [String], grants: [String], untilMs: UInt64? = nil,
        for principal: String? = nil, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> String {
        guard let new else {
            throw NodeError(status: 503, message: "tokens need OpenSSL 3 on this machine: apt-get install libssl3")
        }
        guard (1...LogEntry.maximumByBytes).contains(subject.utf8.count) else {
            throw .invalid("the name of somebody with a token has 1 to \(LogEntry.maximumByBytes) bytes")
        }
        for role in roles where Role(role, engine.documents) == nil {
            throw .notFound("there is no role \(role.shown); hypha role list shows them")
        }
        for grant in grants { _ = try Grant(grant, me: subject) }
        let now = engine.nowMs(reaction)
        var count = 0
        for token in Self.tokens(engine.documents) {
            let end = min(token.revokedMs ?? .max, token.untilMs)
            if end < now, now - end > Self.memoryMs {
                try engine.put(Token.document(token.id), [.remove], &reaction)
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
        try engine.put(Token.document(new.id), changes, &reaction)
        audit(
            "token.created", call,
            [
                ("id", .string(new.id)), ("subject", .string(subject)), ("roles", .texts(roles)),
                ("grants", .texts(grants)),
            ],
            &engine, &reaction)
        return new.text
    }

    /// Ends a token.
    @discardableResult
    package mutating func revoke(
        _ id: String, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> HybridTimestamp {
        let now = JSONValue.number(Int(engine.nowMs(reaction)))
        let stamp = try engine.put(Token.document(id), [.set(field: "revoked", value: now.encoded())], &reaction)
        let subject = Token(id, engine.documents)?.subject ?? ""
        audit("token.revoked", call, [("id", .string(id)), ("subject", .string(subject))], &engine, &reaction)
        return stamp
    }

    /// For whom the caller's token was made, and when it ends: what is made with it inherits both.
    package func origin(of caller: Caller, _ engine: borrowing Engine) -> (principal: String?, untilMs: UInt64?) {
        guard case .token(let id, _)? = caller.credential, let token = Token(id, engine.documents) else {
            return (nil, nil)
        }
        return (token.principal, token.untilMs == .max ? nil : token.untilMs)
    }

    /// For whom the accepted tokens of somebody were made; nil for those that an operator made.
    package func principals(
        of subject: String, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) -> [String?] {
        let now = engine.nowMs(reaction)
        return Self.tokens(engine.documents).filter { $0.subject.isSame(as: subject) && !$0.isOver(atMs: now) }
            .map(\.principal)
    }

    /// Ends all tokens of a principal.
    package mutating func revoke(
        for principal: String, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        for token in Self.tokens(engine.documents) where token.principal == principal && token.revokedMs == nil {
            try revoke(token.id, call, &engine, &reaction)
        }
    }

    private mutating func setRole(
        _ name: String, _ call: Call, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        guard (1...128).contains(name.utf8.count) else { throw .invalid("name: a role's name has 1 to 128 bytes") }
        guard !Role.standard.contains(where: { $0.name.isSame(as: name) }) else {
            throw .conflict("the role \(name) is built in; make one under another name")
        }
        let body = try RequestBody(bytes)
        guard let grants = try body.texts("grants", most: 256) else {
            throw .invalid(field: "grants", "required, as in [\"read topic >\", \"not read topic pay.>\"]")
        }
        for grant in grants { _ = try Grant(grant, me: "somebody") }
        var limits: Rights.Limits?
        if let given = try body.object("limits") {
            let given = try RequestBody(members: given)
            limits = Rights.Limits(
                requests: try given.number("requests", 1...Int.max), bytes: try given.number("bytes", 1...Int.max),
                withinMs: UInt64(try given.number("within_ms", 1_000...86_400_000) ?? 60_000))
        }
        let (document, isNew) = (Role.document(name), !engine.documents.exists(Role.document(name)))
        guard !isNew || Self.names(Role.prefix, engine.documents).count < Self.maximumRoles else {
            throw NodeError(status: 507, message: "there are \(Self.maximumRoles) roles, which is the most; remove one")
        }
        let stamp = try engine.putOrCreate(
            document,
            [
                .set(field: "grants", value: JSONValue.texts(grants).encoded()),
                limits.map { .set(field: "limits", value: $0.json.encoded()) } ?? .unset(field: "limits"),
            ], &reaction)
        audit("role.set", call, [("name", .string(name)), ("grants", .texts(grants))], &engine, &reaction)
        guard let role = Role(name, engine.documents) else {
            throw .conflict("the role \(name.shown) was removed meanwhile")
        }
        reaction.reply(call.id, Reply(status: isNew ? 201 : 200, stamp: stamp), role.json)
    }

    /// Tells on the topic `Audit` who changed what.
    package func audit(
        _ type: String, _ call: Call, _ fields: [(key: String, value: JSONValue)], _ engine: inout Engine,
        _ reaction: inout Reaction
    ) {
        audit(type, by: call.caller.rights?.subject ?? "operator", fields, &engine, &reaction)
    }

    private func audit(
        _ type: String, by source: String, _ fields: [(key: String, value: JSONValue)], _ engine: inout Engine,
        _ reaction: inout Reaction
    ) {
        do throws(NodeError) {
            try engine.publish(topic: "Audit", type, source: source, fields, &reaction)
        } catch {
            reaction.log(.warning, "\(type) by \(source.shown) is not on the topic Audit: \(error.message)")
        }
    }
}
