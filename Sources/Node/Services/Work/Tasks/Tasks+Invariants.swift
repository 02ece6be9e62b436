import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension Tasks {
    /// Traps if the indexes contradict each other, or if a cached task differs from its document. The costly checks take
    /// one task per call.
    package func checkInvariants(_ tx: borrowing Transaction) {
        registry.board.index.checkInvariants()
        registry.board.claims.checkInvariants()
        let offeredCount = offered.values.reduce(0) { $0 + $1.count }
        precondition(offeredCount == owners.count, "\(offeredCount) offered tasks, but \(owners.count) have an owner")
        for task in proposals { precondition(owners[task] != nil, "the proposal for \(task.shown) has no owner") }
        let turn = Int(truncatingIfNeeded: tx.now.milliseconds)
        if let (task, owner) = owners.dropFirst(turn % max(owners.count, 1)).first {
            precondition(offered[owner]?.contains(task) == true, "\(owner.shown) does not list its task \(task.shown)")
        }
        guard turn.isMultiple(of: Self.checkedTasks) else { return }
        let recent = registry.board.index.all.newest(Self.checkedTasks, before: nil) { _ in true }
        if !recent.isEmpty { checkCache(of: recent[turn / Self.checkedTasks % recent.count], tx) }
    }

    /// The number of tasks, from the newest, among which `checkInvariants` chooses one every that many milliseconds.
    private static let checkedTasks = 16

    /// The cache applies fields in the order of their arrival, and a first read in the order of their names.
    private func checkCache(of task: Name, _ tx: borrowing Transaction) {
        let name = DocumentKind.task.name(task)
        guard let version = tx.documents.version(of: name), let cached = registry.board.posted[task, version],
            (try? MovedDetails(of: name, tx)) == nil, let created = tx.documents.created(name),
            let stored = try? TaskState(tx.documents.fields(of: name), created: created)
        else { return }
        func summary(_ state: TaskState) -> String {
            "\(state.status) by \(state.agent?.shown ?? "no agent") under the token \(state.highest?.token.rawValue ?? 0) "
                + "until \(state.dueMs ?? 0), after \(state.record.attempts.count) attempts, "
                + "at the head \(state.record.line.head?.text ?? "null")"
        }
        let (inCache, inDocument) = (summary(cached), summary(stored))
        precondition(inCache == inDocument, "task \(task.shown) is cached as \(inCache), but stored as \(inDocument)")
    }
}
