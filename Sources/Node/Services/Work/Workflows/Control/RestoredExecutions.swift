import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Pauses and resumes the executions of a restored backup.
enum RestoredExecutions {
    /// Pauses or resumes an execution if the `RestorePause` calls for it. Returns whether it has written.
    static func followRestore(_ execution: Execution, _ tx: inout Transaction) throws(NodeError) -> Bool {
        let pause = RestorePause(tx)
        let wish: ExecutionWish
        if execution.isHeld(by: pause), execution.cancellation == nil, !execution.isPausedOnRequest {
            wish = ExecutionWish(
                state: .paused, by: ExecutionWish.restore, pause: .byManager, incarnation: execution.incarnation)
        } else if pause.hasEnded, execution.isPausedByRestore {
            wish = ExecutionWish(
                state: .running, by: ExecutionWish.restore, pause: .off, incarnation: execution.incarnation)
        } else {
            return false
        }
        _ = try ExecutionField.wish.put(wish.encoded(), of: execution.id, &tx)
        return true
    }

    /// Ends the pause of a restore, if there is one and the caller may. Returns the stamp of the write.
    static func endRestoredPause(of execution: Execution, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp?
    {
        guard execution.isPausedByRestore, tx.may(.manage, .task, execution.terms.workflow) else { return nil }
        let wish = ExecutionWish(
            state: .running, by: tx.caller.name ?? Name(tx.settings.name), pause: .off,
            incarnation: execution.incarnation)
        return try ExecutionField.wish.put(wish.encoded(), of: execution.id, &tx)
    }
}

extension ExecutionWish {
    /// The author of the pauses of a restore.
    static let restore: Name = "hypha data restore"
}

extension Execution {
    var isPausedByRestore: Bool { isPausedOnRequest && latestWish?.by == ExecutionWish.restore }

    /// Whether it is unfinished work of the backup, which nobody has paused, resumed or cancelled since the restore.
    func isHeld(by pause: RestorePause) -> Bool {
        pause.holds(created.time) && end == nil && pause.holds(latestWish?.stamp.time ?? 0)
    }
}
