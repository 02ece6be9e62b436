import Engine
import JSON
import Kit
import Spending

/// The routes that dashboards read, with the shapes of Aethermind's (docs/guides/workflows.md).
extension Workflows {
    private static let agentTag = Tag(name: "Agents to run", label: "workflows")
    private static let logTag = Tag(name: "Traces, logs and costs", label: "traces", asksWho: false)
    private static let modelTag = Tag(name: "Models", label: "models", asksWho: false)
    private static let agentID = Operation.Parameter.path("id", .wanted, "Its name or id.")
    private static let unknownAgent = Operation.Answer.refusal(404, "There is no such agent.")
    private static let agent = Schema.named("RunnableAgent")

    private static func endpoint(
        _ method: Method, _ path: String, _ tag: Tag, _ summary: String, about: String = "",
        parameters: [Operation.Parameter] = [], body: Operation.Content? = nil, _ answers: [Operation.Answer],
        make: @escaping @Sendable (_ path: [String: String], _ query: Query) throws -> DashboardRequest
    ) -> Endpoint<WorkflowRequest> {
        Endpoint(
            method: method, path: path, tag: tag, summary: summary, about: about, parameters: parameters, body: body,
            answers: answers,
            make: { path, query, _ in .dashboard(try make(path, query)) })
    }

    /// Paths of OpenAI's API, which the nearest gateway answers.
    private static let gatewayRoutes = [
        (Method.get, "models"), (.post, "chat/completions"), (.post, "embeddings"), (.post, "responses"),
        (.post, "completions"),
    ].map { method, path in
        endpoint(
            method, "/v1/\(path)", modelTag, "Sent to a gateway to models",
            body: method == .get ? nil : Operation.Content(schema: .any),
            [
                Operation.Answer(status: 307, about: "Ask there.", schema: .object([.required("location", .text())])),
                .refusal(503, "No gateway is connected: `hypha llm`."),
            ], make: { _, _ in .gateway("/v1/\(path)") })
    }

