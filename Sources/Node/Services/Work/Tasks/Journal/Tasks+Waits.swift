import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The operations whose outcomes the node supplies.
///
/// Nothing is written when a wait ends. Every node can see that from the child, the inbox or its clock, and the outcome
/// enters the journal only when a worker collects it. So a line has one writer, and its head stays valid for a function
/// that is cached in a worker.
extension Tasks {
    /// The latest `ready` that was sent to a worker.
    struct ReadyNotice: Sendable {
        let head: JournalCommit.ID?, atMs: UInt64, pauseMs: UInt64
    }

    /// The size limit for a commit with several outcomes. A single outcome may be larger.
    private static let maximumCollectedBytes = 128 << 10
    private static let readyPausesMs: ClosedRange<UInt64> = 50...10_000

    static func outcomeKey(_ task: Name) -> WaitKey { .condition("outcome", task) }

    /// Starts the children and announces the questions of a draft.
    mutating func beginWaits(
        of draft: inout JournalDraft, _ request: JournalAppend, in state: TaskState, by agent: Name,
        _ tx: inout Transaction
    ) throws(NodeError) {
        // A wait that is cancelled from the start has no effect.
        let begun = draft.beginnings.filter { state.cancellation == nil || draft.entries[$0].isShielded }
        let calls = begun.filter { draft.entries[$0].kind == .call }
        let author = (tx.call.attachment as? JSONValue)?["author"] ?? .null
        func forEntry(_ at: Int, _ work: (JournalEntry, CallRequest) throws -> Void) throws(NodeError) {
            do {
                var call = request.body.entries[at].call
                call.author = author
                try work(request.body.entries[at].entry, call)
            } catch {
                let error = NodeError(error)
                throw error.category == .notReady || error.code == .paused ? error : error.located(at: "entries[\(at)]")
            }
        }
        // A refused entry must not leave the effects of those before it. A single one is checked as it begins.
        for (earlier, at) in calls.enumerated() where begun.count > 1 {
            try forEntry(at) { try workflows.checkCall($0, $1, after: earlier, of: state, tx) }
        }
        for at in begun where draft.entries[at].kind == .question {
            try announce(question: draft.entries[at], of: state, by: agent, &tx)
        }
        for at in calls { try forEntry(at) { draft.setChild(try workflows.beginCall($0, $1, of: state, &tx), at: at) } }
    }

    /// Adds the outcomes that are ready, in the order in which their waits began.
    func collect(into draft: inout JournalDraft, _ state: TaskState, _ tx: borrowing Transaction) throws(NodeError) {
        let (slice, before) = (tx.meter.slice(), draft.entries.count)
        var taken: Set<Name> = []
        for wait in waitsToCheck(of: state, tx) where !draft.changes(wait.entry.name) {
            let count = draft.entries.count - before
            guard count == 0 || count < JournalAppend.maximumEntries && !tx.meter.isOver(slice) else { return }
            guard let outcome = try outcome(of: wait, taken: taken, in: state, tx),
                taken.isDisjoint(with: outcome.consumed)
            else { continue }
            guard draft.add(outcome: outcome, of: wait.entry, maximumBytes: Self.maximumCollectedBytes) else { return }
            taken.formUnion(outcome.consumed)
        }
    }

    private func outcome(
        of wait: JournalLine.Operation, taken: Set<Name>, in state: TaskState, _ tx: borrowing Transaction
    ) throws(NodeError) -> JournalEntry? {
        guard wait.entry.child != nil else { return state.outcome(of: wait, taken: taken, nowMs: tx.nowMs) }
        return try workflows.outcome(ofCall: wait.entry, of: state, tx)
    }

    /// The waits that may have an outcome. A cancellation can end any sleep.
    private func waitsToCheck(of state: TaskState, _ tx: borrowing Transaction) -> some Sequence<JournalLine.Operation>
    {
        let line = state.lineByCurrentClock(tx)
        let ended = workflows.endedChildren(among: line.awaitedChildren, tx)
        return line.waitsToCheck(endedChildren: ended, atMs: state.cancellation == nil ? tx.nowMs : .max)
    }

    /// Whether a worker could collect an outcome now. It reads no child.
    func hasOutcome(_ state: TaskState, _ tx: borrowing Transaction) -> Bool {
        let nowMs = tx.nowMs
        return waitsToCheck(of: state, tx).contains {
            $0.entry.child != nil || state.outcome(of: $0, taken: [], nowMs: nowMs) != nil
        }
    }

