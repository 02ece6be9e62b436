import Engine
import ServiceKit

/// The recorded operations of a task's function (docs/internals/journal.md).
///
/// Each commit names its parent, as in Git, so the commits form a tree. The tree branches when both sides of a
/// partition continue. A function only ever sees one `JournalLine` from a root to a leaf, so the outcomes of two sides
/// cannot mix. The value depends on the set of commits, and not on the order in which they are added.
struct TaskJournal: Equatable, Sendable {
    /// One line for each leaf, the highest rank first.
    private(set) var lines: [JournalLine] = []
    /// The commits whose parent is missing, by that parent. It has not been read yet, or a restart has deleted it.
    private(set) var orphans: [JournalCommit.ID: [JournalCommit]] = [:]

    init() {}

    /// The line that an unfinished task continues.
    var leadingLine: JournalLine { lines.first ?? JournalLine() }

    /// Whether any line has one. It copies no line.
    var hasOpenWaits: Bool { lines.indices.contains { !lines[$0].openWaitNames.isEmpty } }

    var hasBranches: Bool { lines.count > 1 || !orphans.isEmpty }

    /// The names of the fields of all commits, in order and without the `TaskAddress.prefix`.
    var fields: [String] { Set((lines.flatMap(\.commits) + orphans.values.joined()).map(\.field)).sorted() }

    func line(endingAt id: JournalCommit.ID) -> JournalLine? {
        for line in lines {
            if line.head == id { return line }
            if let index = line.index(of: id) { return JournalLine(line.commits[...index]) }
        }
        return nil
    }

    /// The remaining commits up to `head` of a line whose beginning a restart has deleted; nil without a restart.
    func partialLine(endingAt head: JournalCommit.ID) -> JournalLine? {
        guard let restart = leadingLine.restartEntry else { return nil }
        var commits = Dictionary(orphans.values.joined().map { ($0.id, $0) }) { first, _ in first }
        var (found, next) = ([JournalCommit](), Optional(head))
        while let id = next, let commit = commits.removeValue(forKey: id) {
            found.append(commit)
            next = commit.parent
        }
        return JournalLine(found.reversed(), deletingRestart: restart)
    }

    /// Takes constant time for a commit that extends a line. Adding a commit again changes nothing.
    mutating func add(_ commit: JournalCommit) {
        var pending = [commit]
        while let commit = pending.popLast() {
            guard !lines.indices.contains(where: { lines[$0].index(of: commit.id) != nil }), attach(commit) else {
                continue
            }
            pending += orphans.removeValue(forKey: commit.id) ?? []
        }
        if lines.count > 1 { lines.sort { $0.outranks($1) } }
    }

    /// Returns false if the commit has to wait for its parent.
    private mutating func attach(_ commit: JournalCommit) -> Bool {
        guard let parent = commit.parent, commit.restarts == nil else {
            lines.append(JournalLine([commit]))
            return true
        }
        if let leaf = lines.indices.first(where: { lines[$0].head == parent }) {
            lines[leaf].append(commit)
        } else if var branch = line(endingAt: parent) {
            branch.append(commit)
            lines.append(branch)
        } else {
            let siblings = orphans[parent, default: []].filter { $0.id != commit.id }
            orphans[parent] = (siblings + [commit]).sorted { $0.id < $1.id }
            return false
        }
        return true
    }
}

extension JournalLine {
    /// A restart wins, because it has deleted the commits before it. Then the longer line wins, which repeats less work.
    /// For a strict task the later claim comes before the length, so that a line that a majority has stored is never
    /// lost (Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", section 5.4.1).
    fileprivate func outranks(_ other: JournalLine) -> Bool {
        guard let a = commits.last, let b = other.commits.last else { return head != nil }
        return (restarts, a.term, a.id.number, a.token, a.id) > (other.restarts, b.term, b.id.number, b.token, b.id)
    }
}

extension JournalCommit {
    fileprivate var term: FencingToken { isStrict ? token : .lowest }
}
