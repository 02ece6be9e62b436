import CRDT
import Engine
import JSON
import Kit
import Workflows

extension Aethermind {
    static let traceRoutes: [Route<Self>] = [
        Route(.get, "/api/traces", "List the newest executions as trees", tag: logTag, needs: [.read(.task)]) {
            (_, page: TracePage, tx) -> Response<[TraceTree]> in
            try tx.with(Workflows.self) { try $0.traces(limit: min(1_000, page.limit), $1) }
        }.with { $0.listSource = Workflows.self },
        // It needs no grant, because a trace may consist of events, which are checked one by one.
        Route(
            .get, "/api/traces/{trace_id...}", "Get a trace as a tree",
            about: """
                The trace of an execution has its steps and model calls. Any other has the SEMP events with this `trace_id`, \
                under their first parent, and the bus events with this `correlation_id`, under the event with that id. \
                `format=otlp` returns the same as OpenTelemetry's `TracesData`, which a collector accepts at `/v1/traces`.
                """, tag: logTag, needs: [],
            statuses: [200: "The trace, with at most 1,000 events.", 404: "None of its events is stored."]
        ) { (_, query: TraceQuery, tx) -> Response<Either<TraceTree, TracesData>> in
            let tree = try tx.with(Workflows.self) { try $0.trace(query.id, for: $1.caller, $1) }
            return .ok(query.format == .otlp ? .second(TracesData(tree: tree)) : .first(tree))
        },
    ]

    static let logRoutes: [Route<Self>] = [
        Route(.get, "/api/logs", "List the log lines of agents, newest first", tag: logTag, needs: [.read(.task)]) {
            .ok(LogPage($1, $2))
        },
        Route(
            .post, "/api/logs", "Log a line", about: "Keys, tokens, passwords and email addresses are removed.",
            tag: logTag, needs: [.write(.task, Workflows.unnamed)],
            statuses: [201: "The line is logged.", 404: "There is no such execution."]
        ) { (_, new: NewLine, tx) -> Response<Confirmation> in
            let agent = try tx.caller.agent(or: new.agent, "agentId")
            try tx.with(Workflows.self) { try $0.log(new.line, inExecution: new.execution, by: agent, &$1) }
            return .created(Confirmation(message: "Logged"))
        },
        Route(
            .get, "/api/logs/stream", "Stream log lines as Server-Sent Events", tag: logTag, needs: Workflows.watching
        ) {
            (_, _: NoInput, tx) -> Response<EventStream> in try tx.with(Workflows.self) { try $0.openLogs(&$1) }
        },
    ]
}

// MARK: - Traces

private struct TracePage: JSONRecord {
    var limit = 50

    static let fields: [JSONField<Self>] = [.limit(\.limit)]
}

private struct TraceQuery: JSONRecord {
    enum Format: String, CaseIterable { case tree, otlp }

    var id: Name = ""
    var format = Format.tree

    static let fields: [JSONField<Self>] = [
        .required("trace_id", \.id, .anyName, "The id of an execution, or a trace id."),
        .field("format", \.format, .choice),
    ]
}

/// The JSON encoding of `TracesData` in OpenTelemetry Protocol 1.x.
private struct TracesData: JSONView {
    let tree: TraceTree

    static let fields: [JSONField<Self>] = [.computed("resourceSpans", \.tree.resourceSpans, .list(of: .json))]
}

// MARK: - Logs

private struct NewLine: JSONRecord {
    var line = LogLine()
    var agent: Name?, execution: Name?

    static let fields: [JSONField<Self>] = [
        .inline(\.line), .field("agentId", \.agent, .optional(.name)),
        .field("executionId", \.execution, .optional(.name)),
    ]
}

private struct LogQuery: JSONRecord {
    var level: LogLine.Level?
    var agent: Name?, execution: Name?
    var offset = 0, limit = Paging.defaultLimit

    static let fields: [JSONField<Self>] = [
        .field("level", \.level, .optional(.choice), "Only lines of this level."),
        .field("agentId", \.agent, .optional(.anyName), "Only lines of this agent."),
        .field("executionId", \.execution, .optional(.anyName), "Only lines of this execution."),
        .field("offset", \.offset, .integer(0...LogPage.searchedLines), "The number of lines to skip."),
        .limit(\.limit),
    ]
}

private struct LogPage: JSONView {
    /// The most lines that are searched for a page.
    static let searchedLines = 10_000

    var lines: [LoggedLine] = []
    let total: Int

    static let fields: [JSONField<Self>] = [.computed("logs", \.lines, .record), .computed("total", \.total, .count)]

    init(_ query: LogQuery, _ tx: borrowing Transaction) {
        let topics = (tx.keys(of: .workflow) + [Workflows.unnamed]).map {
            JSONText.canonical(Workflows.logTopic + $0.text)
        }
        let (agent, execution) = (query.agent?.canonical, query.execution?.canonical)
        let (prefix, level) = (Array(Workflows.logTopic.utf8), query.level.map { Array($0.rawValue.utf8) })
        let candidates =
            execution.map { tx.events.index.candidates(trace: $0.span.bytes) }
            ?? topics.flatMap { tx.events.index.candidates(.bus, address: $0.span.bytes) }.sorted()
        let found = tx.events.page(candidates, before: nil, most: Self.searchedLines) { view, json in
            let address = json.extracting(view.address)
            return view.kind == .bus && address.byteCount > prefix.count
                && address.extracting(0..<prefix.count).isEqual(to: prefix)
                && agent.map { json.extracting(view.agent).isEqual(to: $0) } ?? true
                && level.map { json.extracting(view.typeText).isEqual(to: $0) } ?? true
                && execution.map { json.extracting(view.correlation).isEqual(to: $0) } ?? true
        }.positions
        total = found.count
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        for position in found.dropFirst(query.offset).prefix(query.limit) where !tx.meter.isOver(slice) {
            tx.meter.charge(steps: 20)
            if let event = tx.events.read(at: position, for: tx.caller, tx.meter.parse) {
                lines.append(LoggedLine(event))
            }
        }
    }
}
