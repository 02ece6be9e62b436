import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit
import Spending

/// The model calls of executions, and their costs.
extension Workflows {
    static let costRoutes: [Route<Self>] = [
        Route(
            .get, "/api/costs", "List model calls and their costs",
            about: "The newest come first. The calls of an execution stay together, at the time of its start.",
            tag: Spending.tag, needs: [.use(.task)]
        ) { (service: inout Self, query: CostQuery, tx) in try Costs.costs(query, &service.executions, tx) },
        Route(
            .post, "/api/workflows/{name}/estimate", "Estimate the cost of an execution",
            about: """
                Each step counts with its earlier average, or else with 1,000 prompt and 500 completion tokens. The costs \
                are at the current prices.
                """, tag: tag, needs: [.use(.task, "{name}")], traits: .read,
            statuses: [200: "The estimate, in dollars.", 404: unknown], audit: .exempt(.readOnly)
        ) { (service: inout Self, request: ByName, tx) in .ok(try CostEstimate(request.name, &service.executions, tx))
        },
    ]
}
