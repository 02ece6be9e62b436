import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Builds the traces of executions.
package enum Traces {
    package static func trace(
        _ id: Name, for reader: Caller, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws(NodeError)
        -> TraceTree
    {
        if tx.documents.exists(DocumentKind.execution.name(id)) {
            let execution = try executions.execution(id, for: reader, tx)
            try tx.prefetchDetails(of: tracedDescendants(of: id, executions).map { DocumentKind.execution.name($0) })
            return TraceTree(
                id.text, try events(of: execution, below: [], for: reader, &executions, tx), execution: id,
                context: execution.terms.trace)
        }
        let found = try tx.search(.trace(id.canonical), before: nil, most: TraceTree.maximumEvents) { view, _ in
            !view.kind.isPrivate
        }
        var events: [TracedEvent] = []
        for event in found.events.reversed() {
            try tx.meter.require(for: "showing this trace")
            let atMs = event.stamp.milliseconds
            guard let json = tx.events.readHistory(event, for: reader, tx.meter.parse) else { continue }
            if let event = TracedEvent(json, atMs: atMs) { events.append(event) }
        }
        guard !events.isEmpty else {
            throw .notFound("no event of trace \(id.shown) is stored at this node; it may no longer be retained")
        }
        return TraceTree(id.text, events)
    }

    /// The oldest of the executions that steps have started below one, as many as its trace can show.
    static func tracedDescendants(of root: Name, _ executions: borrowing Executions) -> [Name] {
        var (found, level) = ([Name](), [root])
        while !level.isEmpty, found.count < TraceTree.maximumEvents {
            let children = level.flatMap { (executions.index.children[$0] ?? [:]).keys }
            level = executions.index.all.newest(.max, among: children, before: nil) { _, _ in true }.reversed()
            found += level
        }
        return Array(found.prefix(TraceTree.maximumEvents))
    }

    /// Hands the spans of an execution that has just ended to the server. Each child exports its own.
    static func export(_ execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction) {
        guard tx.settings.exportsTraces, execution.terms.trace?.isSampled != false else { return }
        do throws(NodeError) {
            let events = try events(of: execution, below: [], for: nil, &executions, tx)
            let spans = TraceTree(execution.id.text, events, context: execution.terms.trace).resourceSpans
            tx.export(spans: Array(spans.map { $0.encoded() }.joined(separator: ",".utf8)))
        } catch {
            tx.log(.warning, "execution \(execution.id.shown): cannot export its trace: \(error.message)")
        }
    }

    /// An execution, its parts and their model calls. With a reader, also the children that it may read.
    private static func events(
        of execution: Execution, below parents: [String], for reader: Caller?, _ executions: inout Executions,
        _ tx: borrowing Transaction
    ) throws(NodeError) -> [TracedEvent] {
        let (terms, end) = (execution.terms, execution.end)
        var events = [
            TracedEvent(
                kind: "workflow", id: execution.id.text, type: execution.title.text, agent: terms.by.text,
                atMs: execution.createdMs, endMs: end?.atMs, parents: parents, payload: terms.input,
                output: end == nil ? .null : execution.output, error: execution.error)
        ]
        let parts = execution.begunParts.sorted().compactMap { name in
            let fromMs = execution.startMs(name) ?? execution.result(name)?.atMs ?? execution.failure(name)?.atMs
            return execution.part(name).flatMap { part in fromMs.map { (part: part, from: $0) } }
        }
        for (part, fromMs) in parts.sorted(by: { $0.from < $1.from }) where events.count < TraceTree.maximumEvents {
            try tx.meter.require(steps: 100, for: "showing this trace")
            let (failure, result) = (execution.failure(part.name), execution.result(part.name))
            let id = "\(execution.id):\(part.name)"
            let kind = if case .workflow = execution.work(part) { "workflow" } else { "agent" }
            events.append(
                TracedEvent(
                    kind: kind, id: id, type: part.name, agent: execution.agent(part.name)?.text ?? "",
                    atMs: fromMs,
                    endMs: result?.atMs ?? failure?.atMs, parents: [execution.id.text],
                    payload: (try? execution.input(part, tx.meter)) ?? .null, output: result?.value ?? .null,
                    error: result == nil ? failure?.reason ?? execution.task(part.name)?.decision?.reason : nil))
            for (number, usage) in execution.usage(part.name).enumerated() {
                events.append(
                    TracedEvent(
                        kind: "llm", id: "\(id)#\(number)", type: usage.model.text, agent: result?.agent.text ?? "",
                        atMs: fromMs, endMs: result?.atMs, parents: [id], usage: usage))
            }
            let operations =
                execution.task(part.name)?.line.operations.values.sorted { $0.position < $1.position } ?? []
            for operation in operations where operation.entry.kind != .marker && events.count < TraceTree.maximumEvents
            {
                try tx.meter.require(steps: 100, for: "showing this trace")
                events.append(
                    TracedEvent(operation, of: id, agent: execution.agent(part.name) ?? "", callerEndMs: end?.atMs))
            }
            let child = Executions.child(for: part, execution)
            if kind == "workflow", let reader, let inner = try executions.find(child, for: reader, tx) {
                events += try Self.events(of: inner, below: [id], for: reader, &executions, tx)
            }
        }
        return events
    }
}

extension TracedEvent {
    fileprivate init(_ operation: JournalLine.Operation, of task: String, agent: Name, callerEndMs: UInt64?) {
        var entry = operation.entry
        // Traces are exported to a collector, where the task's grants do not apply.
        if entry.mayHoldPrompt { (entry.input, entry.value) = (nil, nil) }
        self.init(
            kind: entry.kind.rawValue, id: "\(task)/\(entry.name)", type: entry.name.text, agent: agent.text,
            atMs: min(entry.startedMs ?? .max, operation.begunMs),
            endMs: entry.status == .open ? callerEndMs : operation.recordedMs, parents: [task],
            payload: entry.input ?? .optional(entry.preview), output: entry.value ?? .null, error: entry.error?.message)
    }
}

extension Execution {
    /// The span of a part, which is the parent for the spans of its agent or child.
    func trace(of part: Part) -> TraceContext {
        TraceContext(
            trace: terms.trace?.trace ?? TraceTree.digits(id.text, 32),
            span: TraceTree.digits("\(id):\(part.name)", 16),
            isSampled: terms.trace?.isSampled ?? true)
    }
}

struct TraceQuery: JSONRecord {
    enum Format: String, CaseIterable { case tree, otlp }

    var id: Name = ""
    var format = Format.tree

    static let fields: [JSONField<Self>] = [
        .required("trace_id", \.id, .anyName, "The id of an execution, or a trace id."),
        .field("format", \.format, .choice),
    ]
}

/// The JSON encoding of `TracesData` in OpenTelemetry Protocol 1.x.
struct TracesData: JSONView {
    let tree: TraceTree

    static let fields: [JSONField<Self>] = [.computed("resourceSpans", \.tree.resourceSpans, .list(of: .json))]
}
