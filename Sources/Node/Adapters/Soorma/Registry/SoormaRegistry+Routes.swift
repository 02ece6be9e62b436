import Engine
import JSON
import Kit

extension SoormaRegistry {
    package static let routes: [Endpoint<SoormaRegistryRequest>] = agentRoutes + eventRoutes + schemaRoutes

    private static let tag = Tag(name: "Soorma: registry", label: "soorma_registry", asksWho: false, isSoorma: true)

    // MARK: - Agents

    private static let agentRoutes: [Endpoint<SoormaRegistryRequest>] = [
        Endpoint(
            method: .post, path: "/v1/agents", tag: tag, summary: "Register an agent",
            about: """
                If the agent is registered already, this replaces what was said before. The same agent is seen under \
                `/api/manifests` and `/api/registry/agents`. Names may be written as in `agent_id`, too, and all may \
                stand in the body itself.
                """,
            body: Operation.Content(
                schema: .anyOf([
                    .object([.required("agent", .named("ServiceAgentDraft"))]), .named("ServiceAgentFlat"),
                ])),
            answers: [
                .ok("It is registered.", .named("ServiceAgentRegistered")),
                .refusal(507, "There are as many agents as may be."),
            ],
            make: { _, _, _ in .registerAgent }),
        Endpoint(
            method: .get, path: "/v1/agents", tag: tag, summary: "Find agents",
            about: """
                In the order of their ids, at most 10,000. All conditions have to hold. Agents that other protocols \
                introduced are among them.
                """,
            parameters: [
                .query("agent_id", .text(), "Only this agent."),
                .query("name", .text(), "Only agents of this name; the version behind the colon may be left out."),
                .query("consumed_event", .text(), "Only agents that consume this event."),
                .query("produced_event", .text(), "Only agents that produce this event."),
                .query(
                    "include_expired", .text(choices: ["true", "false", "True", "False", "1", "0"]),
                    "`true` also shows agents without a sign of life for 300 s that are connected nowhere."),
            ],
            answers: [.ok("The agents.", .named("ServiceAgents"))], headers: ["Hypha-Reachable"],
            make: { _, query, _ in
                .agents(
                    id: query["agent_id"], name: query["name"], consumedEvent: query["consumed_event"],
                    producedEvent: query["produced_event"],
                    includeExpired: try query.flag("include_expired", default: false))
            }),
        Endpoint(
            method: .get, path: "/v1/agents/discover", tag: tag, summary: "Find agents that are there",
            about: "As `GET /v1/agents`, without those that have expired.",
            parameters: [.query("consumed_event", .text(), "Only agents that consume this event.")],
            answers: [.ok("The agents.", .named("ServiceAgents"))], headers: ["Hypha-Reachable"],
            make: { _, query, _ in
                .agents(
                    id: nil, name: nil, consumedEvent: query["consumed_event"], producedEvent: nil,
                    includeExpired: false)
            }),
        heartbeat(.put), heartbeat(.post),
        Endpoint(
            method: .delete, path: "/v1/agents/{agent_id}", tag: tag, summary: "Remove an agent",
            about: "The agent retires, as with `DELETE /api/manifests/{agent_id}`.", parameters: [agentID],
            answers: [.noContent("It is gone."), .refusal(404, "No agent of this id is registered.")],
            make: { path, _, _ in .removeAgent(path["agent_id"] ?? "") }),
    ]

    private static let agentID = Operation.Parameter.path("agent_id", .name, "The agent's id.")

    /// SDKs send `PUT`, and older ones `POST`.
    private static func heartbeat(_ method: Method) -> Endpoint<SoormaRegistryRequest> {
        Endpoint(
            method: method, path: "/v1/agents/{agent_id}/heartbeat", tag: tag, summary: "A sign of life",
            about: "Written every 10 s at most, so send one every 10 s to 100 s.", parameters: [agentID],
            answers: [
                .ok("It was noted.", .named("ServiceAgentRegistered")),
                .refusal(404, "No agent of this id is registered: register again."),
            ],
            make: { path, _, _ in .heartbeat(agent: path["agent_id"] ?? "") })
    }

    // MARK: - Event types and schemas

    private static let eventRoutes: [Endpoint<SoormaRegistryRequest>] = [
        Endpoint(
            method: .post, path: "/v1/events", tag: tag, summary: "Describe a type of events",
            about: """
                An event type has one description for each topic; sent again, it is replaced. All may stand in the \
                body itself.
                """,
            body: Operation.Content(
                schema: .anyOf([.object([.required("event", .named("EventTypeDraft"))]), .named("EventTypeDraft")])),
            answers: [
                .ok("It is registered.", .object([.required("eventName", .text())] + success)),
                .refusal(507, "There are as many as may be."),
            ],
            make: { _, _, _ in .registerEvent }),
        Endpoint(
            method: .get, path: "/v1/events", tag: tag, summary: "Find types of events",
            about: """
                In the order of their names, those of several topics once for each, the last description first. All \
                conditions have to hold.
                """,
            parameters: [
                .query("event_name", .text(), "Only the one of this name."),
                .query("topic", .text(), "Only those on this topic."),
            ],
            answers: [
                .ok(
                    "The types, as they were described.",
                    .object([.required("events", .array(.named("EventTypeDefinition"))), .required("count", .count)]))
            ], headers: ["Hypha-Reachable"],
            make: { _, query, _ in .events(name: query["event_name"], topic: query["topic"]) }),
    ]

