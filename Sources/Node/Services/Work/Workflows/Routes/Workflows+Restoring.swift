import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Begins and ends the `RestorePause`, and applies it to executions.
///
/// An execution gets the ordinary pause of a manager, so that an operator can list it, and resume or cancel it by itself.
/// One that is being undone takes no pause, and only waits.
extension Workflows {
    static let restoreRoutes: [Route<Self>] = [
        Route(
            .post, "/api/restore/resume", "Resume the work that a restore has paused",
            about: "Executions, tasks, schedules, queue groups and mailboxes continue. It is safe to repeat.", tag: tag,
            needs: [.manage("restore")], traits: .end, audit: .byHandler(["restore.resumed"])
        ) { (_, _: NoInput, tx) -> Response<RestoreEnd> in
            let stamp = try RestorePause(tx).end(&tx)
            if stamp != nil { tx.audit("restore.resumed", [:] as JSONValue) }
            return .ok(RestoreEnd(wasPaused: stamp != nil), stamp: stamp)
        }
    ]

    private struct RestoreEnd: JSONView {
        let wasPaused: Bool

        static let fields: [JSONField<Self>] = [
            .computed("resumed", \.wasPaused, .bool, "False if nothing was paused.")
        ]
    }

    /// Pauses everything in one pass, so that the pauses are in the node's first commit, before any client or peer is served.
    mutating func pauseRestoredWork(_ tx: inout Transaction) {
        guard tx.cluster.restoredWork == .pause || tx.cluster.isOnlyMember else {
            return tx.cluster.finishPausingWork()
        }
        do throws(NodeError) { try RestorePause.begin(&tx) } catch {
            return tx.report(error, while: "pausing the restored work")
        }
        var (executions, schedules) = (0, 0)
        for id in tx.keys(of: .execution).sorted() where !tx.cluster.isQuarantined(.execution, id) {
            tx.meter.beginUnit()
            do throws(NodeError) {
                if let known = try self.executions.findUnlessMoved(id, tx),
                    try RestoredExecutions.followRestore(known, &tx)
                {
                    executions += 1
                }
            } catch {
                tx.log(.error, "cannot pause the restored execution \(id.shown): \(error.message)")
            }
        }
        for name in tx.keys(of: .schedule).sorted() {
            tx.meter.beginUnit()
            do throws(NodeError) { if try Schedules.followRestore(schedule: name, &tx) { schedules += 1 } } catch {
                tx.log(.error, "cannot pause the restored schedule \(name.shown): \(error.message)")
            }
        }
        tx.cluster.finishPausingWork()
        tx.log(
            .warning,
            "paused \(executions) executions and \(schedules) schedules of the backup, and all its tasks, queue groups "
                + "and direct messages; cancel what has run since, and continue the rest with `hypha data resume`")
    }
}
