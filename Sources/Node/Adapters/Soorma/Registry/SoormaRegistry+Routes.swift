import Agents
import Engine
import JSON
import ServiceKit
import Soorma

extension SoormaRegistry {
    package static let routes: [Route<Self>] = agentRoutes + catalogRoutes

    private static let tag = Tag("Soorma: registry", label: "soorma_registry", readsAgent: false, dialect: .soorma)

    /// The handlers that write check that the caller may act as the agent.
    private static let agentRoutes: [Route<Self>] = [
        Route(
            .post, "/v1/agents", "Register an agent",
            about: """
                This replaces an earlier registration. The same agent appears under `/api/agents`. Field names may \
                also be written like `agent_id`, and the body may be the agent itself.
                """, tag: tag, needs: [], statuses: [507: "The limit of agents is reached."],
            audit: .exempt(.agentState),
            rawBody: Either<Wrapped<AgentDraft>, FlatAgent>.self
        ) { (_, _: NoInput, body, tx) in try register(AgentDraft.read(body).draft, &tx) },
        Route(
            .get, "/v1/agents", "Find agents",
            about: """
                At most 10,000 agents that meet all conditions, ordered by id. Includes agents of other protocols.
                """, tag: tag, needs: [.read(.agent)], traits: .list
        ) { .ok(try find($1, &$2)) },
        Route(
            .get, "/v1/agents/discover", "Find live agents", about: "Like `GET /v1/agents`, without expired agents.",
            tag: tag, needs: [.read(.agent)], traits: .list
        ) { .ok(try find(AgentQuery(discovery: $1), &$2)) },
        heartbeatRoute(.put), heartbeatRoute(.post),
        Route(
            .delete, "/v1/agents/{agent_id}", "Remove an agent",
            about: "The agent retires, as with `DELETE /api/agents/{agent_id}`.", tag: tag, needs: [],
            statuses: [404: "No agent with this id is registered."], audit: .unlessOwn("agent.retired")
        ) { try remove($1, &$2) },
    ]

    /// SDKs send `PUT`, and older ones `POST`.
    private static func heartbeatRoute(_ method: Method) -> Route<Self> {
        Route(
            method, "/v1/agents/{agent_id}/heartbeat", "Send a heartbeat",
            about: "At most one is stored every 10 s, so send one every 10 s to 100 s.", tag: tag, needs: [],
            traits: .end,
            statuses: [404: "No agent with this id is registered: register again."], audit: .exempt(.agentState)
        ) { try heartbeat($1, &$2) }
    }

