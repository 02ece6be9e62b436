import Agents
import CRDT
import Chats
import Engine
import Gossip
import JSON
import Kit
import Soorma

/// Soorma's registry (docs/reference/soorma-registry.md). Its agents are the agents of every protocol; event types and schemas
/// are documents of its own.
package struct SoormaRegistry: Service {
    package typealias Request = SoormaRegistryRequest

    package static let declarations = Declarations(reportedFields: [.eventType: .all, .schema: .all])

    var eventTypes = Catalog(.eventType, prefix: "definition/")
    var schemas = Catalog(.schema, prefix: "version/")
    /// What events have to be like may have changed.
    private var areRulesStale = false
    /// Event types and schemas refused at a bound.
    var refused = 0

    package init() {}

    package mutating func answer(
        _ request: SoormaRegistryRequest, _ call: Call, _ body: RawSpan, _ agents: inout Agents, _ chats: inout Chats,
        _ tx: inout Transaction
    ) throws(NodeError) {
        if request.traits.kind == .write { try tx.cluster.checkWritable() }
        eventTypes.refresh(tx)
        schemas.refresh(tx)
        switch request {
        case .registerAgent: try register(call, body, &agents, &tx)
        case .agents(let id, let name, let consumed, let produced, let includeExpired):
            let found = id.map { [$0] } ?? agents.find(name: name, consumed: consumed, produced: produced, tx)
            var left = Self.maximumAgents
            let now = tx.now
            reaction.reply(call.id, "agents", list: found) { id, out in
                guard left > 0, !tx.meter.isExhausted, tx.may(.read, .agent, id),
                    let view = AgentView(id, tx.documents),
                    includeExpired || !agents.isOffline(view, tx, now: now)
                else { return false }
                let agent = SoormaAgent(view)
                tx.meter.charge(steps: 2 * agent.json.valueCount)
                guard agent.matches(name: name, consumed: consumed, produced: produced) else { return false }
                out += agent.json.encoded()
                left -= 1
                return true
            }
        case .heartbeat(let agent):
            let (_, reply) = try agents.heartbeat(of: agent, by: .node(as: agent), &tx)
            confirm(call, [("agentId", .string(agent))], "Heartbeat noted.", stamp: reply.stamp)
        case .removeAgent(let agent):
            try agents.retire(agent, Call(id: call.id, caller: .node(as: agent)), &chats, &tx)
        case .registerEvent: try registerEvent(call, body, &tx)
        case .events(let name, let topic):
            if name == nil {
                try tx.meter.require(steps: 4 * eventTypes.variantCount, for: "listing all event types")
            }
            let all = name.map { eventTypes.variants(of: $0) } ?? Array(eventTypes.all)
            list(call, "events", all.filter { topic?.isSame(as: $0.name) ?? true }, &tx)
        case .registerSchema: try registerSchema(call, body, &tx)
        case .schemas(let owner):
            try tx.meter.require(steps: 4 * schemas.variantCount, for: "listing all schemas")
            let owner = owner.map { JSONValue.string($0).encoded() }
            let found = schemas.all.filter {
                owner == nil || tx.documents.value(of: Self.ownerPrefix + $0.name, in: $0.document) == owner
            }
            list(call, "schemas", found, &tx)
        case .schema(let name, let version):
            let variant = schemas.variants(of: name).first { version?.isSame(as: $0.name) ?? true }
            guard let variant, let schema = tx.documents.value(of: variant.field, in: variant.document) else {
                let which = version.map { " in version \($0.shown)" } ?? ""
                throw .notFound("no schema \(name.shown)\(which) is registered; see GET /v1/schemas")
            }
            reaction.reply(call.id) { $0 += schema }
        }
    }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.eventType, let key):
            eventTypes.stale.note(key)
            areRulesStale = true
        case .document(.schema, let key):
            schemas.stale.note(key)
            areRulesStale = true
        case .everything:
            areRulesStale = true
            eventTypes.stale.noteEverything()
            schemas.stale.noteEverything()
        case .document, .event: break
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        guard !tx.cluster.isCatchingUp else { return }
        guard !eventTypes.stale.isEmpty || !schemas.stale.isEmpty || areRulesStale else { return }
        eventTypes.refresh(tx)
        schemas.refresh(tx)
        tx.payloadRules = rules(tx)
        areRulesStale = false
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("event_types", "Event types that agents have described, as last read.", eventTypes.count)
        out.gauge("schemas", "Schemas of payloads, as last read.", schemas.count)
        out.counter("catalog_refused_total", "Event types and schemas refused at a bound.", refused)
    }

    /// Answers with what the request was about, and that it went well: SDKs read all of these members.
    private func confirm(
        _ call: Call, _ subject: [(key: String, value: JSONValue)], _ message: String, stamp: HybridTimestamp?,
        _ reaction: inout Reaction
    ) {
        reaction.reply(
            call.id, Reply(status: 200, stamp: stamp),
            .object(subject + [("success", .bool(true)), ("message", .string(message))]))
    }

    // MARK: - Agents

    /// The most agents of one answer, as SDKs know no pages.
    private static let maximumAgents = 10_000
    /// The type of agents that name none.
    private static let defaultType = "soorma"
    private static let agentMembers = [
        "agentId", "name", "description", "capabilities", "consumedEvents", "producedEvents", "agentType",
        "eventsConsumed", "eventsProduced", "metadata",
    ]

    /// Registers an agent. What the SDK sent becomes one field and is kept as it came; what other protocols know, too,
    /// is written as they do.
    private func register(
        _ call: Call, _ bytes: RawSpan, _ agents: inout Agents, _ tx: inout Transaction
    ) throws(NodeError) {
        let body = try RequestBody(soorma: bytes, of: "agent", known: Self.agentMembers)
        let (id, name) = (try body.requiredText("agentId"), try body.requiredText("name"))
        try tx.check(.act, .agent, Tenancy.agent(of: id))
        var changes = AgentChanges(of: id, tx)
        let view = changes.view
        if view?.status.isSame(as: "offline") ?? true { changes.set(.status, .string(AgentView.defaultStatus)) }
        if let type = try body.text("agentType") ?? (view?.value(.type) == nil ? Self.defaultType : nil) {
            changes.set(.type, .string(type))
        }
        changes.set(.description, .string(try body.anyText("description") ?? ""))
        changes.replace(.capability, with: try AgentCapability.list(body) ?? [])
        if let metadata = try body.object("metadata") { try changes.replace(.metadata, with: metadata, in: "metadata") }
        // The public profile shows the SDK's name, unless somebody gave the agent another one.
        let shown = view?[.profile].first { $0.name.elementsEqual("name".utf8) }?.value
        let registered = view.map { AgentEvents.unversioned(SoormaAgent($0).name) }
        if shown == nil || shown == registered.map({ JSONValue.string($0).encoded() }) {
            let plain = AgentEvents.unversioned(name)
            try changes.merge(.profile, with: [("name", .string(plain))], in: "public_profile")
        }
        let definition: [(key: String, value: JSONValue)] = [
            ("name", .string(name)), ("capabilities", body["capabilities"] ?? .array([])),
            ("consumedEvents", try Self.events(body, "consumedEvents", flat: "eventsConsumed")),
            ("producedEvents", try Self.events(body, "producedEvents", flat: "eventsProduced")),
        ]
        changes.set(.soorma, .object(definition + body.others(Self.agentMembers)))
        changes.set(.registered, .number(Int(tx.nowMs)))
        let (_, reply) = try agents.write(changes, by: .node(as: id), &tx)
        let message = view == nil ? "Registered." : "Registered anew."
        confirm(call, [("agentId", .string(id))], message, stamp: reply.stamp)
    }

    /// The events that an agent states, as they came; null if it states none. The flat form of a definition has another
    /// name for them.
    private static func events(
        _ body: RequestBody, _ name: StaticString, flat: StaticString
    ) throws(NodeError) -> JSONValue {
        let name = body[name] == nil ? flat : name
        guard let value = body[name] else { return .null }
        let isList = value.elements.map { events in
            events.count <= AgentChanges.maximumSetMembers
                && events.allSatisfy { $0.string.map { $0.utf8.count <= Name.maximumBytes } ?? false }
        }
        guard isList == true else {
            throw .invalid(
                field: name,
                "expected an array of at most \(AgentChanges.maximumSetMembers) names of events, each of at most "
                    + "\(Name.maximumBytes) bytes")
        }
        return value
    }
}

