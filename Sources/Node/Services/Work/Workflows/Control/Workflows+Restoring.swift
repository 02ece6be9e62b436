import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Pauses the work of a backup, whose steps may have run since it was taken (docs/operations/backup.md).
///
/// These are the ordinary pauses of a manager, so peers and later starts need to know nothing about the restore.
extension Workflows {
    /// Pauses everything in one pass, so that the pauses are in the node's first commit, before any client or peer is served.
    mutating func pauseRestoredWork(_ tx: inout Transaction) {
        var (executions, schedules) = (0, 0)
        for id in tx.keys(of: .execution).sorted() where !tx.cluster.isQuarantined(.execution, id) {
            tx.meter.beginUnit()
            do throws(NodeError) { if try pause(restored: id, &tx) { executions += 1 } } catch {
                tx.log(.error, "cannot pause the restored execution \(id.shown): \(error.message)")
            }
        }
        for name in tx.keys(of: .schedule).sorted() {
            tx.meter.beginUnit()
            do throws(NodeError) { if try Self.pause(restoredSchedule: name, &tx) { schedules += 1 } } catch {
                tx.log(.error, "cannot pause the restored schedule \(name.shown): \(error.message)")
            }
        }
        tx.cluster.finishPausingWork()
        tx.log(
            .warning,
            "paused \(executions) executions and \(schedules) schedules of the backup; continue them with "
                + "`hypha execution resume --workflow NAME` and POST /api/schedules/NAME/resume")
    }

    /// Returns false for an execution that has ended, is being undone, or was paused by a client.
    private mutating func pause(restored id: Name, _ tx: inout Transaction) throws(NodeError) -> Bool {
        guard let known = try findUnlessMoved(id, tx), known.end == nil, known.cancellation == nil,
            !known.isPausedOnRequest
        else { return false }
        let wish = ExecutionWish(
            state: .paused, by: ExecutionWish.restore, pause: .byManager, incarnation: known.incarnation)
        _ = try ExecutionField.wish.put(wish.encoded(), of: id, &tx)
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
    fileprivate static let restore: Name = "hypha data restore"
}

extension Execution {
    var isPausedByRestore: Bool { isPausedOnRequest && latestWish?.by == ExecutionWish.restore }
}
