import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Continues failed tasks (`TaskRetry`).
extension Tasks {
    static let retryRoute = Route<Self>(
        .post, "/api/tasks/{id}/retry", "Retry a failed task",
        about:
            "It keeps its id and its recorded operations, and gets a new set of attempts. Only its poster may retry it.",
        tag: tag, needs: [.start(), .use(.task)],
        statuses: [
            200: "The task.", 404: "Unknown task.",
            409: "The task has not failed, is past its deadline or is a step, or it or a child has run cleanup.",
        ], audit: .byHandler(["mismatch.accepted", "retry.forced"]),
        // As in `Coordination.once`, the request is sent again while the coordinator fetches credits for the reward.
        coordinated: Coordination { (tasks: inout Self, request: TaskRetries.RetryRequest, tx) in
            try tasks.registry.boundCoordinator(
                of: request.target.task, needing: [.start, .use], attaching: [Coordinator.requestAge(tx)], tx)
        } confirm: { _, _, _, _ in
            .restart
        }
    ) { (tasks: inout Self, request: TaskRetries.RetryRequest, tx) -> Response<TaskView> in
        try .spending(&tasks, &tx) { try TaskRetries.retry(request, &$0.registry, &$1) }
    }
}
