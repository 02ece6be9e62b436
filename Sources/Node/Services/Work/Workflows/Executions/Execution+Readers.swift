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