extension SoormaRegistry {
    // MARK: - Event types and schemas

    private static let eventMembers = [
        "eventName", "topic", "description", "payloadSchemaName", "responseSchemaName", "payloadSchema",
        "responseSchema", "enforced",
    ]
    private static let schemaMembers = [
        "schemaName", "version", "jsonSchema", "description", "ownerAgentId", "createdAt", "updatedAt",
    ]
    /// What the names of the fields begin with that hold the owners of versions.
    private static let ownerPrefix = "owner/"
    /// The most bytes of a version.
    private static let maximumVersionBytes = 128

    private func list(
        _ call: Call, _ name: StaticString, _ variants: some Sequence<Catalog.Variant>, _ tx: inout Transaction
    ) {
        reaction.reply(call.id, name, list: variants) { variant, out in
            guard let definition = tx.documents.value(of: variant.field, in: variant.document) else { return false }
            out += definition
            return true
        }
    }

    /// An agent may register one event type for several topics: each has a definition of its own.
    private mutating func registerEvent(
        _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let body = try RequestBody(soorma: bytes, of: "event", known: Self.eventMembers)
        let (name, topic) = (try body.requiredText("eventName"), try body.requiredText("topic"))
        let hasDescription = try body.anyText("description") != nil
        // SDKs require one.
        let members = hasDescription ? body.members : body.others(["description"]) + [("description", .string(""))]
        let definition = JSONValue.object(members).encoded()
        if try body.bool("enforced") ?? false {
            try tx.check(.write, .cluster, "schemas")
            try tx.posting.checkMayPublish(on: topic)
            _ = try schema(of: JSONValue.object(body.members), tx)
        }
        let known = eventTypes.variants(of: name).first { $0.name.isSame(as: topic) }
        let (document, field) = (DocumentKind.eventType.name(name), known?.field ?? eventTypes.prefix + topic)
        var stamp: HybridTimestamp?
        if tx.documents.value(of: field, in: document) != definition {
            if known?.isEnforced == true { try tx.check(.write, .cluster, "schemas") }
            if known == nil { try checkRoom(for: name, in: eventTypes, "event types", "topics") }
            stamp = try tx.putOrCreate(document, [.set(field: field, value: definition)])
        }
        confirm(call, [("eventName", .string(name))], "The event is registered.", stamp: stamp)
    }

