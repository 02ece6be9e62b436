import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Cancels executions. A forced cancellation skips their cleanup, and each coordinator passes it on to the next level.
extension Workflows {
    static let cancelRoute: Route<Self> = Route(
        .post, "/api/executions/{id}/cancel", "Cancel an execution",
        about: "It ends once its steps have cleaned up and were undone.", tag: tag, needs: [.start()], traits: .end,
        statuses: [404: unknown, 409: "The execution has ended."], audit: .exempt(.work)
    ) { (service: inout Self, request: CancelCommand.Cancel, tx) in
        try CancelCommand.cancel(request, &service.executions, &tx)
    }
}
