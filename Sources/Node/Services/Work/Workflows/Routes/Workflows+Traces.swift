import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// A trace is a tree of the parts of an execution, or of the events with one `trace_id` and the bus events with
/// that `correlation_id`.
extension Workflows {
    static let traceRoutes: [Route<Self>] = [
        Route(.get, "/api/traces", "List the newest executions as trees", tag: traceTag, needs: [.use(.task)]) {
            (service: inout Self, page: Page<HybridTimestamp>, tx) -> Response<[TraceTree]> in
            try service.executions.response(for: page, tx) {
                $1.parent?.call == nil && $1.isReadable(by: tx.caller)
            } related: {
                Traces.tracedDescendants(of: $1, $0)
            } element: { executions, id in
                do throws(NodeError) { return try Traces.trace(id, for: tx.caller, &executions, tx) } catch {
                    guard error == .blobIsSlow else { return nil }
                    throw error
                }
            }
        },
        // It needs no grant, because a trace may consist of events, which are checked one by one.
        Route(
            .get, "/api/traces/{trace_id...}", "Get a trace as a tree",
            about: """
                The trace of an execution has its steps and model calls. Any other has the events with this `trace_id` or \
                `correlation_id`, each under its first parent, its `parent_event_id`, or the event with its `correlation_id`. \
                `format=otlp` returns the same as OpenTelemetry's `TracesData`, which a collector accepts at `/v1/traces`.
                """, tag: traceTag, needs: [],
            statuses: [200: "The trace, with at most 1,000 events.", 404: "None of its events is stored."]
        ) { (service: inout Self, query: TraceQuery, tx) -> Response<Either<TraceTree, TracesData>> in
            let tree = try Traces.trace(query.id, for: tx.caller, &service.executions, tx)
            return .ok(query.format == .otlp ? .second(TracesData(tree: tree)) : .first(tree))
        },
    ]
}
