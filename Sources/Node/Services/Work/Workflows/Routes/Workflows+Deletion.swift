import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Deletes finished executions before their retention ends. It needs only the index, so lost details do not prevent it.
extension Workflows {
    /// Like a list, a deletion waits until the index has all earlier writes. It would miss descendants otherwise.
    static let deletes = RequestTraits(.write, isList: true, frees: true)

    static let deletionRoutes: [Route<Self>] = [
        Route(
            .delete, "/api/executions/{id}", "Delete a finished execution and its descendants",
            about: """
                Their log lines, events, output and messages are deleted shortly afterwards. The id can then be started \
                again. Only its starter or a caller with `manage task` may delete it.
                """,
            tag: tag, needs: [.start()], traits: deletes,
            statuses: [
                404: "There is no such execution.", 409: "It has a parent, or it or a descendant has not ended.",
            ], audit: .byHandler(["execution.deleted"])
        ) { (service: inout Self, request: ByID, tx) in
            .ok(try DeleteCommand.delete(execution: request.id, &service.executions, &tx))
        },
        Route(
            .delete, "/api/executions", "Delete the finished executions that match, and their descendants",
            about: "It skips those that the caller may not delete, and those with a descendant that has not ended.",
            tag: tag, needs: [.start()], traits: deletes, audit: .byHandler(["execution.deleted"])
        ) { (service: inout Self, selection: DeleteCommand.Selection, tx) in
            .ok(try DeleteCommand.delete(matching: selection, &service.executions, &tx))
        },
    ]
}
