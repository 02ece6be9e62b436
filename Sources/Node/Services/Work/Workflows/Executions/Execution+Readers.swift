import CRDT
import Access
import Engine
import JSON
import ServiceKit

/// Who may read an execution without the grant `read task` (docs/reference/ownership.md).
extension ExecutionTerms {
    /// What `by` begins with if a schedule has started the execution or its ancestor.
    static let schedulePrefix = "schedule "

    /// The agent or subject that has started it, its parent or its schedule.
    var starter: Name { by.isEmpty || by.text.hasPrefix(Self.schedulePrefix) ? author.name : by }

    /// The callers who may read all of it: its starter, and those who have defined it or a workflow above it.
    var owners: [Name] { EventReaders([starter, author.name] + definers.map(\.name)).agents }

    func isReadable(by reader: Caller) -> Bool { reader.mayRead(work: workflow, ofAgents: owners) }
}

extension ExecutionIndex.Entry {
    func isReadable(by reader: Caller) -> Bool { reader.mayRead(work: workflow, ofAgents: owners) }
}

extension Step.Work {
    /// Empty unless it is an approval that names them.
    var approvers: [Name] { if case .approval(_, let by, _, _) = self { by } else { [] } }
}

extension Step {
    /// Those of the step and of its undo.
    var approvers: [Name] { work.approvers + (undo?.work.approvers ?? []) }
}

/// What a worker or an approver may see of an execution.
struct ExecutionShare {
    /// The positions of the steps that name it as an approver, or that it has worked on.
    var own: Set<Int>
    /// The steps whose results it sees, along with the input. Nil unless it has worked on a step that `continuesRun`.
    var earlier: Set<Int>?
}

extension Execution {
    func share(of caller: Caller) -> ExecutionShare {
        let steps = workflow.steps
        var share = ExecutionShare(
            own: Set(steps.indices.filter { steps[$0].approvers.contains(where: caller.stands) }))
        for name in tasks.keys where task(name)?.wasGiven(to: caller.agent) == true {
            guard let (step, isUndo, _) = parse(name) else { continue }
            share.own.insert(step)
            if steps[step].continuesRun, !isUndo { share.earlier = steps[step].dependsOn.union(share.earlier ?? []) }
        }
        for at in workflow.order.reversed() where share.earlier?.contains(at) == true {
            share.earlier?.formUnion(steps[at].dependsOn)
        }
        return share
    }
}

extension Workflows {
    /// An execution that the reader owns or takes part in. `share` is nil if it may see everything.
    ///
    /// - Throws: Like `execution(_:for:_:)`.
    mutating func execution(_ id: Name, involving reader: Caller, _ tx: borrowing Transaction) throws(NodeError) -> (
        execution: Execution, share: ExecutionShare?
    ) {
        let found = try execution(id, for: .node, tx)
        guard !found.terms.isReadable(by: reader) else { return (found, nil) }
        tx.meter.charge(steps: 4 * found.tasks.count)
        let share = found.share(of: reader)
        guard reader.may(.use, .task, found.terms.workflow), !share.own.isEmpty else {
            throw Self.refusal(of: reader, toRead: id, found.terms)
        }
        return (found, share)
    }

    static func refusal(of reader: Caller, toRead id: Name, _ terms: ExecutionTerms) -> NodeError {
        guard reader.may(.use, .task, terms.workflow) else { return refusal(toUse: terms.workflow) }
        return .foreign("execution \(id.shown)", of: terms.starter, named: terms.workflow)
    }

    static func refusal(toUse workflow: Name) -> NodeError {
        .forbidden(
            "this needs the grant `use task \(workflow.shown)`, or `read task \(workflow.shown)` for the work of others"
        )
    }
}

extension Transaction {
    /// The owners of the execution that has a step with this id or correlation id; nil if none is retained.
    package func owners(ofStep id: Name) -> [Name]? {
        guard let execution = id.executionAndPart?.execution else { return nil }
        return reading(Workflows.self) { $0.index.all[execution]?.owners }
    }
}
