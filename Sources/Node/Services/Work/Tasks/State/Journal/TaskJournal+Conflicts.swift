import Engine
import JSON
import ServiceKit

extension TaskJournal {
    /// The operations that other lines have recorded and `line` has not, or has recorded differently.
    ///
    /// A strict task has none: no worker has received an acknowledgement for a commit outside its line.
    func operations(supersededBy line: JournalLine) -> [JournalLine.Operation] {
        var (found, seen) = ([JournalLine.Operation](), Set<JournalCommit.ID>())
        for other in lines where other.restarts == line.restarts || line.isPartial {
            var names: Set<Name> = []
            for commit in other.commits.reversed() {
                guard !commit.isStrict, line.index(of: commit.id) == nil, seen.insert(commit.id).inserted else { break }
                names.formUnion(commit.entries.filter(\.kind.isOperation).map(\.name))
            }
            found += names.compactMap { other.operations[$0] }
                .filter { $0.entry != line.operations[$0.entry.name]?.entry }.sorted { $0.position < $1.position }
        }
        return found
    }
}

extension TaskRecord {
    /// A conflict for each outcome since a time that does not count, for the report after a partition.
    ///
    /// A partition begins before it is detected, so the earlier outcomes of a line that is not `reported` are included.
    ///
    /// - Parameter part: For a step, its name in the execution `subject`.
    func journalConflicts(in subject: Name, part: String? = nil, sinceMs: UInt64, reported: Set<String>)
        -> [Conflict]
    {
        let sinceMs = abandonedLines(except: reported).reduce(sinceMs) { min($0, $1.begunMs) }
        let line = line
        return journal.operations(supersededBy: line).compactMap { operation in
            let lost = operation.entry
            guard operation.recordedMs >= sinceMs, lost.status == .completed || lost.status == .failed else {
                return nil
            }
            return Conflict(
                kind: .doubleExecution, subject: subject.text, detail: (part.map { $0 + ":" } ?? "") + lost.name.text,
                kept: line.operations[lost.name]?.entry.status.rawValue ?? "not recorded",
                lost: "\(lost.status.rawValue) in an abandoned line of the journal")
        }
    }
}
