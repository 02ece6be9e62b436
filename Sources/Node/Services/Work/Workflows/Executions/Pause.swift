import Engine
import JSON
import ServiceKit

/// Who has paused an execution or a schedule. Only a manager (`manage task`) ends a manager's pause.
enum Pause: String, CaseIterable, Sendable {
    case off, byOwner = "owner", byManager = "manager"

    /// The state after the caller has paused or resumed `subject`, which runs `workflow`.
    func changed(
        toPaused isPaused: Bool, _ subject: String, for workflow: Name, _ tx: borrowing Transaction
    ) throws(NodeError) -> Pause {
        if tx.may(.manage, .task, workflow) { return isPaused ? .byManager : .off }
        guard self == .byManager else { return isPaused ? .byOwner : .off }
        if isPaused { return self }
        throw .forbidden(
            "\(subject) was paused by a caller with the grant `manage task \(workflow.shown)`; ask an operator to "
                + "resume it")
    }
}
