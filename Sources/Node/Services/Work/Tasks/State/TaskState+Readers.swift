import CRDT
import Engine
import JSON
import ServiceKit

/// Who may read a task without the grant `read task` (docs/reference/ownership.md).
extension TaskState {
    /// Its owners and latest workers, and while it is open, the agents that may claim it.
    var readers: EventReaders {
        let involved = owners + claims.map(\.agent)
        guard status == .open else { return EventReaders(involved) }
        var readers = EventReaders(involved + terms.reservedFor)
        if terms.reservedFor.isEmpty, !isRestrictedByAuthors {
            readers.candidates = record.allowedAgents?.candidates(with: terms.skills) ?? .init(skills: terms.skills)
        }
        return readers
    }

    func isReadable(_ tx: borrowing Transaction) -> Bool {
        if tx.caller.mayRead(work: subject, ofAgents: readers.agents + record.attempts.map(\.agent)) { return true }
        guard let candidates = readers.candidates else { return false }
        return tx.may(.use, .task, subject) && tx.may(.work, .task, subject) && tx.isCandidate(candidates)
    }

    func checkIsReadable(_ tx: borrowing Transaction) throws(NodeError) {
        guard !isReadable(tx) else { return }
        throw .foreign("task \(id.shown)", of: poster, named: subject)
    }
}

extension TaskSummary {
    /// Selects the tasks of a list without reading their details; `TaskState.isReadable` then decides. It misses a task only
    /// for a caller who was one of its earlier workers.
    func mayBeReadable(_ task: Name, _ tx: borrowing Transaction) -> Bool {
        let isOpen = status == .open
        if tx.caller.mayRead(
            work: task, ofAgents: EventReaders([createdBy, agent] + (isOpen ? reservedFor : [])).agents)
        {
            return true
        }
        return isOpen && reservedFor.isEmpty && tx.may(.use, .task, task) && tx.may(.work, .task, task)
            && tx.isCandidate(.init(skills: skills))
    }
}

extension NodeError {
    /// The refusal of a caller who has no part in work. `name` is the id of a posted task, or a workflow.
    static func foreign(_ work: String, of owner: Name, named name: Name) -> NodeError {
        .forbidden("\(work) belongs to \(owner.shown)").because(
            .grantMissing,
            advice:
                "ask an operator for the grant `read task \(name.shown)` to read it, or `manage task \(name.shown)` "
                + "to control it")
    }
}
