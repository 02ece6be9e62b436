import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Continues failed executions (`ExecutionRetry`).
extension Workflows {
    static let retryRoute = Route<Self>(
        .post, "/api/executions/{id}/retry", "Retry a failed execution",
        about: "It continues at the failed step or operation, with the same ids and a new set of attempts.", tag: tag,
        needs: [.start()],
        statuses: [
            200: "The execution.", 404: unknown, 409: "The execution has not failed, or has run an undo or cleanup.",
            507: "Too many executions are running.",
        ], audit: .byHandler(["retry.forced"])
    ) { (service: inout Self, request: RetryCommand.RetryRequest, tx) in
        try RetryCommand.retry(request, &service.executions, &tx)
    }
}
