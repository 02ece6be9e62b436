import JSON
import ServiceKit

/// The place from which a fork runs again: a step, or an operation in the journal of one of its parts.
struct ForkPoint {
    let step: Int
    /// Nil if the whole step runs again.
    private(set) var part: String?
    /// The entries with which the journals of the fork begin.
    private(set) var journals: [(part: String, entries: [JournalEntry])] = []

    /// Parses `STEP`, `OPERATION` or `PART:OPERATION`.
    ///
    /// The other unfinished functions, including that of a `STEP`, keep the outcomes that a retry would keep, so that
    /// they do not pay twice. They start over if they depend on the step, work was undone, or the fork has other data.
    init(_ from: String, in old: Execution, hasSameData: Bool) throws(NodeError) {
        if let at = old.workflow.steps.firstIndex(where: { $0.id == from }) {
            step = at
        } else {
            let (found, line, operation) = try Self.find(from, in: old)
            (step, part, journals) = (found.step, found.name, [(found.name, line.entriesToFork(before: operation))])
        }
        guard hasSameData, old.undoneWork == nil else { return }
        for other in old.partsToRetry where other.name != part {
            guard let record = old.task(other.name), !old.workflow.ancestors(of: other.step).contains(step) else {
                continue
            }
            let again = Set(record.operationsToRetry.map(\.entry.name))
            let entries = record.line.entriesToFork(before: nil).map { entry in
                entry.kind.isOperation && entry.status != .open && again.contains(entry.name) ? entry.gap : entry
            }
            journals.append((other.name, entries))
        }
    }

    private static func find(_ from: String, in old: Execution) throws(NodeError)
        -> (Execution.Part, JournalLine, JournalLine.Operation)
    {
        var found: [(Execution.Part, JournalLine, JournalLine.Operation)] = []
        for name in old.tasks.keys.sorted() {
            guard let part = old.part(name), !part.isUndo, let line = old.task(name)?.line,
                let operation = line.operations[Name(from)]
                    ?? line.operations[Name(from.dropping(prefix: name + ":") ?? from)]
            else { continue }
            found.append((part, line, operation))
        }
        guard let first = found.first else {
            throw .invalid(field: "from", "execution \(old.id.shown) has no step or operation \(from.shown)")
        }
        guard found.count == 1 else {
            throw .invalid(field: "from", "several steps have this operation; name one, as in \(first.0.name):\(from)")
        }
        guard !first.1.isPartial else {
            throw .conflict(
                "a restart on another side of a partition has deleted the outcomes before \(from.shown); fork from the "
                    + "step \(old.workflow.steps[first.0.step].id) to run all of it again")
        }
        return first
    }
}
