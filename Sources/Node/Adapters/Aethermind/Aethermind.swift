import Engine
import Gossip
import JSON
import ServiceKit
import Spending
import Work

/// The API of Aethermind, an agent platform with a dashboard (docs/compatibility/aethermind.md).
///
/// Most routes are native routes mounted under a prefix, with response fields renamed to Aethermind's. A route has its
/// own declaration here only if its request or response structure differs.
package struct Aethermind: Service, ~Copyable {
    package static let prefix = "/compat/aethermind"

    package static let routes =
        ownRoutes + (agentRoutes + workflowRoutes + historyRoutes).map(respelled)
        + native(Workflows.routes).map(respelled) + native(Spending.routes).map(respelled)

    static let tag = {
        var dialect = Dialect()
        dialect.errorBody = { error in
            let details: JSONValue? = error.field.map { [["path": .string($0), "message": .string(error.problem)]] }
            return error.json.overwritten(
                by: .members([
                    "error": .string(error.status == 400 ? "Validation failed" : error.message), "details": details,
                ]))
        }
        return Tag("Aethermind", label: "aethermind", dialect: dialect)
    }()

    /// Aethermind identifies an agent by a UUID, which is derived from the name here.
    static let spelling = FieldMapping(
        "Aethermind",
        names: [
            "duration_ms": ["duration"], "created_at": ["timestamp"], "Trace.created_at": ["createdAt"],
            "workflow": ["workflowName"], "Step.workflow": ["workflow"], "Execution.id": ["executionId"],
            "Step.agent_id": ["agent"], "ExecutionStep.agent_id": ["agent"], "TraceNode.agent_id": ["agent"],
            "ModelCall.agent_id": ["agentId", "agentName"], "CostEstimate.agent_id": ["agentName"],
        ], values: ["agentId": agentID], objects: ["Execution": completed(execution:), "ModelCall": completed(cost:)],
        choices: ["Execution.status": ["running", "completed", "failed", "timeout"]])

    @Sendable private static func agentID(_ name: JSONValue) -> JSONValue {
        name.string.map { .name(Executions.id(of: Name($0))) } ?? name
    }

    /// Aethermind has fewer statuses, and each of its `stepResults` is the result of running one agent.
    @Sendable private static func completed(execution: JSONValue) -> JSONValue {
        func status(of value: JSONValue) -> JSONValue {
            value["status"] == "completed"
                ? "completed" : ["failed", "cancelled"].contains(value["status"]) ? "failed" : "running"
        }
        let results = execution["steps"]?.elements?.compactMap { step -> (key: String, value: JSONValue)? in
            let (id, error) = (step["id"]?.plain ?? "", step["error"]?.string)
            let output = execution["stepResults"]?[id]
            guard output != nil || step["status"] == "failed" else { return nil }
            let times = ["startedAt", "completedAt"].compactMap { step[$0]?.string.flatMap(ISOTime.milliseconds) }
            let result = JSONValue.members([
                "executionId": execution["executionId"], "agentId": step["agent"].map(agentID),
                "status": status(of: step),
                "output": output ?? .null, "error": error.map { ["message": .string($0)] },
                "startedAt": step["startedAt"],
                "completedAt": step["completedAt"],
                "duration": .number(times.count == 2 ? max(0, Int(times[1]) - Int(times[0])) : 0),
            ])
            return (id, result)
        }
        // Only the result of a single agent has the status `timeout`.
        let (deadline, end) = (execution["deadlineAt"]?.string, execution["completedAt"]?.string)
        let isTimeout =
            execution["status"] == "failed" && execution["workflowName"] == .name(Definitions.unnamed)
            && deadline.map { $0 <= end ?? "" } == true
        return execution.overwritten(
            by: .members([
                "status": isTimeout ? "timeout" : status(of: execution), "stepResults": results.map(JSONValue.object),
            ]))
    }

    /// The dashboard reads the token counts at the top level, and Aethermind's other clients under `tokens`.
    @Sendable private static func completed(cost: JSONValue) -> JSONValue {
        let tokens = JSONValue.object(
            ["promptTokens", "completionTokens", "totalTokens"].map { ($0, cost[$0] ?? .null) })
        return cost.overwritten(by: ["tokens": tokens, "currency": "USD"])
    }

    /// The clients that watch executions and logs.
    var watchers: [SessionID: Watch] = [:]
    var unsent: [Int] = []
    /// When to continue, if the first unsent event needs the details of an execution from the disk.
    var retryAt: Instant?
    /// The start of an attempt is no event, so it is read from the executions that have changed while a client watches.
    var changed: Set<Name> = []
    /// For each running execution, the steps whose start has been sent.
    var started: [Name: Set<String>] = [:]

    package static let exports: [ExportRule] = [
        .omitted(logsClearedAt.kind, "it marks a position in the cluster's logs")
    ]

    package init() {}

    private static func respelled<Native: ~Copyable>(_ route: Route<Native>) -> Route<Self> {
        // A named schema is built each time that it is read, which the conversion would do for every item of a list.
        let route = route.with { operation in
            for (at, status) in operation.statuses.enumerated() {
                guard case .array(.named(let name, let build), let length)? = status.schema else { continue }
                let item = build()
                operation.statuses[at].schema = .array(.named(name) { item }, length: length)
            }
        }
        return Route<Self>(route, under: prefix, tag: tag, spelling: spelling).pagedByOffset
    }

    /// The native routes whose requests are the same as Aethermind's.
    private static func native<Native: ~Copyable>(_ routes: [Route<Native>]) -> [Route<Native>] {
        let wanted: Set = [
            "GET /api/workflows/{name}", "POST /api/workflows/{name}/execute", "GET /api/executions",
            "GET /api/executions/{id}", "GET /api/traces", "GET /api/traces/{trace_id...}", "GET /api/costs/summary",
        ]
        return routes.filter { wanted.contains("\($0.operation.method.rawValue) \($0.operation.path)") }
    }

    private static let ownRoutes: [Route<Self>] = [
        Route(.get, prefix + "/api/health", "Check that the node accepts writes", tag: tag, needs: []) {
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

/// The dashboard does not follow `Link` headers, so its lists default to the maximum page size.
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
