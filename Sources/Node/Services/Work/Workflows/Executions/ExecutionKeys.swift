import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The concurrency keys of executions (`Permits`).
///
/// An execution begins no step until it has its key. Its children and calls run under that key, unless they are detached.
/// A call may have another key too.
enum ExecutionKeys {
    /// Lets an execution begin after a grant.
    static func followPermit(_ permit: Name, _ executions: inout Executions) {
        guard case .execution(let id) = Permit.Work(permit: permit) else { return }
        executions.agendas[id]?.isStale = true
        executions.changedSteps.executions.append(id)
        executions.documents.recheck(id)
    }

    /// An execution needs its key until it and its descendants have ended, and their agents have stopped.
    static func keyNeed(of root: Name, _ executions: inout Executions, _ tx: borrowing Transaction) throws(NodeError)
        -> PermitNeed
    {
        guard !tx.cluster.isQuarantined(.execution, root), try executions.execution(root, for: .node, tx).end != nil
        else {
            return .ongoing
        }
        return try keyNeed(ofTree: .execution(root), &executions, tx)
    }

    /// The need of the executions under a key.
    static func keyNeed(ofTree root: WorkID, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> PermitNeed
    {
        var need = PermitNeed.over
        for id in executions.index.family(of: root.treeKey, following: { $0.call?.isDetached != true }).sorted() {
            guard !tx.cluster.isQuarantined(.execution, id), let member = try executions.findUnlessMoved(id, tx) else {
                continue
            }
            guard let end = member.end else { return .stopping(untilMs: .max) }
            tx.meter.charge(steps: member.tasks.count)
            let hasStrictStep = member.workflow.hasStrictStep
            for part in member.tasks.keys {
                guard let task = member.task(part) else { continue }
                let isStrict = hasStrictStep || task.hasStrictDefaults
                need = max(need, task.permitNeed(afterEndAt: end.atMs, isStrict: isStrict, isKeyed: true))
            }
        }
        return need
    }
}

extension Workflow {
    var hasStrictStep: Bool { steps.contains { $0.settings.isStrict } }
}

extension Execution {
    /// Whether an agent may still be busy with one of its steps.
    var hasUnreportedAttempt: Bool { tasks.keys.contains { task($0)?.unreportedAttempts.isEmpty == false } }

    func awaitsKey(_ tx: borrowing Transaction) -> Bool {
        terms.concurrencyKey != nil && Permits.awaitsKey(.execution(id), tx)
    }
}
