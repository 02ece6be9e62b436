import CRDT
import Engine
import JSON
import ServiceKit

/// A line that does not count, and has outcomes that the winning line lacks. It is reported whatever its cause, also
/// after a fault in which no member was declared dead.
struct AbandonedLine: Equatable, Sendable {
    /// Identifies its report within the task's document.
    let key: String
    /// The time of its earliest own commit, in milliseconds since the Unix epoch.
    let begunMs: UInt64
    private let first: Name, count: Int

    /// `commits` are those that `winner` lacks, in their order. Nil if they have no outcome of their own. No worker has
    /// received an acknowledgement for such a commit of a strict task.
    fileprivate init?(key: String, _ commits: [JournalCommit], winner: JournalLine) {
        let lost = commits.filter { !$0.isStrict }.flatMap(\.entries).filter { entry in
            guard entry.kind.isOperation, entry.status == .completed || entry.status == .failed else { return false }
            guard let kept = winner.operations[entry.name]?.entry else { return true }
            var restated = kept
            restated.update(with: entry)
            return restated != kept
        }
        guard let entry = lost.first, let begunMs = commits.map(\.atMs).min() else { return nil }
        (self.key, self.begunMs, first, count) = (key, begunMs, entry.name, lost.count)
    }

    /// - Parameter part: For a step, its name in the execution `subject`.
    func conflict(in subject: Name, part: String? = nil) -> Conflict {
        Conflict(
            kind: .doubleExecution, subject: subject.text, detail: (part.map { $0 + ":" } ?? "") + first.text,
            kept: "another line of the journal", lost: "a line with \(count) outcome\(count == 1 ? "" : "s") of its own"
        )
    }
}

extension TaskRecord {
    /// The abandoned lines whose keys are not among the reported ones.
    func abandonedLines(except reported: Set<String>) -> [AbandonedLine] {
        guard journal.hasBranches else { return [] }
        let winner = line
        var found: [AbandonedLine] = []
        func note(_ id: JournalCommit.ID?, _ commits: @autoclosure () -> [JournalCommit]) {
            guard let id, id != winner.head, case let key = "line.\(id.text)", !reported.contains(key) else { return }
            if let line = AbandonedLine(key: key, commits(), winner: winner) { found.append(line) }
        }
        // A retry can leave commits in a blob, where they outlast the restart that follows them.
        for other in journal.lines where other.restarts == winner.restarts || round == 0 {
            note(other.head, other.commits.reversed().prefix { winner.index(of: $0.id) == nil }.reversed())
        }
        // A restart on another line has deleted the beginning of these.
        note(
            journal.orphans.keys.max(),
            journal.orphans.values.joined().filter { winner.index(of: $0.id) == nil }.sorted { $0.id < $1.id })
        return found
    }
}