    /// See `TaskState.awaitsAbsentCallee`.
    func awaitsAbsentCallee(_ state: TaskState, _ tx: borrowing Transaction) -> Bool {
        guard state.cancellation != nil else { return false }
        let calls = state.record.line.openWaits.map(\.entry).filter { !$0.isDetached }
        return workflows.awaitsAgent(below: calls.compactMap(\.child), tx)
    }

    /// Notifies the worker of a task that it can collect an outcome, if it is connected to this node.
    ///
    /// - Parameter timerMs: The deadline whose timer has fired, if any. It can be slightly ahead of the clock.
    /// - Returns: The time of the next check, in milliseconds since the Unix epoch.
    mutating func watchWaits(of state: TaskState, timerMs: UInt64?, _ tx: inout Transaction) -> UInt64? {
        guard state.record.journal.hasOpenWaits, !state.status.isFinal, case let line = state.lineByCurrentClock(tx),
            !line.openWaitNames.isEmpty
        else { return nil }
        if state.isActive { tx.wake(Self.outcomeKey(state.id)) }
        let nowMs = max(tx.nowMs, timerMs ?? 0)
        guard let sent = deliveries[state.id], tx.clients.sessions[sent.session] != nil, hasOutcome(state, tx) else {
            return line.nextDueMs(after: tx.nowMs).map { max($0, nowMs + 1) }
        }
        // The notice is repeated, because the coordinator may see the outcome a little later than this node.
        var pauseMs = Self.readyPausesMs.lowerBound
        if let last = sent.ready, last.head == line.head {
            guard last.atMs + last.pauseMs <= nowMs else { return last.atMs + last.pauseMs }
            pauseMs = min(2 * last.pauseMs, Self.readyPausesMs.upperBound)
        }
        deliveries[state.id]?.ready = ReadyNotice(head: line.head, atMs: nowMs, pauseMs: pauseMs)
        tx.clients.send("ready", to: sent.session) { $0.append(member: "task", canonical: state.id.canonical) }
        return nowMs + pauseMs
    }
}

extension TaskState {
    /// Whether it needs no agent until one of its waits ends.
    var isSuspended: Bool { record.isSuspended && !hasOutcome && !isCancellationUnseen }

    /// Its line, in which no sleep begins in the future. One would if the clock has been set back since.
    fileprivate func lineByCurrentClock(_ tx: borrowing Transaction) -> JournalLine {
        var line = record.line
        line.backdateSleeps(after: tx.nowMs + Leads.toleranceMs) { commit in
            let stamp = tx.documents.field(address.prefix + commit.field, of: address.document)?.stamp
            return stamp.map { tx.pastWallMs(of: $0) } ?? commit.atMs
        }
        return line
    }

    /// The outcome of a wait that has no child; nil if there is none yet. `taken` has the messages of this commit.
    func outcome(of wait: JournalLine.Operation, taken: Set<Name>, nowMs: UInt64) -> JournalEntry? {
        let (entry, isDue) = (wait.entry, wait.dueMs ?? .max <= nowMs)
        if !entry.isShielded, let cancellation { return entry.ending(.cancelled, cancellation.failure) }
        switch entry.kind {
        case .sleep: return isDue ? entry.ending(.completed) : nil
        case .receive, .question:
            if let outcome = inboxOutcome(of: wait, taken: taken) { return outcome }
            guard isDue else { return nil }
            return entry.ending(.failed, WorkFailure(.timeout, "nothing has arrived in \(entry.timeoutMs ?? 0) ms"))
        case .call: return entry.ending(.cancelled, WorkFailure(.cancelled, "it began after a cancellation"))
        case .step, .marker, .attempt, .restart, .accept: return nil
        }
    }
}

extension TaskRecord {
    /// Whether its agent has returned it until one of its waits ends, which may have happened since.
    var isSuspended: Bool {
        guard journal.hasOpenWaits, !isCompleted, let decision, decision.isSuspension else { return false }
        let line = line
        return decision.journal == line.head && !line.openWaitNames.isEmpty
    }

    /// Whether it is open and not suspended. After a bug, it waits for an agent with other code.
    var awaitsAgent: Bool { !isCompleted && decisionState ?? .open == .open && !isSuspended }

    /// Its first open waits, for people.
    var waitsDescription: String {
        let waits = line.openWaits
        let shown = waits.prefix(3).map { wait -> String in
            var text = "\(wait.entry.kind.rawValue) \(wait.entry.name)"
            if let child = wait.entry.child { text += " (\(child))" }
            if let dueMs = wait.dueMs { text += " until \(ISOTime.text(milliseconds: dueMs))" }
            return text
        }
        return shown.joined(separator: "; ") + (waits.count > 3 ? "; and \(waits.count - 3) more" : "")
    }
}
