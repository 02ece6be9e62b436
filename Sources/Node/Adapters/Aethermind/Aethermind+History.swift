import CRDT
import Engine
import JSON
import Kit
import Tasks
import Workflows

extension Aethermind {
    private static let logsClearedAt = Stored(DocumentKind(rawValue: "dashboard"), "cleared", .stamp)

    static let historyRoutes: [Route<Workflows>] = [
        Route(.get, "/api/logs", "List log lines, newest first", tag: tag, needs: [.read(.task)]) {
            (workflows: inout Workflows, request: LogRequest, tx) -> Response<LogPage> in
            var query = request.query
            query.agent = try query.agent.map { try workflows.name(of: $0, tx) }
            let cleared = try logsClearedAt.value(of: "logs", tx)
            let found = try query.find(atMost: request.window.lookahead, tx).events.filter {
                $0.stamp.time > cleared?.time ?? 0
            }
            let slice = tx.meter.slice(steps: Meter.stepsPerPage)
            let lines = found.dropFirst(request.window.offset).prefix(request.window.limit).compactMap {
                tx.meter.isOver(slice) ? nil : LoggedLine($0, tx)
            }
            return .ok(
                LogPage(
                    lines: lines,
                    page: OffsetPage(lines.map { spelling.convert($0) }, request.window, total: found.count)))
        },
        Route(
            .delete, "/api/logs", "Hide the existing log lines", about: "They remain under `/api/logs`.", tag: tag,
            needs: [.all(.write, .task, ">")]
        ) { (_, _: NoInput, tx) -> Response<NoContent> in
            let now = tx.cluster.uniqueStamp()
            return .noContent(stamp: try tx.set(logsClearedAt, in: "logs", to: now))
        },
        Route(.get, "/api/costs", "List model calls and their costs", tag: tag, needs: [.read(.task)]) {
            (workflows: inout Workflows, request: CostRequest, tx) -> Response<[CallCost]> in
            var query = request.query
            query.agent = try query.agent.map { try workflows.name(of: $0, tx) }
            return try workflows.costs(query, tx)
        },
    ]
}

private struct LogRequest: JSONRecord {
    var query = LogQuery(), window = OffsetWindow()

    static let fields: [JSONField<Self>] = [
        .ifSet("level", \.query.level, .choice, "Only lines of this level."),
        .ifSet("agentId", \.query.agent, .anyName, "A name or an id."),
        .ifSet("executionId", \.query.execution, .anyName, "Only lines of this execution."),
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
        .field("startDate", \.query.fromMs, date(at: "T00:00:00Z"), "The first day or time."),
        .field("endDate", \.query.toMs, date(at: "T23:59:59Z"), "The last day or time."),
        .inline(\.query.page),
    ]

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
