import Access
import CRDT
import Engine
import JSON
import Kit

/// The rights with which the steps of an execution run.
///
/// A step needs the permission of every author of the execution: the caller who started it, and the callers who defined
/// its workflow and the workflows above it. Without the definers, a caller who may change a definition could use the
/// rights of every caller who runs it.
struct Mandate: Sendable {
    /// The starter comes first. Events are published in its name.
    let callers: [Caller]

    var starter: Caller { callers.first ?? .nobody }
    /// The grants of the callers that may not give work to every agent.
    var restrictions: [Grants] { callers.compactMap(\.grants).filter { !$0.allows(.write, .agent, all: .everything) } }

    /// The `not use model` grants of the callers.
    var modelDenials: [Grant] { callers.flatMap { $0.grants?.all.filter { $0.isDenial && $0.kind == .model } ?? [] } }

    /// Refuses a workflow with a step that the authors may not run, as far as that is known before it runs.
    func check(_ workflow: Workflow, _ tx: borrowing Transaction) throws(NodeError) {
        guard !callers.allSatisfy(\.isOperator) else { return }
        for step in workflow.steps {
            for work in [step.work] + (step.undo.map { [$0.work] } ?? []) {
                do throws(NodeError) { try check(work, target: work.target?.constant.map { Name($0) }, tx) } catch {
                    throw error.located(at: "step \(step.id)")
                }
            }
        }
    }

    /// Refuses work that an author may not do. `target` is its agent or topic; nil if that is not known yet.
    func check(_ work: Step.Work, target: Name?, _ tx: borrowing Transaction) throws(NodeError) {
        for caller in callers where !caller.isOperator {
            switch work {
            case .agent, .capability: try caller.require(.write, .agent, target)
            case .request(_, let agent):
                try caller.require(.write, .topic, Workflows.requestTopic)
                try caller.require(.read, .topic, Workflows.answerTopic)
                if agent != nil { try caller.require(.write, .agent, target) }
            case .workflow(let name):
                try caller.require(.write, .task, name)
                try caller.require(.read, .task, name)
            case .event where target?.wildcardPattern != nil:
                // Events that an author may not read do not end the wait.
                try caller.require(.read, .topic, nil)
            case .event:
                try caller.require(.read, .topic, target)
                if let target, let grant = tx.events.missingGrant(toRead: target, caller) {
                    throw caller.lacking(grant)
                }
            case .approval, .pause: break
            }
        }
    }

    /// Why an open part must fail; nil if it may be done.
    func refusal(of part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction) -> String? {
        if let problem = part.problem { return problem }
        do throws(NodeError) { try check(execution.work(part), target: part.target, tx) } catch { return error.message }
        return nil
    }

    /// Whether every author may see an event.
    func mayRead(_ event: FoundEvent, _ tx: borrowing Transaction) -> Bool {
        for caller in callers where !tx.events.isReadable(event, for: caller) { return false }
        return !callers.isEmpty
    }
}

extension Caller {
    /// The agent that it acts as, or else its subject.
    var name: Name? { agent ?? subject.map { Name($0) } }

    /// Refuses the caller unless it has a grant for a name, or for some name if that is nil.
    fileprivate func require(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: Name?) throws(NodeError) {
        guard !(name.map { may(verb, kind, $0) } ?? grants?.allowsSome(verb, kind) ?? isOperator) else { return }
        throw lacking("\(verb) \(kind)\(name.map { " \($0.shown)" } ?? "")")
    }

    fileprivate func lacking(_ grant: String) -> NodeError {
        .forbidden("its author \(rights.subject.shown) lacks the grant `\(grant)`; ask an operator for it")
    }
}

extension Workflows {
    /// The current rights of an execution's authors.
    ///
    /// - Throws: 403 if the access of one was revoked, or if the starter may no longer run the workflow.
    mutating func mandate(
        of terms: ExecutionTerms, _ tx: borrowing Transaction
    ) throws(NodeError) -> Mandate {
        var callers = [try check(terms.author, mayRun: terms.workflow, tx)]
        for definer in terms.definers where definer != terms.author {
            callers.append(try authors.caller(definer, tx))
        }
        return Mandate(callers: callers)
    }

    /// An author's current rights. Throws 403 if it may no longer run a workflow.
    @discardableResult
    mutating func check(
        _ author: Author, mayRun workflow: Name, _ tx: borrowing Transaction
    ) throws(NodeError) -> Caller {
        let caller = try authors.caller(author, tx)
        try caller.require(.write, .task, workflow)
        return caller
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
        let isDefiner = definer.account == Name(caller.rights.account) && definer.subject == Name(caller.rights.subject)
        guard !caller.isOperator, !isDefiner else { return }
        throw .forbidden(
            "the step names no approver in `by`, so only \(definer.name.shown), who defined the workflow, or an "
                + "operator may answer")
    }
}