    private static let schemaName = Operation.Parameter.path(
        "schema_name", .wanted, "The schema's name; a slash comes as `%2F`.")

    private static let schemaRoutes: [Endpoint<SoormaRegistryRequest>] = [
        Endpoint(
            method: .post, path: "/v1/schemas", tag: tag, summary: "Register a version of a schema",
            about: "Sent again, a version is replaced. All may stand in the body itself.",
            body: Operation.Content(
                schema: .anyOf([
                    .object([.required("schema", .named("PayloadSchemaDraft"))]), .named("PayloadSchemaDraft"),
                ])),
            answers: [
                .ok(
                    "It is registered.",
                    .object([.required("schemaName", .text()), .required("version", .text())] + success)),
                .refusal(507, "There are as many schemas, or versions of this one, as may be."),
            ],
            make: { _, _, _ in .registerSchema }),
        Endpoint(
            method: .get, path: "/v1/schemas", tag: tag, summary: "List schemas",
            about: "Every version of every schema: in the order of their names, the highest version first.",
            parameters: [.query("owner_agent_id", .text(), "Only versions that this agent owns.")],
            answers: [
                .ok(
                    "The versions, as they were registered.",
                    .object([.required("schemas", .array(.named("PayloadSchema"))), .required("count", .count)]))
            ], headers: ["Hypha-Reachable"],
            make: { _, query, _ in .schemas(owner: query["owner_agent_id"]) }),
        Endpoint(
            method: .get, path: "/v1/schemas/{schema_name}", tag: tag, summary: "A schema's latest version",
            about: "The highest by Semantic Versioning 2.0.0; names that are no version come below all that are.",
            parameters: [schemaName],
            answers: [.ok("The schema.", .named("PayloadSchema")), .refusal(404, "No schema has this name.")],
            make: { path, _, _ in .schema(name: path["schema_name"] ?? "", version: nil) }),
        Endpoint(
            method: .get, path: "/v1/schemas/{schema_name}/versions/{version}", tag: tag,
            summary: "One version of a schema", parameters: [schemaName, .path("version", .wanted, "The version.")],
            answers: [.ok("The schema.", .named("PayloadSchema")), .refusal(404, "There is no such version.")],
            make: { path, _, _ in .schema(name: path["schema_name"] ?? "", version: path["version"]) }),
    ]

    // MARK: - Schemas

    private static let success: [Schema.Property] = [.required("success", .boolean()), .required("message", .text())]
    private static let eventNames = Schema.optional(.array(.text(length: 0...1_024), length: 0...1_000))
    /// Texts, or objects as SDKs send them.
    private static let capabilities = Schema.array(
        .anyOf([.name, .object([.required("taskName", .name)]), .object([.required("task_name", .name)])]),
        length: 0...1_000)

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "ServiceAgentDraft",
            schema: .object([
                .required("agentId", .name), .required("name", .name), .orNull("description", .text()),
                .orNull("capabilities", capabilities, "Kept and shown as they came."),
                .orNull("consumedEvents", eventNames), .orNull("producedEvents", eventNames),
                .orNull("agentType", .name, "`soorma` by default."),
            ])),
        NamedSchema(
            name: "ServiceAgentFlat",
            schema: .object([
                .required("agent_id", .name), .required("name", .name), .orNull("agent_type", .name),
                .orNull("capabilities", capabilities), .orNull("events_consumed", eventNames),
                .orNull("events_produced", eventNames),
            ])),
        NamedSchema(
            name: "ServiceAgentRegistered", schema: .object([.required("agentId", .text())] + success)),
        NamedSchema(
            name: "ServiceAgents",
            schema: .object([.required("agents", .array(.named("ServiceAgent"))), .required("count", .count)])),
        NamedSchema(
            name: "ServiceAgent",
            schema: .object([
                .required("agentId", .text()), .required("name", .text(), "Mostly with a version behind a colon."),
                .required("description", .text()),
                .required(
                    "capabilities", .array(.object([])),
                    "As they came; those of other protocols, and mere names, with all members that SDKs require."),
                .required("consumedEvents", .array(.text()), "As stated, or those of the capabilities."),
                .required("producedEvents", .array(.text()), "As stated, or those of the capabilities."),
            ])),
        NamedSchema(
            name: "EventTypeDraft",
            schema: .object([
                .required("eventName", .name), .required("topic", .name), .orNull("description", .text()),
                .orNull("payloadSchemaName", .name), .orNull("payloadSchema", .object([]), "In place of a name."),
                .orNull("enforced", .boolean(), "Events whose `data` do not fit are refused, at every node."),
            ])),
        NamedSchema(
            name: "EventTypeDefinition",
            schema: .object([
                .required("eventName", .text()), .required("topic", .text()), .required("description", .text()),
            ])),
        NamedSchema(
            name: "PayloadSchemaDraft",
            schema: .object([
                .required("schemaName", .name), .required("version", .text(length: 1...128)),
                .required("jsonSchema", .object([])), .orNull("description", .text()), .orNull("ownerAgentId", .name),
            ])),
        NamedSchema(
            name: "PayloadSchema",
            schema: .object([
                .required("schemaName", .text()), .required("version", .text()), .required("jsonSchema", .object([])),
                .required("createdAt", .time), .required("updatedAt", .time),
            ])),
    ]
}
