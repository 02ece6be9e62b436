import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension Executions {
    /// The current rights of an execution's authors.
    ///
    /// - Throws: 403 if the access of one was revoked, or if the starter may no longer run the workflow.
    mutating func mandate(
        of terms: ExecutionTerms, _ tx: borrowing Transaction
    ) throws(NodeError) -> Mandate {
        // A child is started by a step of its parent, which has its own check.
        var callers = [
            try terms.parent == nil ? check(terms.author, mayRun: terms.workflow, tx) : authors.caller(terms.author, tx)
        ]
        for definer in terms.definers { callers.append(try authors.caller(definer, tx)) }
        return Mandate(callers: callers, lendsDefinersRights: terms.forkOf == nil)
    }

    /// An author's current rights. Throws 403 if it may no longer run a workflow.
    @discardableResult
    mutating func check(
        _ author: Author, mayRun workflow: Name, _ tx: borrowing Transaction
    ) throws(NodeError) -> Caller {
        let caller = try authors.caller(author, tx)
        try caller.require(.start, .task, workflow)
        return caller
    }

    /// Refuses a caller who may not pause, resume, cancel, retry or fork an execution.
    ///
    /// Its starter controls it only as a whole, because a child may be a check, an approval or an undo.
    static func checkMayControl(_ execution: Execution, _ tx: borrowing Transaction) throws(NodeError) {
        let terms = execution.terms
        try tx.check(.start, .task, terms.workflow)
        let isStarter = terms.parent == nil && terms.author.isSame(as: tx.caller)
        if isStarter || terms.isManaged(by: tx.caller) { return }
        let owner =
            execution.parent?.execution.map { "execution \($0.shown); use that id, or" }
            ?? "\(terms.author.name.shown);"
        throw .forbidden(
            "execution \(execution.id.shown) belongs to \(owner) ask an operator for the grant "
                + "`manage task \(terms.workflow.shown)`")
    }

    /// Refuses a caller who is not among the `approvers`. If there are none, only the workflow's definer or an operator
    /// may answer.
    static func check(
        _ caller: Caller, as agent: Name, mayApprove approvers: [Name], _ terms: ExecutionTerms
    ) throws(NodeError) {
        guard approvers.isEmpty else {
            guard !approvers.contains(agent) else { return }
            throw .forbidden(
                "only \(approvers.map(\.shown).joined(separator: ", ")) may answer this step; \(agent.shown) may not")
        }
        let definer = terms.definer
        guard !caller.isOperator, !definer.isSame(as: caller) else { return }
        throw .forbidden(
            "the step names no approver in `by`, so only \(definer.name.shown), who defined the workflow, or an "
                + "operator may answer")
    }

    static func share(of caller: Caller, _ execution: Execution) -> ExecutionShare {
        let steps = execution.workflow.steps
        var share = ExecutionShare(
            own: Set(steps.indices.filter { steps[$0].approvers.contains(where: caller.stands) }))
        for name in execution.tasks.keys where execution.task(name)?.wasGiven(to: caller.agent) == true {
            guard let (step, isUndo, _) = execution.parse(name) else { continue }
            share.own.insert(step)
            if steps[step].continuesRun, !isUndo { share.earlier = steps[step].dependsOn.union(share.earlier ?? []) }
        }
        for at in execution.workflow.order.reversed() where share.earlier?.contains(at) == true {
            share.earlier?.formUnion(steps[at].dependsOn)
        }
        return share
    }
}
