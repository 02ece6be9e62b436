import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// The concurrency keys of executions (`Permits`).
///
/// An execution begins no step until it has its key. Its children and calls run under that key, unless they are detached.
/// A call may have another key too.
extension Workflows {
    /// Queues a new execution for its key, if it has one. The key is strict if any step is, or names a strict agent.
    static func requestKey(for id: Name, _ terms: ExecutionTerms, _ workflow: Workflow, _ tx: inout Transaction)
        throws(NodeError)
    {
        guard let key = terms.concurrencyKey else { return }
        var isStrict = workflow.hasStrictStep
        for agent in workflow.agents where tx.agents.taskDefaults(of: agent).isStrict { isStrict = true }
        try Permits.request(
            key: key, of: terms.author.owner, for: .execution(id), in: DocumentKind.execution.name(id),
            isStrict: isStrict, &tx)
    }

    /// Whether an execution has a key, or runs under that of an ancestor.
    func runsUnderKey(_ execution: Execution, _ tx: borrowing Transaction) -> Bool {
        if execution.terms.concurrencyKey != nil { return true }
        var next = execution.parent
        for _ in 0..<Self.maximumDepth {
            guard let link = next, link.call?.isDetached != true else { break }
            if Permits.key(of: link.call?.postedTask.map { .task($0) } ?? .execution(link.id), tx) != nil {
                return true
            }
            next = index.all[link.id]?.parent
        }
        return false
    }

    /// Lets an execution begin after a grant.
    mutating func followPermit(_ permit: Name) {
        guard case .execution(let id) = Permit.Work(permit: permit) else { return }
        agendas[id]?.isStale = true
        changedSteps.executions.append(id)
        documents.recheck(id)
    }

    /// An execution needs its key until it and its descendants have ended, and their agents have stopped.
    mutating func keyNeed(of root: Name, _ tx: borrowing Transaction) throws(NodeError) -> PermitNeed {
        guard !tx.cluster.isQuarantined(.execution, root), try execution(root, for: .node, tx).end != nil else {
            return .ongoing
        }
        return try keyNeed(ofTree: .execution(root), tx)
    }

    /// The need of the executions under a key.
    mutating func keyNeed(ofTree root: WorkID, _ tx: borrowing Transaction) throws(NodeError) -> PermitNeed {
        var need = PermitNeed.over
        for id in index.family(of: root.treeKey, following: { $0.call?.isDetached != true }).sorted() {
            guard !tx.cluster.isQuarantined(.execution, id), let member = try findUnlessMoved(id, tx) else { continue }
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
    fileprivate var hasStrictStep: Bool { steps.contains { $0.settings.isStrict } }
}

extension Execution {
    /// Whether an agent may still be busy with one of its steps.
    var hasUnreportedAttempt: Bool { tasks.keys.contains { task($0)?.unreportedAttempts.isEmpty == false } }

    func awaitsKey(_ tx: borrowing Transaction) -> Bool {
        terms.concurrencyKey != nil && Permits.awaitsKey(.execution(id), tx)
    }
}
