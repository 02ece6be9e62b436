import JSON
import Kit
import Soorma

extension SoormaMemory {
    static let searchRoutes: [Endpoint<SoormaMemoryRequest>] = [
        route(
            .post, "semantic", "Store knowledge",
            "Replaces what the user has stored under the same `externalId`, or with the same content.",
            body: Operation.Content(schema: .named("SoormaKnowledgeWrite")),
            [.ok("It is stored.", .named("SoormaKnowledge")), tooLong, full]
        ) { _, _, tenancy in .search(.storeKnowledge, tenancy) },
        route(
            .post, "semantic/query", "Search knowledge",
            """
            The user's own, and what others of the tenant have made public; the best first. The body may be empty, or \
            hold a vector: then the angle between vectors counts, and with a query the mean of both.
            """,
            [
                .query("query", .text(), "Words to look for; needed without a vector."), limit(10),
                .query("include_public", .text(choices: ["true", "false"]), "`false`: only the user's own."),
            ], body: Operation.Content(schema: .named("SoormaVectorQuery"), isRequired: false),
            [.ok("What was found.", .array(.named("SoormaKnowledge")))]
        ) { _, query, tenancy in
            .search(
                .queryKnowledge(
                    query["query"] ?? "", limit: try query.count(default: 10),
                    includePublic: try query.flag("include_public", default: true)), tenancy)
        },
        route(
            .delete, "semantic/{id}", "Delete own knowledge", "", [id],
            [.noContent("It is gone."), .refusal(404, "The user has nothing of that id.")]
        ) { path, _, tenancy in .search(.deleteKnowledge(path["id"] ?? ""), tenancy) },
        route(
            .post, "episodic", "Log an interaction",
            "Of an agent and a user, the newest 10,000 interactions are kept, and at most 16 MiB.",
            body: Operation.Content(schema: .named("SoormaInteractionWrite")),
            [.ok("It is logged.", .named("SoormaInteraction")), tooLong, full]
        ) { _, _, tenancy in .search(.logInteraction, tenancy) },
        route(
            .get, "episodic/recent", "List what an agent and a user said last", "The newest first.",
            [agent, limit(10)],
            [.ok("The interactions.", .array(.named("SoormaInteraction")))]
        ) { _, query, tenancy in
            .search(.recentInteractions(agent: try query.agentID(), limit: try query.count(default: 10)), tenancy)
        },
        route(
            .get, "episodic/search", "Search what an agent and a user said", "The best first.",
            [agent, words, limit(10)],
            [.ok("What was found.", .array(.named("SoormaInteraction")))]
        ) { _, query, tenancy in
            .search(
                .searchInteractions(
                    agent: try query.agentID(), try query.wanted("q"), limit: try query.count(default: 10)), tenancy)
        },
        route(
            .post, "procedural", "Store how an agent does something",
            "SDKs only read these. Storing the same again changes nothing.",
            body: Operation.Content(schema: .named("SoormaProcedureWrite")),
            [.ok("It is stored.", .named("SoormaProcedure")), tooLong, full]
        ) { _, _, tenancy in .search(.storeProcedure, tenancy) },
        route(
            .get, "procedural/context", "Find how an agent does something",
            "The best first; if nothing fits, all that the agent has, the newest first, with score 0.",
            [agent, words, limit(3)], [.ok("What was found.", .array(.named("SoormaProcedure")))]
        ) { _, query, tenancy in
            .search(
                .procedures(agent: try query.agentID(), try query.wanted("q"), limit: try query.count(default: 3)),
                tenancy)
        },
        route(
            .delete, "procedural/{id}", "Delete a procedure", "", [id],
            [.noContent("It is gone."), .refusal(404, "There is none of that id for this user.")]
        ) { path, _, tenancy in .search(.deleteProcedure(path["id"] ?? ""), tenancy) },
    ]

    private static let id = Operation.Parameter.path("id", .wanted, "The id that storing it has answered with.")
    private static let agent = Operation.Parameter.query("agent_id", .name, "The agent's id.", isRequired: true)
    private static let words = Operation.Parameter.query("q", .wanted, "Words to look for.", isRequired: true)
    private static func limit(_ count: Int) -> Operation.Parameter {
        .query("limit", .integer(1...100), "At most so many; \(count) by default.")
    }

