import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The rights with which the steps of an execution run.
///
/// A target that the definition names literally is used with the definer's rights alone, so a starter needs no access to
/// the agent that pays. A computed target may come from any author: the starter, or the definer of this workflow or of
/// one above it. It needs the permission of all of them. The definer of a call is the worker who made it.
struct Mandate: Sendable {
    /// The starter comes first, and the definer last.
    let callers: [Caller]
    /// False for a fork, whose starter chooses which steps run and with which data.
    var lendsDefinersRights = true

    /// The caller in whose name events are published and read.
    var actor: Caller { callers.first ?? .nobody }

    private func narrowed(to work: Step.Work) -> Mandate {
        let isLiteral = work.target.map { $0.constant != nil } ?? true
        return isLiteral && lendsDefinersRights ? Mandate(callers: callers.suffix(1)) : self
    }

    /// The callers whose permission a part needs. A step of a lost start (`ExecutionStart`) is not the definer's.
    func narrowed(to part: Execution.Part, _ execution: Execution) -> Mandate {
        part.step < execution.workflow.ownStepCount ? narrowed(to: execution.work(part)) : self
    }

    /// The grants of the callers that may not give work to every agent.
    var restrictions: [Grants] { callers.compactMap(\.grants).filter { !$0.allows(.write, .agent, all: .everything) } }

    /// The `not use model` grants of the callers.
    var modelDenials: [Grant] { callers.flatMap(\.modelDenials) }

    /// Refuses a workflow with a step that the authors may not run, as far as that is known before it runs.
    func check(_ workflow: Workflow, _ tx: borrowing Transaction) throws(NodeError) {
        for step in workflow.steps {
            for work in [step.work] + (step.undo.map { [$0.work] } ?? []) {
                do throws(NodeError) {
                    try narrowed(to: work).check(work, target: work.target?.constant.map { Name($0) }, tx)
                } catch {
                    throw error.located(at: "step \(step.id)")
                }
            }
        }
    }

    /// Refuses work that an author may not do, and a wait that could never end. `target` is its agent or topic; nil if that is not known yet.
    private func check(_ work: Step.Work, target: Name?, _ tx: borrowing Transaction) throws(NodeError) {
        if case .event = work, let pattern = target.flatMap({ AddressPattern($0.canonical) }) {
            try tx.retention.checkIsStored(pattern, for: "a workflow's wait")
        }
        for caller in callers where !caller.isOperator {
            switch work {
            case .agent, .capability: try caller.require(.write, .agent, target)
            case .request(_, let agent):
                try caller.require(.write, .topic, Executions.requestTopic)
                try caller.require(.read, .topic, Executions.answerTopic)
                if agent != nil { try caller.require(.write, .agent, target) }
            case .workflow(let name):
                try caller.require(.start, .task, name)
                try caller.require(.use, .task, name)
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
        do throws(NodeError) {
            try narrowed(to: part, execution).check(execution.work(part), target: part.target, tx)
        } catch { return error.message }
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
    func require(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: Name?) throws(NodeError) {
        guard !(name.map { may(verb, kind, $0) } ?? grants?.allowsSome(verb, kind) ?? isOperator) else { return }
        throw lacking("\(verb) \(kind)\(name.map { " \($0.shown)" } ?? "")")
    }

    fileprivate func lacking(_ grant: String) -> NodeError {
        .lacking(grant, by: "its author \(rights.subject.shown)")
    }
}

extension ExecutionTerms {
    /// Whether a caller has more rights over the execution than a starter.
    func isManaged(by caller: Caller) -> Bool { definer.isSame(as: caller) || caller.may(.manage, .task, workflow) }
}
