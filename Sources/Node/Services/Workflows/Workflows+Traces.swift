import CRDT
import Engine
import Gossip
import JSON
import Kit
import Spending

/// What belongs together, as a tree: the parts of an execution; or SEMP events with one `trace_id`, and bus events with that text as their
/// `correlation_id`.
extension Workflows {
    /// The traces of the newest executions that the caller may read.
    package mutating func traces(limit: Int, _ tx: borrowing Transaction) throws(NodeError) -> Response<[TraceTree]> {
        let found = index.all.newest(limit, before: nil) { tx.may(.read, .task, $0.workflow) }
        return try page(found, tx) { service, id in try? service.trace(id, for: tx.caller, tx) }
    }

    package mutating func trace(_ id: Name, for reader: Caller, _ tx: borrowing Transaction) throws(NodeError)
        -> TraceTree
    {
        if tx.documents.exists(DocumentKind.execution.name(id)) {
            let parts = try events(of: try execution(id, for: reader, tx), below: nil, for: reader, tx)
            return TraceTree(id.text, parts, execution: id)
        }
        let text = id.canonical
        let found = tx.events.page(
            tx.events.index.candidates(trace: text.span.bytes), before: nil, most: TraceTree.maximumEvents
        ) { view, json in
            switch view.kind {
            case .semp: json.extracting(view.trace).isEqual(to: text)
            case .bus: json.extracting(view.correlation).isEqual(to: text)
            case .message, .chat: false
            }
        }
        var events: [TracedEvent] = []
        for position in found.positions.reversed() {
            try tx.meter.require(for: "showing this trace")
            let atMs = tx.events.stamp(at: position).milliseconds
            if let event = tx.events.read(at: position, for: reader, tx.meter.parse).flatMap({
                TracedEvent($0, atMs: atMs)
            }) {
                events.append(event)
            }
        }
        guard !events.isEmpty else {
            throw .notFound("no event of trace \(id.shown) is stored here; it may be older than what is kept")
        }
        return TraceTree(id.text, events)
    }

    /// An execution, its parts, and what models were asked for them; also those of executions within it.
    private mutating func events(
        of execution: Execution, below parent: String?, for reader: Caller, _ tx: borrowing Transaction
    ) throws(NodeError) -> [TracedEvent] {
        var events = [
            TracedEvent(
                "workflow", execution.id.text, execution.terms.workflow.text, agent: execution.terms.by,
                from: execution.createdMs,
                to: execution.end?.atMs, below: parent, input: execution.terms.input,
                output: execution.end == nil ? .null : execution.output,
                error: execution.end?.error)
        ]
        let parts = Set(execution.claims.keys).union(execution.results.keys).sorted().compactMap { name in
            execution.part(name).map { (part: $0, from: execution.startMs(name)) }
        }
        for (part, fromMs) in parts.sorted(by: { $0.from < $1.from }) where events.count < TraceTree.maximumEvents {
            try tx.meter.require(steps: 100, for: "showing this trace")
            let (claim, result) = (execution.claim(part.name), execution.result(part.name))
            let id = "\(execution.id):\(part.name)"
            var kind = "agent"
            if case .workflow = execution.work(part) { kind = "workflow" }
            let error = result == nil ? claim?.reason : nil
            events.append(
                TracedEvent(
                    kind, id, part.name, agent: result?.agent ?? claim?.agent ?? "", from: fromMs,
                    to: result?.atMs ?? (claim?.state == .failed ? claim?.atMs : nil),
                    below: execution.id.text,
                    input: (try? execution.input(part, tx.meter)) ?? .null, output: result?.value ?? .null,
                    error: error))
            for (number, usage) in Usage.all(in: execution.usage(part.name)).enumerated() {
                events.append(
                    TracedEvent(
                        "llm", "\(id)#\(number)", usage.model.text, agent: result?.agent ?? "", from: fromMs,
                        to: result?.atMs, below: id, usage: usage))
            }
            let child = Self.child(for: part, execution)
            if kind == "workflow", let inner = try? self.execution(child, for: reader, tx) {
                events += try self.events(of: inner, below: id, for: reader, tx)
            }
        }
        return events
    }
}
