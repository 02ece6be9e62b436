import JSON
import ServiceKit

/// A sequence of commits, each of which names the one before it, and the operations that they add up to.
struct JournalLine: Equatable, Sendable {
    /// All entries with one name, folded into one.
    struct Operation: Sendable {
        fileprivate(set) var entry: JournalEntry
        /// The number of entries before its first one.
        let position: Int
        /// When its first and its latest status were recorded, in milliseconds since the Unix epoch.
        fileprivate(set) var begunMs: UInt64
        fileprivate(set) var recordedMs: UInt64
        /// The value of `RunHistory.runs` when its latest status was recorded.
        fileprivate(set) var run = 0
        /// The `restarts` of its line.
        fileprivate(set) var restarts = 0

        /// When a sleep ends or a wait times out, in milliseconds since the Unix epoch.
        var dueMs: UInt64? { entry.timeoutMs.map { begunMs + $0 } }
    }

    /// An open wait in a compact form, because each collection looks at all of them.
    private struct Wait: Sendable {
        let name: Name, kind: JournalEntry.Kind, child: Name?
        let begunMs: UInt64
        var dueMs: UInt64?
    }

    private(set) var commits: [JournalCommit] = []
    private(set) var operations: [Name: Operation] = [:]
    /// The names of the operations for which the node has yet to supply an outcome.
    private(set) var openWaitNames: Set<Name> = []
    /// In the order in which they began.
    private var waits: [Wait] = []
    /// `Operation.dueMs` of those that have one.
    private var dueTimes: [Name: UInt64] = [:]
    /// The ids of the events and messages that have ended waits.
    private(set) var consumed: Set<Name> = []
    /// The children of the calls that were reset.
    private(set) var resetChildren: Set<Name> = []
    /// The `answerKey` of each open question.
    private(set) var answerKeys: [Name: Name] = [:]
    /// Every question that was asked, also those that were reset since.
    private(set) var askedQuestions: Set<AskedQuestion> = []
    /// The latest entry of the kind `attempt`, or a restart, which carries its settings.
    private(set) var attempt: JournalEntry?
    private(set) var entryCount = 0, byteCount = 0, weight = 0
    private(set) var history = RunHistory()
    /// The token of the latest commit that has ended an operation or restarted the function.
    private(set) var progressToken: FencingToken?
    /// The restart on another side of a partition that has deleted this line's beginning. It lists the messages and
    /// the detached children of that part.
    private(set) var deletingRestart: JournalEntry?

    init() {}

    init(_ commits: some Sequence<JournalCommit>, deletingRestart: JournalEntry? = nil) {
        self.deletingRestart = deletingRestart
        consumed = Set(retainedMessages.map(\.key))
        for commit in commits { append(commit) }
    }

    /// The id of a commit covers all commits before it.
    static func == (a: Self, b: Self) -> Bool { a.head == b.head }

    /// The last commit; nil for an empty line.
    var head: JournalCommit.ID? { commits.last?.id }
    var restarts: Int { commits.first?.restarts ?? 0 }
    var retainedMessages: [RetainedMessage] { restartEntry?.messages ?? [] }
    /// Whether its beginning is missing, so that it cannot be replayed.
    var isPartial: Bool { deletingRestart != nil }

    /// In the order in which they began.
    var openWaits: [Operation] { waits.compactMap { operations[$0.name] } }
    var awaitedChildren: [Name] { waits.compactMap { $0.child } }

    /// The open waits, except for the calls of running children and the sleeps that end after a time.
    func waitsToCheck(endedChildren: Set<Name>, atMs: UInt64) -> some Sequence<Operation> {
        let found = waits.filter { wait in
            if let child = wait.child { return endedChildren.contains(child) }
            return wait.kind != .sleep || wait.dueMs ?? 0 <= atMs
        }
        return found.lazy.compactMap { operations[$0.name] }
    }

    var awaitsOnlyShielded: Bool {
        !waits.isEmpty && waits.allSatisfy { operations[$0.name]?.entry.isShielded == true }
    }

    /// When the next sleep ends or wait times out.
    func nextDueMs(after nowMs: UInt64) -> UInt64? { dueTimes.values.lazy.filter { $0 > nowMs }.min() }

    /// Moves the beginning of each open sleep that was recorded after `limitMs` to `correctedMs` of its commit.
    mutating func backdateSleeps(after limitMs: UInt64, to correctedMs: (JournalCommit) -> UInt64) {
        for (at, wait) in waits.enumerated() where wait.kind == .sleep && wait.begunMs > limitMs {
            guard let commit = commits.last(where: { $0.atMs == wait.begunMs }) else { continue }
            operations[wait.name]?.begunMs = correctedMs(commit)
            waits[at].dueMs = operations[wait.name]?.dueMs
            dueTimes[wait.name] = waits[at].dueMs
        }
    }

    /// The index in `commits`; nil for a commit that is not on this line.
    func index(of id: JournalCommit.ID) -> Int? {
        let index = id.number - (commits.first?.id.number ?? 0)
        return commits.indices.contains(index) && commits[index].id == id ? index : nil
    }

    mutating func append(_ commit: JournalCommit) {
        commits.append(commit)
        if commits.count == 1 { consumed = Set(retainedMessages.map(\.key)) }
        (byteCount, weight) = (byteCount + commit.byteCount, weight + commit.weight)
        for entry in commit.entries {
            // No claim has the lowest token, so only a fork writes with it.
            history.add(entry, after: operations[entry.name]?.entry.status, isCopy: commit.token == .lowest)
            if entry.kind.isOperation { apply(entry, atMs: commit.atMs) }
            if entry.kind == .attempt || entry.kind == .restart { attempt = entry }
            if entry.kind == .restart || entry.kind.isOperation && entry.status != .open {
                progressToken = commit.token
            }
            entryCount += 1
        }
    }

    private mutating func apply(_ entry: JournalEntry, atMs: UInt64) {
        let known = operations.removeValue(forKey: entry.name)
        consumed.subtract(known?.entry.consumed ?? [])
        if entry.status != .open, openWaitNames.remove(entry.name) != nil,
            let at = waits.firstIndex(where: { $0.name == entry.name })
        {
            dueTimes[waits.remove(at: at).name] = nil
        }
        answerKeys[entry.name] = nil
        guard entry.status != .reset else {
            if let child = known?.entry.child { resetChildren.insert(child) }
            return
        }
        var operation = known ?? Operation(entry: entry, position: entryCount, begunMs: atMs, recordedMs: atMs)
        if entry.status != known?.entry.status || entry.status == .open { operation.run = history.runs }
        if entry.status != operation.entry.status { operation.recordedMs = atMs }
        operation.entry.update(with: entry)
        operation.restarts = restarts
        consumed.formUnion(operation.entry.consumed)
        if entry.kind.isWait, entry.status == .open, openWaitNames.insert(entry.name).inserted {
            waits.append(
                Wait(
                    name: entry.name, kind: entry.kind, child: operation.entry.child, begunMs: operation.begunMs,
                    dueMs: operation.dueMs))
            dueTimes[entry.name] = operation.dueMs
        }
        if entry.kind == .question, entry.status == .open {
            answerKeys[entry.name] = Self.answerKey(for: operation.entry, restarts: restarts)
            askedQuestions.insert(AskedQuestion(operation))
        }
        operations[entry.name] = operation
    }
}
