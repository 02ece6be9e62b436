import JSON
import ServiceKit

extension JournalEntry {
    /// Lets this operation begin although later ones are recorded. A replay would otherwise take it for inserted code.
    var gap: JournalEntry { JournalEntry(name, kind, .reset) }

    /// A gap for an outcome on which later operations may depend. It lets a worker see whether the new one differs.
    var gapWithOutcome: JournalEntry {
        var entry = gap
        (entry.value, entry.metadata) = (value, ["original_status": .string(status.rawValue)])
        return entry
    }
}

extension JournalLine {
    /// A commit of the node's own has at most this many bytes of entries, unless a single entry is larger.
    private static let batchBytes = 128 << 10

    /// The entries with which a fork begins: the outcomes that were recorded before an operation began, or with nil all
    /// outcomes. They keep their order, on which the winner of a race depends, and the version of their code.
    ///
    /// Any other operation that had begun leaves a `gap`. A detached call is copied in its present state, which may be
    /// `open`, at the place where it began.
    func entriesToFork(before end: Operation?) -> [JournalEntry] {
        let earlier = commits.lazy.flatMap(\.entries).prefix(end?.position ?? .max)
        var (found, names, version) = ([JournalEntry](), Set<Name>(), Name?.none)
        for (position, entry) in earlier.enumerated() {
            if entry.kind == .restart { found.append(entry) }
            if entry.kind == .attempt, entry.version != version {
                var attempt = JournalEntry(entry.name, .attempt, .completed)
                (attempt.version, attempt.author, version) = (entry.version, entry.author, entry.version)
                found.append(attempt)
            }
            // The entries before an operation's position have been reset.
            guard entry.kind.isOperation, let operation = operations[entry.name], operation.position <= position else {
                continue
            }
            let isOutcome = entry.status != .open && operation.entry.status == entry.status
            let isStart = entry.isDetached && [.open, .completed].contains(operation.entry.status)
            if isOutcome || isStart, names.insert(entry.name).inserted { found.append(operation.entry) }
        }
        for entry in earlier where entry.kind.isOperation && names.insert(entry.name).inserted {
            found.append(entry.gap)
        }
        return found
    }

    /// The commits that append any number of entries to this line, each with the value of its field.
    func commits(adding entries: [JournalEntry], token: FencingToken, isStrict: Bool, atMs: UInt64)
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