    private static let tooLong = Operation.Answer.refusal(413, "Content or metadata longer than 64 KiB.")
    private static let full = Operation.Answer.refusal(507, "No room for more; `message` says for more of what.")

    // MARK: - Schemas

    private static let content = Schema.text(length: 1...65_536, about: "At most 64 KiB of UTF-8.")
    private static let vector = Schema.array(.number(), length: 1...4_096)
    private static let score = Schema.optional(
        .number(0...1, about: "How well it fits, only to be compared within one answer; null where nobody searched."))

    static let searchSchemas: [NamedSchema] = [
        NamedSchema(
            name: "SoormaVectorQuery",
            schema: .object([.orNull("embedding", vector, "1 to 4,096 numbers, not all of them zero.")])),
        NamedSchema(
            name: "SoormaKnowledgeWrite",
            schema: .object([
                .required("content", content), .orNull("externalId", .name), .orNull("isPublic", .boolean()),
                .orNull("metadata", .map(.any)), .orNull("tags", .array(.name, length: 0...100)),
                .orNull("source", .name), .orNull("embedding", vector),
            ])),
        NamedSchema(
            name: "SoormaKnowledge",
            schema: .object([
                .required("id", .uuid), .required("tenantId", .text()), .required("userId", .text()),
                .required("content", .text()), .required("externalId", .optional(.text())),
                .required("isPublic", .boolean()), .required("metadata", .map(.any)),
                .required("tags", .optional(.array(.text()))), .required("source", .optional(.text())),
                .required("createdAt", .time), .required("updatedAt", .time), .required("score", score),
            ])),
        NamedSchema(
            name: "SoormaInteractionWrite",
            schema: .object([
                .required("agentId", .name),
                .required("role", .text(choices: ["user", "assistant", "system", "tool"])),
                .required("content", content), .orNull("metadata", .map(.any)), .orNull("embedding", vector),
            ])),
        NamedSchema(
            name: "SoormaInteraction",
            schema: .object([
                .required("id", .uuid), .required("tenantId", .text()), .required("userId", .text()),
                .required("agentId", .text()), .required("role", .text()), .required("content", .text()),
                .required("metadata", .map(.any)), .required("createdAt", .time), .required("score", score),
            ])),
        NamedSchema(
            name: "SoormaProcedureWrite",
            schema: .object([
                .required("agentId", .name), .orNull("userId", .name, "For this user only; else for all."),
                .orNull("triggerCondition", .text(length: 1...8_192), "When it is to be used."),
                .required("procedureType", .text(choices: ["system_prompt", "few_shot_example"])),
                .required("content", content), .orNull("embedding", vector),
            ])),
        NamedSchema(
            name: "SoormaProcedure",
            schema: .object([
                .required("id", .uuid), .required("tenantId", .text()), .required("userId", .text()),
                .required("agentId", .text()), .required("triggerCondition", .optional(.text())),
                .required("procedureType", .text()), .required("content", .text()), .required("createdAt", .time),
                .required("score", score),
            ])),
    ]
}

extension Query {
    /// How many results of a search are wanted.
    fileprivate func count(default count: Int) throws(BadQuery) -> Int {
        guard let text = self["limit"] else { return count }
        guard let limit = Int(text), (1...100).contains(limit) else {
            throw refusal("limit", "a whole number from 1 to 100", text)
        }
        return limit
    }

    fileprivate func agentID() throws(BadQuery) -> String {
        let agent = try wanted("agent_id")
        guard agent.utf8.count <= 1_024 else { throw refusal("agent_id", "at most 1024 bytes", agent) }
        return agent
    }

    /// A parameter that has to be there.
    fileprivate func wanted(_ name: String) throws(BadQuery) -> String {
        guard let text = self[name], !text.isEmpty else { throw refusal(name, "a text that is not empty", "") }
        return text
    }
}
