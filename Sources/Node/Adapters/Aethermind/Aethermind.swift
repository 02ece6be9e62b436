import Engine
import Gossip
import JSON
import Kit
import Spending
import Workflows

/// The API of Aethermind, an agent platform with a dashboard (docs/guides/aethermind.md).
///
/// Its routes are native ones under a prefix, whose responses get Aethermind's field names. A route is declared again
/// here only if its request or its structure differs.
package struct Aethermind: Service {
    package static let prefix = "/compat/aethermind"

    package static let routes =
        ownRoutes + (agentRoutes + workflowRoutes + historyRoutes).map(respelled)
        + native(Workflows.routes).map(respelled) + native(Spending.routes).map(respelled)

    static let tag = Tag("Aethermind", label: "aethermind")

    /// Aethermind identifies an agent by a UUID, which is derived from the name here.
    static let spelling = FieldMapping(
        "Aethermind",
        names: [
            "duration_ms": ["duration"], "created_at": ["timestamp"], "Trace.created_at": ["createdAt"],
            "workflow": ["workflowName"], "Step.workflow": ["workflow"], "Execution.id": ["executionId"],
            "Step.agent_id": ["agent"], "ExecutionStep.agent_id": ["agent"], "TraceNode.agent_id": ["agent"],
            "ModelCall.agent_id": ["agentId", "agentName"], "CostEstimate.agent_id": ["agentName"],
        ], values: ["agentId": { $0.string.map { .name(Workflows.id(of: Name($0))) } ?? $0 }])

    /// The clients that watch executions and logs, and the positions of the events that they have not received yet.
    var watchers: [SessionID: Watch] = [:]
    var unsent: [Int] = []

    package init() {}

    private static func respelled<Native>(_ route: Route<Native>) -> Route<Self> {
        Route(route, under: prefix, tag: tag, spelling: spelling)
    }

    /// The native routes that take the same requests as Aethermind's.
    private static func native<Native>(_ routes: [Route<Native>]) -> [Route<Native>] {
        let wanted: Set = [
            "GET /api/workflows/{name}", "POST /api/workflows/{name}/execute", "GET /api/executions",
            "GET /api/executions/{id}", "GET /api/traces", "GET /api/traces/{trace_id...}", "GET /api/costs/summary",
        ]
        return routes.filter { wanted.contains("\($0.operation.method.rawValue) \($0.operation.path)") }
    }

    private static let ownRoutes: [Route<Self>] = [
        Route(.get, prefix + "/api/health", "Check that the node takes writes", tag: tag, needs: []) {
            (_, _: NoInput, tx) -> Response<Health> in
            try tx.cluster.checkWritable()
            return .ok(Health(nowMs: tx.nowMs))
        },
        Route(.get, prefix + "/api/logs/stream", "Stream log lines as Server-Sent Events", tag: tag, needs: watching) {
            (service: inout Self, _: NoInput, tx) -> Response<EventStream> in
            if let request = tx.call.request {
                let agent = tx.caller.agent
                service.watchers[try tx.clients.openStream(request, agent: agent)] = .logs
            }
            return .sent
        },
    ]

}

/// The dashboard follows no `Link`, so its lists have as many items as possible by default.
struct CompletePage: JSONRecord {
    var page = Page<Name>(limit: Paging.maximumLimit)

    static let fields: [JSONField<Self>] = [.inline(\.page)]
}

private struct Health: JSONView {
    let nowMs: UInt64

    static let fields: [JSONField<Self>] = [
        .computed("status", { _ in "ok" }, .text), .computed("timestamp", \.nowMs, .time),
    ]
}