    static let dashboardRoutes: [Endpoint<WorkflowRequest>] =
        gatewayRoutes + [
            endpoint(
                .get, "/api/agents", agentTag, "Agents that can be run",
                about: "Those that were introduced, those that take work, and those that are a model and a prompt.",
                [.ok("The agents.", .array(agent))], make: { _, _ in .agents }),
            endpoint(
                .post, "/api/agents", agentTag, "Make an agent of a model and a prompt",
                about: "A program that takes work under its name carries it out.",
                body: Operation.Content(
                    schema: .object(
                        [
                            .required("name", .name), .orNull("model", .name, "`gpt-4o-mini` unless told."),
                            .orNull("systemPrompt", .text(length: 1...65_536)), .orNull("temperature", .number(0...2)),
                            .orNull("timeout", .integer(1...86_400_000), "In milliseconds."),
                            .orNull("maxRetries", .integer(0...100)),
                            .orNull("maxTokens", .integer(1...1 << 31)),
                        ], isOpen: true)),
                [
                    .created("The agent.", agent), .ok("It was there, and is changed.", agent),
                    .refusal(507, "There are too many."),
                ],
                make: { _, _ in .createAgent }),
            endpoint(
                .get, "/api/agents/{id}", agentTag, "One agent that can be run", parameters: [agentID],
                [.ok("The agent.", agent), unknownAgent],
                make: { path, _ in .agent(path["id"] ?? "") }),
            endpoint(
                .delete, "/api/agents/{id}", agentTag, "Delete an agent made of a prompt", parameters: [agentID],
                [.noContent("It is gone."), unknownAgent, .refusal(409, "It is a program.")],
                make: { path, _ in .removeAgent(path["id"] ?? "") }),
            endpoint(
                .post, "/api/workflows/{name}/estimate", agentTag, "What an execution would cost",
                about:
                    "As its steps did before on average, else 1,000 and 500 tokens each. Prices stand in the context `prices`.",
                parameters: [.path("name", .wanted, "The workflow's name.")],
                body: Operation.Content(schema: .object([.maybe("input", .any)], isOpen: true), isRequired: false),
                [.ok("In dollars.", .named("CostEstimate")), .refusal(404, "There is none of that name.")],
                make: { path, _ in .estimate(path["name"] ?? "") }),
            endpoint(
                .get, "/api/traces", logTag, "The newest executions as trees", parameters: [.limit(default: 50)],
                [.ok("The newest first.", .array(.named("Trace")))],
                make: { _, query in .traces(limit: min(1_000, try query.page(default: 50).limit)) }),
            endpoint(
                .get, "/api/traces/{trace_id...}", logTag, "A trace as a tree",
                about: """
                    Of an execution: its steps, and what models were asked. Else SEMP events with this `trace_id`, under their first \
                    parent, and bus events with this `correlation_id`, under the event of that id. `format=otlp` gives the same as \
                    OpenTelemetry's `TracesData`, which a collector takes at `/v1/traces`.
                    """,
                parameters: [
                    .path("trace_id", .wanted, "The id of an execution, or a trace id."),
                    .query("format", .text(choices: TraceFormat.allCases.map(\.rawValue)), "`tree` unless told."),
                ],
                [
                    .ok(
                        "The trace, of at most 1,000 events.",
                        .anyOf([.named("Trace"), .object([.required("resourceSpans", .array(.any))])])),
                    .refusal(404, "No event of it is kept."),
                ],
                make: { path, query in
                    guard let format = TraceFormat(rawValue: query["format"] ?? "tree") else {
                        throw query.refusal("format", "tree or otlp", query["format"] ?? "")
                    }
                    return .trace(path["trace_id"] ?? "", format)
                }),
            endpoint(
                .get, "/api/logs", logTag, "What agents have logged, the newest first",
                parameters: [
                    .query("level", .text(choices: LogLevel.allCases.map(\.rawValue)), "Only lines of this level."),
                    .query("agentId", .text(), "Only this agent's."),
                    .query("executionId", .text(), "Only those of this execution."),
                    .query("offset", .integer(0...10_000), "Skip so many."), .limit(default: 100),
                ],
                [
                    .ok(
                        "The lines, and how many there are.",
                        .object([.required("logs", .array(.named("LogLine"))), .required("total", .count)]))
                ],
                make: { _, query in
                    var page = LogPage(level: query["level"], agent: query["agentId"], execution: query["executionId"])
                    if let level = page.level, LogLevel(rawValue: level) == nil {
                        throw query.refusal(
                            "level", "one of \(LogLevel.allCases.map(\.rawValue).joined(separator: ", "))", level)
                    }
                    page.limit = try query.page().limit
                    if let text = query["offset"] {
                        guard let offset = Int(text), (0...10_000).contains(offset) else {
                            throw query.refusal("offset", "a whole number from 0 to 10000", text)
                        }
                        page.offset = offset
                    }
                    return .logs(page)
                }),
            endpoint(
                .post, "/api/logs", logTag, "Log a line",
                about: "Keys, tokens, passwords and mail addresses are taken out.",
                body: Operation.Content(
                    schema: .object(
                        [
                            .required("message", .text(length: 1...65_536)),
                            .orNull("level", .text(choices: LogLevel.allCases.map(\.rawValue))),
                            .orNull("agentId", .name), .orNull("executionId", .name), .maybe("metadata", .any),
                        ], isOpen: false)),
                [
                    .created("It is logged.", .object([.required("message", .text())])),
                    .refusal(404, "There is no such execution."),
                ],
                make: { _, _ in .log }),
            endpoint(
                .get, "/api/logs/stream", logTag, "Log lines as they come, as Server-Sent Events",
                [
                    Operation.Answer(
                        status: 200, about: "An endless stream.", schema: .text(), type: "text/event-stream")
                ],
                make: { _, _ in .logStream }),
            endpoint(
                .get, "/api/costs", logTag, "What models were asked, and what that cost",
                about:
                    "Of the newest 1,000 executions. `hasPrice` is false where the context `prices` does not name the model.",
                parameters: [
                    .query("agentId", .text(), "Only this agent's."),
                    .query("workflowName", .text(), "Only those of this workflow."),
                    .query("startDate", .text(), "Only executions begun since then, a date or a time."),
                    .query("endDate", .text(), "Only executions begun before."), .limit(default: 1_000),
                ],
                [.ok("Each question by itself.", .array(.object([])))],
                make: { _, query in
                    func time(_ name: String, _ rest: String) throws(BadQuery) -> UInt64? {
                        guard let text = query[name], !text.isEmpty else { return nil }
                        guard let ms = ISOTime.milliseconds(text) ?? ISOTime.milliseconds(text + rest) else {
                            throw query.refusal(name, "a date such as 2026-01-31, or a time", text)
                        }
                        return ms
                    }
                    return .costs(
                        CostPage(
                            agent: query["agentId"], workflow: query["workflowName"],
                            fromMs: try time("startDate", "T00:00:00Z"),
                            toMs: try time("endDate", "T23:59:59Z"), limit: try query.page(default: 1_000).limit))
                }),
            endpoint(
                .post, "/api/costs", logTag, "Count what a model was asked",
                about: "For gateways: it needs `write cluster gateway`. A request with an `id` can be repeated.",
                body: Operation.Content(
                    schema: .object(
                        [
                            .orNull("id", .uuid), .orNull("agentId", .name), .orNull("taskId", .name),
                            .orNull("model", .name),
                            .orNull("promptTokens", .integer(Usage.reportable)),
                            .orNull("completionTokens", .integer(Usage.reportable)),
                            .orNull("reservation", .text(), "What `POST /api/budgets/{agent}/reserve` gave."),
                        ], isOpen: false)),
                [
                    .created("It is counted.", .object([.required("message", .text())])),
                    .ok("It was counted before.", .object([.required("message", .text())])),
                ], make: { _, _ in .count }),
        ]

