import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Counts of executions and of agents' work, which a client could otherwise get only by reading every execution.
extension Workflows {
    static let activityRoutes: [Route<Self>] = [
        Route(
            .get, "/api/activity", "Count executions by status and by time",
            about: "It covers the executions that are still kept. Calls are counted only in `totals`.", tag: tag,
            needs: [.all(.use, .task, ">")]
        ) { (service: inout Self, query: ActivityQuery, tx) in .ok(Activities.activity(query, service.executions, tx)) }
    ]
}
