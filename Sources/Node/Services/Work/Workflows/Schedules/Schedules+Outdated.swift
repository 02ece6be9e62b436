import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Cancels the runs that a node has started before it learned of a change of their schedule.
///
/// Every node derives the `RunVerdict` from the documents that it has, and withholds the steps of such a run at once
/// (`Offer.Demand.blocked`). The run's coordinator then cancels it.
extension Schedules {
    /// Cancels a scheduled run that must not happen. Returns whether it wrote anything.
    mutating func cancelIfOutdated(_ execution: Execution, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError) -> Bool
    {
        guard case .cancel(let reason) = OutdatedRuns.verdict(on: execution, &executions, tx),
            let name = execution.terms.schedule
        else {
            return false
        }
        let wish = ExecutionWish(
            state: .cancelled, by: "schedule \(name) (\(reason))", incarnation: execution.incarnation)
        try tx.atomically { tx in
            try ExecutionField.wish.put(wish.encoded(), of: execution.id, &tx)
            replace(execution, of: name, &executions, &tx)
        }
        return true
    }

    /// Queues all running executions when a schedule has a new change, and deletes the history of a deleted schedule.
    mutating func checkHistory(_ name: Name, _ executions: inout Executions, _ tx: inout Transaction) throws(NodeError)
        -> NextCheck
    {
        let document = DocumentKind.scheduleHistory.name(name)
        let changes = tx.documents.fields(of: document, prefix: ScheduleHistory.changes.prefix)
        let digest = changes.isEmpty ? nil : Basis(digesting: changes.flatMap(\.name.utf8))
        if exchange(&scheduleChanges[name], with: digest) != digest { executions.documents.recheckLive() }
        guard tx.documents.exists(document), !tx.documents.exists(DocumentKind.schedule.name(name)) else {
            return .onChange
        }
        let dueMs = (changes.map(\.wallMs).max() ?? 0) + ScheduleHistory.keptMs
        let untilMs = histories.keptUntilMs(name, dueMs: dueMs, keptMs: ScheduleHistory.keptMs, tx)
        guard untilMs == nil, tx.coordinates(document) else {
            return NextCheck(atMs: untilMs ?? dueMs, isLive: false)
        }
        try tx.cluster.forgetFinished(document)
        return .onChange
    }
}