    static let dashboardSchemas: [NamedSchema] = [
        NamedSchema(
            name: "RunnableAgent",
            schema: .object([
                .required("id", .uuid), .required("name", .text()), .required("model", .text()),
                .required("status", .text(choices: ["idle", "running"])), .required("config", .object([])),
            ])),
        NamedSchema(
            name: "Trace",
            schema: .object([
                .required("id", .text()), .orNull("executionId", .text(), "The execution it belongs to, if any."),
                .required("createdAt", .time), .required("rootNode", .named("TraceNode")),
            ])),
        NamedSchema(
            name: "TraceNode",
            schema: .object([
                .required("id", .text(), "The event's."), .required("name", .text(), "The event's type, or the step."),
                .required(
                    "type", .text(),
                    "`workflow`, `agent` or `llm`; else `event`, or `trace` where several events have no parent."),
                .maybe("agent", .text()), .maybe("address", .text(), "The event's scope or topic."),
                .required("startedAt", .time),
                .required(
                    "completedAt", .optional(.time),
                    "When it was over; of events, when the last one below was accepted."),
                .required("duration", .optional(.count), "Milliseconds between these."),
                .required("input", .any, "The event's payload or data."),
                .required("output", .any), .maybe("error", .text()), .maybe("tokenUsage", .object([])),
                .required("children", .array(.named("TraceNode"))),
            ])),
        NamedSchema(
            name: "LogLine",
            schema: .object([
                .required("id", .text()), .required("timestamp", .time), .required("level", .text()),
                .required("message", .text()),
                .required("agentId", .text()), .required("executionId", .optional(.text())),
                .required("metadata", .any),
            ])),
        NamedSchema(
            name: "CostEstimate",
            schema: .object([
                .required("workflowName", .text()), .required("estimatedCost", .number()),
                .required("currency", .text()),
                .required("breakdown", .array(.object([]))), .required("tokenCount", .object([])),
                .required("confidence", .text(choices: ["high", "medium", "low"])),
                .required("basedOn", .text(choices: ["historical", "heuristic"])), .required("timestamp", .time),
            ])),
    ]
}
