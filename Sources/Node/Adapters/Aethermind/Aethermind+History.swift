import CRDT
import Engine
import JSON
import ServiceKit
import Work

extension Aethermind {
    static let logsClearedAt = Stored(DocumentKind(rawValue: "dashboard"), "cleared", .stamp)

    static let historyRoutes: [Route<Workflows>] = [
        Route(.get, "/api/logs", "List log lines, newest first", tag: tag, needs: [.use(.task)]) {
            (workflows: inout Workflows, request: LogRequest, tx) -> Response<LogPage> in
            var query = request.query
            query.agent = try query.agent.map { try workflows.name(of: $0, tx) }
            return try logs(query, request.window, tx)
        },
        Route(
            .get, "/api/agents/{id}/logs", "List an agent's log lines", tag: tag,
            needs: [.use(.task), .read(.agent)], statuses: [404: "There is no such agent."]
        ) { (workflows: inout Workflows, request: AgentLogs, tx) -> Response<LogPage> in
            var query = LogQuery()
            query.agent = try request.agent.name(to: .read, workflows, tx)
            return try logs(query, request.window, tx)
        },
        Route(.get, "/api/executions/{id}/logs", "List an execution's log lines", tag: tag, needs: [.use(.task)]) {
            (_, request: ExecutionLogs, tx) -> Response<LogPage> in
            var query = LogQuery()
            query.execution = request.execution.id
            return try logs(query, request.window, tx)
        },
        Route(
            .get, "/api/executions/{id}/trace", "Get an execution's trace", tag: tag, needs: [.use(.task)],
            statuses: [404: "There is no such execution."]
        ) { (workflows: inout Workflows, execution: ExecutionPath, tx) -> Response<TraceTree> in
            .ok(try Traces.trace(execution.id, for: tx.caller, &workflows.executions, tx))
        },
        Route(
            .get, "/api/executions/agent/{agent_id}", "List an agent's executions, newest first", tag: tag,
            needs: [.use(.task)]
        ) { (workflows: inout Workflows, request: AgentExecutions, tx) -> Response<[ExecutionView]> in
            var query = ExecutionQuery()
            (query.agent, query.page) = (try workflows.name(of: request.agent, tx), request.page)
            return try workflows.list(query, tx)
        },
        Route(
            .delete, "/api/logs", "Hide the existing log lines", about: "They remain under `/api/logs`.", tag: tag,
            needs: [.all(.write, .task, ">"), .all(.manage, .task, ">")], audit: .always("logs.cleared")
        ) { (_, _: NoInput, tx) -> Response<NoContent> in
            let now = tx.cluster.uniqueStamp()
            return .noContent(stamp: try tx.set(logsClearedAt, in: "logs", to: now))
        },
        Route(.get, "/api/costs", "List model calls and their costs", tag: tag, needs: [.use(.task)]) {
            (workflows: inout Workflows, request: CostRequest, tx) -> Response<[CallCost]> in
            var query = request.query
            query.agent = try query.agent.map { try workflows.name(of: $0, tx) }
            return try Costs.costs(query, &workflows.executions, tx)
        },
    ]

    private static func logs(
        _ query: LogQuery, _ window: OffsetWindow, _ tx: borrowing Transaction
    ) throws -> Response<LogPage> {
        let cleared = try logsClearedAt.value(of: "logs", tx)
        let found = try query.find(atMost: window.lookahead, tx).events.filter { $0.stamp.time > cleared?.time ?? 0 }
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        let lines = found.dropFirst(window.offset).prefix(window.limit).compactMap {
            tx.meter.isOver(slice) ? nil : LoggedLine($0, tx)
        }
        return .ok(
            LogPage(lines: lines, page: OffsetPage(lines.map { spelling.convert($0) }, window, total: found.count)))
    }
}

private struct ExecutionPath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.required("id", \.id, .anyName, "The execution's id.")]
}

private struct ExecutionLogs: JSONRecord {
    var execution = ExecutionPath(), window = OffsetWindow()

    static let fields: [JSONField<Self>] = [.inline(\.execution), .inline(\.window)]
}

private struct AgentLogs: JSONRecord {
    var agent = AgentPath(), window = OffsetWindow()

    static let fields: [JSONField<Self>] = [.inline(\.agent), .inline(\.window)]
}

private struct AgentExecutions: JSONRecord {
    var agent: Name = "", page = Page<HybridTimestamp>()

    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.agent, .anyName, "The agent's name or id."), .inline(\.page),
    ]
}

private struct LogRequest: JSONRecord {
    var query = LogQuery(), window = OffsetWindow()

    static let fields: [JSONField<Self>] = [
        .ifSet("level", \.query.level, .choice, "Only lines of this level."),
        .ifSet("agentId", \.query.agent, .anyName, "A name or an id."),
        .ifSet("executionId", \.query.execution, .anyName, "Only lines of this execution."),
        .startDate(\.query.fromMs), .endDate(\.query.toMs),
        .inline(\.window),
    ]
}

private struct LogPage: JSONView {
    let lines: [LoggedLine], page: OffsetPage

    static let fields: [JSONField<Self>] = [.computed("logs", \.lines, .record), .inline(computed: \.page)]
}

private struct CostRequest: JSONRecord {
    var query = CostQuery(limit: 1_000)

    static let fields: [JSONField<Self>] = [
        .ifSet("agentId", \.query.agent, .anyName, "A name or an id."),
        .ifSet("workflowName", \.query.workflow, .anyName, "Only calls of this workflow."),
        .ifSet("executionId", \.query.execution, .anyName, "Only calls of this execution."),
        .ifSet("model", \.query.model, .anyName, "Only calls of this model."),
        .startDate(\.query.fromMs), .endDate(\.query.toMs), .inline(\.query.page),
    ]
}

extension JSONField {
    fileprivate static func startDate(_ path: Path<UInt64?>) -> Self {
        .field("startDate", path, date(at: "T00:00:00Z"), "The first day or time.")
    }

    fileprivate static func endDate(_ path: Path<UInt64?>) -> Self {
        .field("endDate", path, date(at: "T23:59:59.999Z"), "The last day or time.")
    }

    /// Parses a timestamp, or a date to which `time` is appended. The dashboard sends an empty string for no value.
    private static func date(at time: String) -> JSONType<UInt64?> {
        JSONType<String>.text.converting(
            expecting: "a date such as 2026-01-31, or a time",
            read: { text -> UInt64?? in
                if text.isEmpty { return .some(nil) }
                return (ISOTime.milliseconds(text) ?? ISOTime.milliseconds(text + time)).map { .some($0) }
            }, write: { $0.map { ISOTime.text(milliseconds: $0) } ?? "" })
    }
}
