import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// The model calls that are recorded with the attempts that made them.
extension Tasks {
    static let usageRoute: Route<Self> =
        Route(
            .post, "/api/costs", "Count a model call that did not pass through the cluster",
            about: "It counts toward costs, and not toward budgets. A request with an `id` can be repeated.",
            tag: Spending.tag, needs: [.write(.cluster, "gateway")],
            statuses: [201: "The call is counted.", 200: "A call with this id was already counted."],
            audit: .exempt(.work)
        ) { (tasks, report: CallReport, tx) -> Response<MessageView> in
            if let id = report.id, tx.events.position(of: EventKey(id, .bus, Name(Spending.topic))) != nil {
                return .ok(MessageView(message: "The call was already counted"))
            }
            // The call is recorded in its task.
            if let task = report.task, try tasks.registry.find(task, tx) != nil {
                _ = try tasks.registry.check([.write], task, tx)
            }
            let call = CountedCall(agent: report.agent, task: report.task, usage: try report.call.priced(tx))
            try TaskUsage.count(call, id: report.id, for: nil, &tasks.registry, &tx)
            return .created(MessageView(message: "Counted"))
        }.idempotent(.byID).with { $0.body?.isRequired = true }
}
