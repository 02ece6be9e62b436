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
    var owners: [Name] { WorkReaders([starter, author.name] + definers.map(\.name)).agents }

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

extension Execution {
    /// The positions of the steps that name a caller as an approver, or that it has worked on.
    func steps(involving caller: Caller) -> Set<Int> {
        var found = Set(workflow.steps.indices.filter { workflow.steps[$0].approvers.contains(where: caller.stands) })
        for name in tasks.keys where task(name)?.wasGiven(to: caller.agent) == true {
            if let (step, _, _) = parse(name) { found.insert(step) }
        }
        return found
    }
}

extension Workflows {
    /// An execution that the reader owns or takes part in. `steps` are the only ones that it may see; nil for all.
    ///
    /// - Throws: Like `execution(_:for:_:)`.
    mutating func execution(_ id: Name, involving reader: Caller, _ tx: borrowing Transaction) throws(NodeError) -> (
        execution: Execution, steps: Set<Int>?
    ) {
        let found = try execution(id, for: .node, tx)
        guard !found.terms.isReadable(by: reader) else { return (found, nil) }
        tx.meter.charge(steps: 4 * found.tasks.count)
        let steps = reader.may(.use, .task, found.terms.workflow) ? found.steps(involving: reader) : []
        guard !steps.isEmpty else { throw Self.refusal(of: reader, toRead: id, found.terms) }
        return (found, steps)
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