    private static let catalogRoutes: [Route<Self>] = [
        Route(
            .post, "/v1/events", "Register an event type",
            about: """
                An event type has one definition per topic. Registering again replaces it. The body may be the \
                definition itself.
                """, tag: tag, needs: [.write(.cluster, "registry")],
            statuses: [
                409: "The nodes define it.", 507: "The limit on event types, or on topics per event type, is reached.",
            ], audit: .byHandler(["event_type.set"]),
            rawBody: Either<Wrapped<EventType>, EventType>.self
        ) { (registry, _: NoInput, body, tx) in try registry.registerEvent(body, &tx) },
        Route(
            .get, "/v1/events", "Find event types",
            about:
                "The definitions that meet all conditions, ordered by name and then newest first. The nodes' own follow.",
            tag: tag, needs: [.read(.cluster, "registry")], traits: .list
        ) { .ok(try $0.findEvents($1, $2)) },
        Route(
            .post, "/v1/schemas", "Register a version of a schema",
            about: "This replaces the same version. The body may be the schema's definition itself.", tag: tag,
            needs: [.write(.cluster, "registry")],
            statuses: [
                409: "The nodes or another agent define it.",
                507: "The limit on schemas, or on versions per schema, is reached.",
            ], audit: .byHandler(["schema.set"]),
            rawBody: Either<Wrapped<SchemaVersion>, SchemaVersion>.self
        ) { (registry, _: NoInput, body, tx) in try registry.registerSchema(body, &tx) },
        Route(
            .get, "/v1/schemas", "List schemas",
            about:
                "All versions of all schemas, ordered by name and then highest version first. The nodes' own follow.",
            tag: tag, needs: [.read(.cluster, "registry")], traits: .list
        ) { .ok(try $0.findSchemas($1, $2)) },
        Route(
            .get, "/v1/schemas/{schema_name}", "Get the latest version of a schema",
            about: "The highest by Semantic Versioning 2.0.0. Invalid versions rank lowest.", tag: tag,
            needs: [.read(.cluster, "registry")], statuses: [404: "No schema has this name."]
        ) { (registry, path: SchemaPath, tx) in .ok(try registry.schema(path.name, version: nil, tx)) },
        Route(
            .get, "/v1/schemas/{schema_name}/versions/{version}", "Get a version of a schema", tag: tag,
            needs: [.read(.cluster, "registry")], statuses: [404: "There is no such version."]
        ) { (registry, path: VersionPath, tx) in .ok(try registry.schema(path.schema.name, version: path.version, tx))
        },
        Route(
            .delete, "/v1/events/{event_name}/topics/{topic}", "Delete the definition of an event type",
            about: deleting, tag: tag, needs: [.write(.cluster, "registry")], traits: .end,
            statuses: [404: "The event type has no definition for this topic."], audit: .unlessOwn("event_type.deleted")
        ) { (registry, path: DefinitionPath, tx) in try registry.removeEvent(path.name, on: path.topic, &tx) },
        Route(
            .delete, "/v1/schemas/{schema_name}/versions/{version}", "Delete a version of a schema",
            about: deleting, tag: tag, needs: [.write(.cluster, "registry")], traits: .end,
            statuses: [404: "There is no such version.", 409: "It is the last version of an enforced schema."],
            audit: .unlessOwn("schema.deleted")
        ) { (registry, path: VersionPath, tx) in try registry.removeSchema(path.schema.name, version: path.version, &tx)
        },
    ]

    private static let deleting =
        "If it is enforced, or another caller has registered it, this needs `write cluster schemas`."
}

// MARK: - Paths and queries

struct Discovery: JSONRecord {
    var consumed: Name?
    static let fields: [JSONField<Self>] = [
        .field("consumed_event", \.consumed, .optional(.anyName), "Only agents that consume this event.")
    ]
}

struct AgentQuery: JSONRecord {
    var id: Name?, name: Name?, discovery = Discovery(), produced: Name?, includesExpired = false

    static let fields: [JSONField<Self>] = [
        .field("agent_id", \.id, .optional(.anyName), "Only this agent."),
        .field(
            "name", \.name, .optional(.anyName), "Only agents with this name. The `:VERSION` suffix is optional."),
        .inline(\.discovery),
        .field("produced_event", \.produced, .optional(.anyName), "Only agents that produce this event."),
        .field(
            "include_expired", \.includesExpired, .bool,
            "Include agents that are not connected and have sent no heartbeat for 300 s."),
    ]
}

struct EventQuery: JSONRecord {
    var name: Name?, topic: Name?

    static let fields: [JSONField<Self>] = [
        .field("event_name", \.name, .optional(.anyName), "Only the type with this name."),
        .field("topic", \.topic, .optional(.anyName), "Only types on this topic."),
    ]
}

struct SchemaQuery: JSONRecord {
    var owner: Name?
    static let fields: [JSONField<Self>] = [
        .field("owner_agent_id", \.owner, .optional(.anyName), "Only versions that this agent owns.")
    ]
}

private struct DefinitionPath: JSONRecord {
    var name: Name = "", topic: Name = ""
    static let fields: [JSONField<Self>] = [
        .required("event_name", \.name, .anyName, "The event type's name."),
        .required("topic", \.topic, .anyName, "The topic of the definition."),
    ]
}

private struct SchemaPath: JSONRecord {
    var name: Name = ""
    static let fields: [JSONField<Self>] = [
        .required("schema_name", \.name, .anyName, "The schema's name; a slash is written `%2F`.")
    ]
}

private struct VersionPath: JSONRecord {
    var schema = SchemaPath(), version: Name = ""
    static let fields: [JSONField<Self>] = [
        .inline(\.schema), .required("version", \.version, .anyName, "The version."),
    ]
}
