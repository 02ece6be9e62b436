import JSON
import Kit

extension JournalLine {
    /// A commit of the node's own has at most this many bytes of entries, unless a single entry is larger.
    private static let batchBytes = 128 << 10

    /// The entries with which a fork begins: the latest restart, and the outcomes that were recorded before an operation
    /// began, or with nil all outcomes. They keep their order, on which the winner of a race depends.
    package func outcomes(before end: Operation?) -> [JournalEntry] {
        var (found, names) = ([JournalEntry](), Set<Name>())
        for (position, entry) in commits.lazy.flatMap(\.entries).prefix(end?.position ?? .max).enumerated() {
            if entry.kind == .restart { found.append(entry) }
            // The entries before an operation's position have been reset.
            guard entry.kind.isOperation, entry.status != .open, let operation = operations[entry.name],
                operation.position <= position, operation.entry.status == entry.status,
                names.insert(entry.name).inserted
            else { continue }
            found.append(operation.entry)
        }
        return found
    }

    /// The commits that append any number of entries to this line, each with the value of its field.
    package func commits(adding entries: [JournalEntry], token: FencingToken, isStrict: Bool, atMs: UInt64)
        -> [(commit: JournalCommit, value: [UInt8])]
    {
        var (batches, freeBytes) = ([[JournalEntry]](), 0)
        for entry in entries {
            let size = entry.encoded().count
            if size > freeBytes {
                batches.append([])
                freeBytes = Self.batchBytes
            }
            batches[batches.count - 1].append(entry)
            // A restart has a commit of its own.
            freeBytes = entry.kind == .restart ? 0 : freeBytes - size
        }
        var line = self
        return batches.map { batch in
            let (commit, _, value) = JournalCommit.appending(
                batch, to: line, token: token, isStrict: isStrict, atMs: atMs)
            line.append(commit)
            return (commit, value)
        }
    }
}
