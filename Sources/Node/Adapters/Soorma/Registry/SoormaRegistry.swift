import Agents
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Soorma

/// Soorma's registry (docs/compatibility/soorma-registry.md). Agents are shared with all other protocols; event types
/// and schemas are stored in the registry's own documents.
package struct SoormaRegistry: Service, ~Copyable {
    package static let declarations = Declarations(
        containerKinds: [.eventType, .schema], reportedFields: [.eventType: .all, .schema: .all],
        limits: [
            CountLimit("event_types", 10_000, of: [.eventType], remedy: eventRemedy),
            CountLimit("schemas", 10_000, of: [.schema], remedy: schemaRemedy),
        ])
    private static let eventRemedy = "delete unused ones with DELETE /v1/events/{event_name}/topics/{topic}"
    private static let schemaRemedy = "delete unused ones with DELETE /v1/schemas/{schema_name}/versions/{version}"

    var eventTypes = Catalog(.eventType, prefix: "definition/")
    var schemas = Catalog(.schema, prefix: "version/")
    /// Whether the enforced payload schemas may have changed.
    private var areRulesStale = false
    /// The number of event types and schemas refused because of a limit.
    var refused = 0

    package static let exports: [ExportRule] = [.entries(.schema), .entries(.eventType)]

    package init() {}

    package static let interests = Interests(documents: [.eventType, .schema])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        eventTypes.stale.follow(change, of: .eventType)
        schemas.stale.follow(change, of: .schema)
        if !eventTypes.stale.isEmpty || !schemas.stale.isEmpty { areRulesStale = true }
    }

    package static let background: [BackgroundWork<Self>] = [.serve { $0.enforceRules(&$1) }]

    private mutating func enforceRules(_ tx: inout Transaction) {
        guard areRulesStale else { return }
        refresh(tx)
        let rules = rules(tx)
        tx.posting.enforce(rules)
        areRulesStale = false
    }

    private mutating func refresh(_ tx: borrowing Transaction) {
        eventTypes.refresh(tx)
        schemas.refresh(tx)
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("event_types", "Registered event types in the index.", eventTypes.count)
        out.gauge("schemas", "Payload schemas in the index.", schemas.count)
        out.counter("catalog_refused_total", "Event types and schemas refused at a limit.", refused)
    }

    // MARK: - Agents

    /// The limit on agents in one response. SDKs do not paginate.
    private static let maximumAgents = 10_000

    /// Registers an agent. The SDK's definition is stored in one field, as it was sent. The parts that other protocols
    /// use are also written to their native fields.
    static func register(
        _ draft: AgentDraft, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Confirmation<RegisteredAgent>> {
        let id = try TenantScope(tx).qualified(draft.id)
        try tx.check(.act, .agent, Tenancy.agent(of: id))
        var changes = AgentChanges(of: id, tx)
        let view = changes.view
        if view?.status ?? "offline" == "offline" { changes.set(.status, .string(AgentView.defaultStatus)) }
        if let type = draft.type ?? (view?.value(.type) == nil ? "soorma" : nil) { changes.set(.type, .name(type)) }
        changes.set(.description, .string(draft.description))
        changes.replace(capabilities: draft.capabilities.map(AgentCapability.init(sent:)))
        if let metadata = draft.metadata { try changes.replace(.metadata, with: metadata, in: "metadata") }
        // The public profile shows the SDK's name, unless a client has given the agent another one.
        let shown = view?[.profile].first { $0.name == "name" }?.value
        let registered = view.map { AgentEvents.unversioned(SoormaAgent($0).name) }
        if shown == nil || shown == registered?.encoded() {
            let plain = AgentEvents.unversioned(draft.name)
            try changes.merge(.profile, with: [("name", .name(plain))], in: "public_profile")
        }
        let definition: [(key: String, value: JSONValue)] = [
            ("name", .name(draft.name)), ("capabilities", .array(draft.capabilities)),
            ("consumedEvents", (draft.consumed ?? draft.flatConsumed).map(JSONValue.texts) ?? .null),
            ("producedEvents", (draft.produced ?? draft.flatProduced).map(JSONValue.texts) ?? .null),
        ]
        changes.set(.definition, .object(definition + draft.others.map { ($0.key.text, $0.value) }))
        changes.noteAlive(in: .registered, tx)
        let (_, reply) = try tx.with(Agents.self) { try $0.write(changes, by: .node(as: id), &$1) }
        let message = view == nil ? "Registered." : "Registered again."
        return .ok(Confirmation(subject: RegisteredAgent(id: draft.id), message: message), stamp: reply.stamp)
    }

    static func find(_ query: AgentQuery, _ tx: inout Transaction) throws(NodeError) -> Listing<SoormaAgent> {
        let scope = try TenantScope(tx)
        return try tx.with(Agents.self) { agents, tx in
            var listing = Listing<SoormaAgent>()
            func add(_ id: Name) {
                guard let shownID = scope.shown(id), tx.may(.read, .agent, id), let view = AgentView(id, tx)
                else { return }
                var agent = SoormaAgent(view)
                agent.id = shownID
                tx.meter.charge(steps: 2 * agent.valueCount)
                if agent.matches(query) { listing.append(agent.encoded()) }
            }
            if let id = query.id {
                let view = scope.candidates(id).compactMap { AgentView($0, tx) }.first
                if let view, query.includesExpired || tx.agents.isPresent(view.id) { add(view.id) }
                return listing
            }
            var fits = true
            agents.find(
                name: query.name, consumed: query.discovery.consumed, produced: query.produced,
                includingOffline: query.includesExpired, tx
            ) { id in
                add(id)
                fits = listing.count <= maximumAgents && !listing.isFull && !tx.meter.isExhausted
                return fits
            }
            guard fits else {
                throw NodeError.invalid(
                    "these agents do not fit into one response; filter by name or event, or page with GET /api/agents")
            }
            return listing
        }
    }

    static func heartbeat(
        _ path: AgentPath, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Confirmation<RegisteredAgent>> {
        let id = try TenantScope(tx).qualified(path.agent)
        try tx.check([.act(as: Tenancy.agent(of: id))])
        let (_, reply) = try tx.with(Agents.self) { try $0.heartbeat(of: id, by: .node(as: id), &$1) }
        return .ok(
            Confirmation(subject: RegisteredAgent(id: path.agent), message: "Heartbeat noted."), stamp: reply.stamp)
    }

    static func remove(_ path: AgentPath, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        let id = try TenantScope(tx).qualified(path.agent)
        try tx.check([.act(as: Tenancy.agent(of: id))])
        return .noContent(stamp: try tx.with(Agents.self) { try $0.retire(id, by: .node(as: id), &$1) })
    }

    // MARK: - Event types and schemas

    /// The owners of the versions of a schema.
    private static let owners = Table(.schema, "owner", .name)

    mutating func findEvents(_ query: EventQuery, _ tx: borrowing Transaction) throws(NodeError) -> Listing<EventType> {
        refresh(tx)
        if query.name == nil {
            try tx.meter.require(steps: 4 * eventTypes.variantCount, for: "listing all event types")
        }
        let scope = try TenantScope(tx)
        let registered = Listing<EventType>(
            query.name.map { eventTypes.variants(of: $0, in: scope) } ?? Array(eventTypes.all(in: scope))
        ) { query.topic == nil || query.topic == $0.name ? $0.definition(tx) : nil }
        let builtIn = BuiltInEvent.all(in: scope).filter {
            query.name ?? $0.name == $0.name && query.topic ?? $0.topic == $0.topic
        }
        return registered.appending(builtIn.map(\.eventType))
    }

    mutating func findSchemas(
        _ query: SchemaQuery, _ tx: borrowing Transaction
    ) throws(NodeError) -> Listing<SchemaVersion> {
        refresh(tx)
        try tx.meter.require(steps: 4 * schemas.variantCount, for: "listing all schemas")
        let owner = query.owner?.encoded()
        let scope = try TenantScope(tx)
        return Listing(schemas.all(in: scope)) { variant in
            let isWanted =
                owner == nil
                || tx.documents.value(of: Self.owners.prefix + variant.name.text, in: variant.document) == owner
            return isWanted ? variant.definition(tx) : nil
        }
        .appending(owner == nil ? BuiltInEvent.all(in: scope).map(\.schemaVersion) : [])
    }

    /// One version of a schema; the highest by default.
    mutating func schema(
        _ name: Name, version: Name?, _ tx: borrowing Transaction
    ) throws(NodeError) -> Encoded<SchemaVersion> {
        refresh(tx)
        let scope = try TenantScope(tx)
        let variant = schemas.variants(of: name, in: scope).first { version == nil || version == $0.name }
        let builtIn = BuiltInEvent.all(in: scope).first {
            $0.schemaName == name && version ?? BuiltInEvent.version == BuiltInEvent.version
        }
        guard let schema = builtIn?.schemaVersion.encoded() ?? variant?.definition(tx) else {
            let which = version.map { " in version \($0.shown)" } ?? ""
            throw .notFound("no schema \(name.shown)\(which) is registered; see GET /v1/schemas")
        }
        return Encoded(bytes: schema)
    }

    /// Registers an event type for one topic. The same type can have a separate definition for each topic.
    mutating func registerEvent(
        _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Confirmation<RegisteredEvent>> {
        refresh(tx)
        var (type, sent) = try EventType.read(body)
        let name = try Self.key(type.name, TenantScope(tx))
        guard
            !BuiltInEvent.all(in: try TenantScope(tx)).contains(where: {
                ($0.name, $0.topic) == (type.name, type.topic)
            })
        else {
            throw .conflict(
                "the nodes define \(type.name.shown) on this topic; use it as it is, or choose another name")
        }
        // SDKs require a description.
        if sent["description"]?.string == nil {
            sent = .object(sent.fields(except: ["description"]) + [("description", "")])
        }
        if type.isEnforced == true {
            try tx.check(.write, .cluster, "schemas")
            try tx.posting.checkMayPublish(on: type.topic.text)
            _ = try payloadSchema(of: type, tx)
        }
        let known = eventTypes.variants(of: name).first { $0.name == type.topic }
        let field = known?.field ?? eventTypes.prefix + type.topic.text
        let (document, definition) = (DocumentKind.eventType.name(name), sent.encoded())
        var stamp: HybridTimestamp?
        if tx.documents.value(of: field, in: document) != definition {
            if known?.isEnforced == true { try tx.check(.write, .cluster, "schemas") }
            if known == nil { try checkCapacity(for: name, in: eventTypes, "topics", Self.eventRemedy, tx) }
            stamp = try tx.auditUnlessOwn("event_type.set", ["event_name": .name(name), "topic": .name(type.topic)]) {
                try $0.putOrCreate(document, [.set(field: field, value: definition)])
            }
        }
        return .ok(
            Confirmation(subject: RegisteredEvent(name: type.name), message: "The event is registered."), stamp: stamp)
    }

    /// The inline schema of an event type, or else the highest version of the schema that it names.
    private func payloadSchema(of type: EventType, _ tx: borrowing Transaction) throws(NodeError) -> PayloadSchema {
        if let schema = type.schema { return try PayloadSchema(schema) }
        guard let name = type.schemaName, let stored = schemas.variants(of: name).first?.definition(tx) else {
            throw .invalid(
                field: "enforced",
                "there is no schema to enforce: name a registered one in payloadSchemaName, or give payloadSchema")
        }
        return try PayloadSchema(SchemaVersion.jsonType.read(stored: stored, at: "schema \(name)").schema)
    }

    /// The schemas of the enforced event types. A type whose schema cannot be used is not enforced.
    private func rules(_ tx: borrowing Transaction) -> [PayloadRule: PayloadSchema] {
        var rules: [PayloadRule: PayloadSchema] = [:]
        for variant in eventTypes.enforced {
            guard let stored = variant.definition(tx) else { continue }
            tx.meter.charge(steps: Meter.steps(toParse: stored.span.bytes))
            do throws(NodeError) {
                let type = try EventType.jsonType.read(stored: stored, at: variant.document)
                rules[PayloadRule(topic: variant.name.text, type: type.name.text)] = try payloadSchema(of: type, tx)
            } catch {
                if error.code == .unreadableValue { tx.report(error, while: "enforcing \(variant.document.shown)") }
            }
        }
        return rules
    }

    mutating func registerSchema(
        _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Confirmation<RegisteredSchema>> {
        refresh(tx)
        let (draft, sent) = try SchemaVersion.read(body)
        let field = Stored(.schema, schemas.prefix + draft.version.text, .object)
        let scope = try TenantScope(tx)
        let name = try Self.key(draft.name, scope)
        guard !BuiltInEvent.all(in: scope).contains(where: { $0.schemaName == draft.name }) else {
            throw .conflict("the nodes define the schema \(draft.name.shown); use it as it is, or choose another name")
        }
        let old = try field.value(of: name, tx)
        if old == nil { try checkCapacity(for: name, in: schemas, "versions", Self.schemaRemedy, tx) }
        let (new, now) = (sent.fields(except: SchemaVersion.times), JSONValue.time(tx.nowMs))
        var stamp: HybridTimestamp?
        if old.map({ JSONValue.object($0.fields(except: SchemaVersion.times)).encoded() })
            != JSONValue.object(new).encoded()
        {
            let oldOwner = old?["ownerAgentId"]?.string.map { Name($0) }
            try checkMayWrite(
                schema: name, owner: draft.owner.map(scope.qualified), replacing: oldOwner.map(scope.qualified), tx)
            let schema = JSONValue.object(new + [("createdAt", old?["createdAt"] ?? now), ("updatedAt", now)])
            let owner = Self.owners[draft.version]
            let changes = [field.set(schema), draft.owner.map(owner.set) ?? owner.unset]
            stamp = try tx.auditUnlessOwn("schema.set", ["schema_name": .name(name), "version": .name(draft.version)]) {
                try $0.putOrCreate(DocumentKind.schema.name(name), changes)
            }
        }
        let subject = RegisteredSchema(name: draft.name, version: draft.version)
        return .ok(Confirmation(subject: subject, message: "The schema is registered."), stamp: stamp)
    }

    /// Refuses to change an enforced schema, to name another agent as the owner, or to replace another agent's version.
    /// `write cluster schemas` allows all three.
    private func checkMayWrite(
        schema name: Name, owner: Name?, replacing oldOwner: Name?, _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard !tx.may(.write, .cluster, "schemas") else { return }
        if eventTypes.enforced.contains(where: { $0.schemaName == name }) {
            try tx.check(.write, .cluster, "schemas")
        }
        if let owner { try tx.check(.act, .agent, Tenancy.agent(of: owner)) }
        // Agents that share a schema all register it, and the SDK treats 409 as "already registered".
        if let oldOwner, !tx.may(.act, .agent, Tenancy.agent(of: oldOwner)) {
            throw .conflict("this version of \(name.shown) belongs to \(oldOwner.shown); register another version")
        }
    }

    /// The key under which the caller registers an event type or a schema.
    private static func key(_ name: Name, _ scope: TenantScope) throws(NodeError) -> Name {
        let key = scope.qualified(name)
        guard scope.shown(key) != nil else {
            throw .forbidden("\(name.shown) belongs to another tenant; choose another name")
        }
        return key
    }

    /// Refuses a new variant of a name at its limit.
    private mutating func checkCapacity(
        for name: Name, in catalog: Catalog, _ variants: String, _ remedy: String, _ tx: borrowing Transaction
    ) throws(NodeError) {
        do throws(NodeError) {
            try tx.checkCapacity(
                of: catalog.kind.name(name), prefix: catalog.prefix, limit: catalog.maximumVariants,
                unit: "\(variants) of \(name.shown)", remedy: remedy)
        } catch { throw .noRoom(&refused, error.message) }
    }

    // MARK: - Deleting definitions

    mutating func removeEvent(_ name: Name, on topic: Name, _ tx: inout Transaction) throws(NodeError) -> Response<
        NoContent
    > {
        refresh(tx)
        let variants = eventTypes.variants(of: try Self.key(name, TenantScope(tx)))
        guard let variant = variants.first(where: { $0.name == topic }) else {
            throw .notFound("no event type \(name.shown) is registered on \(topic.shown); see GET /v1/events")
        }
        if variant.isEnforced || !tx.owns(variant.field, in: variant.document) {
            try tx.check(.write, .cluster, "schemas")
        }
        return .noContent(stamp: try tx.put(variant.document, [.unset(field: variant.field)]))
    }

    mutating func removeSchema(_ name: Name, version: Name, _ tx: inout Transaction) throws(NodeError) -> Response<
        NoContent
    > {
        refresh(tx)
        let key = try Self.key(name, TenantScope(tx))
        let variants = schemas.variants(of: key)
        guard let variant = variants.first(where: { $0.name == version }) else {
            throw .notFound("no schema \(name.shown) in version \(version.shown) is registered; see GET /v1/schemas")
        }
        let isEnforced = eventTypes.enforced.contains { $0.schemaName == key }
        if isEnforced || !tx.owns(variant.field, in: variant.document) { try tx.check(.write, .cluster, "schemas") }
        guard !isEnforced || variants.count > 1 else {
            throw .conflict(
                "an event type enforces this last version of \(name.shown); delete or change that type first")
        }
        return .noContent(
            stamp: try tx.put(variant.document, [.unset(field: variant.field), Self.owners[version].unset]))
    }
}