    /// What the data of an event type have to be like: a schema in its definition, or the highest version of one by name.
    private func schema(of definition: JSONValue, _ tx: borrowing Transaction) throws(NodeError) -> PayloadSchema {
        if let schema = definition["payloadSchema"], schema != .null { return try PayloadSchema(schema) }
        guard let name = definition["payloadSchemaName"]?.string, let variant = schemas.variants(of: name).first,
            let value = tx.documents.value(of: variant.field, in: variant.document),
            let schema = (try? JSONValue(value))?["jsonSchema"]
        else {
            throw .invalid(
                field: "enforced",
                "there is no schema to enforce: name a registered one in payloadSchemaName, or give payloadSchema")
        }
        return try PayloadSchema(schema)
    }

    /// Finds out which events have to fit a schema.
    private func rules(_ tx: borrowing Transaction) -> [PayloadRule: PayloadSchema] {
        var rules: [PayloadRule: PayloadSchema] = [:]
        for variant in eventTypes.enforced {
            guard let value = tx.documents.value(of: variant.field, in: variant.document),
                let definition = tx.meter.parse(value.span.bytes),
                let name = definition["eventName"]?.string, let schema = try? schema(of: definition, tx)
            else { continue }
            rules[PayloadRule(topic: variant.name, type: name)] = schema
        }
        return rules
    }

    private mutating func registerSchema(
        _ call: Call, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        let body = try RequestBody(soorma: bytes, of: "schema", known: Self.schemaMembers)
        let name = try body.requiredText("schemaName")
        let version = try body.requiredText("version", limit: Self.maximumVersionBytes)
        guard try body.object("jsonSchema") != nil else { throw .invalid(field: "jsonSchema", "required, an object") }
        _ = try body.anyText("description")
        let owner = try body.text("ownerAgentId")
        let (document, field) = (DocumentKind.schema.name(name), schemas.prefix + version)
        let old = tx.documents.value(of: field, in: document).flatMap { try? RequestBody($0.span.bytes) }
        if old == nil { try checkRoom(for: name, in: schemas, "schemas", "versions") }
        let (times, now) = (["createdAt", "updatedAt"], JSONValue.time(tx.nowMs))
        let new = body.others(times)
        var stamp: HybridTimestamp?
        if old.map({ JSONValue.object($0.others(times)).encoded() }) != JSONValue.object(new).encoded() {
            try checkMayWrite(schema: name, owner: owner, replacing: old?["ownerAgentId"]?.string, tx)
            let schema = JSONValue.object(new + [("createdAt", old?["createdAt"] ?? now), ("updatedAt", now)])
            let ownerField = Self.ownerPrefix + version
            stamp = try tx.putOrCreate(
                document,
                [
                    .set(field: field, value: schema.encoded()),
                    owner.map { .set(field: ownerField, value: JSONValue.string($0).encoded()) }
                        ?? .unset(field: ownerField),
                ])
        }
        confirm(
            call, [("schemaName", .string(name)), ("version", .string(version))], "The schema is registered.",
            stamp: stamp)
    }

    /// Refuses to change an enforced schema, to name another agent as the owner, or to replace another agent's version.
    /// `write cluster schemas` allows all three.
    private func checkMayWrite(
        schema name: String, owner: String?, replacing oldOwner: String?, _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard !tx.may(.write, .cluster, "schemas") else { return }
        if eventTypes.enforced.contains(where: { $0.schemaName?.isSame(as: name) == true }) {
            try tx.check(.write, .cluster, "schemas")
        }
        if let owner { try tx.check(.act, .agent, Tenancy.agent(of: owner)) }
        // Agents that share a schema all register it, and the SDK takes 409 for "already registered".
        if let oldOwner, !tx.may(.act, .agent, Tenancy.agent(of: oldOwner)) {
            throw .conflict("this version of \(name.shown) belongs to \(oldOwner.shown); register another version")
        }
    }

    /// Refuses new names, and new variants of a name, at their bounds.
    private mutating func checkRoom(
        for name: String, in catalog: Catalog, _ names: String, _ variants: String
    ) throws(NodeError) {
        let count = catalog.variants(of: name).count
        let (known, most, what) =
            count == 0
            ? (catalog.count, catalog.maximum, names)
            : (count, catalog.maximumVariants, "\(variants) of \(name.shown)")
        guard known < most else {
            throw .noRoom(&refused, "there are \(most) \(what) already, which is the most; use one of them")
        }
    }
}
