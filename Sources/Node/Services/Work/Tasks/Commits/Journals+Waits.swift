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
extension Journals {
    /// The size limit for a commit with several outcomes. A single outcome may be larger.
    private static let maximumCollectedBytes = 128 << 10

    /// Starts the children and announces the questions of a draft.
    func beginWaits(
        of draft: inout JournalDraft, _ request: JournalAppend, in state: TaskState, by agent: Name,
        _ outputs: inout Outputs, _ registry: inout TaskRegistry, _ tx: inout Transaction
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
            try forEntry(at) {
                try Calls.checkCall($0, $1, after: earlier, of: state, &registry.workflows.executions, tx)
            }
        }
        for at in begun where draft.entries[at].kind == .question {
            try TaskQuestions.announce(question: draft.entries[at], of: state, by: agent, &outputs, &tx)
        }
        for at in calls {
            try forEntry(at) {
                draft.setChild(try Calls.beginCall($0, $1, of: state, &registry.workflows.executions, &tx), at: at)
            }
        }
    }

    /// Adds the outcomes that are ready, in the order in which their waits began.
    func collect(
        into draft: inout JournalDraft, _ state: TaskState, _ registry: borrowing TaskRegistry,
        _ tx: borrowing Transaction
    ) throws(NodeError) {
        let (slice, before) = (tx.meter.slice(), draft.entries.count)
        var taken: Set<Name> = []
        for wait in registry.waitsToCheck(of: state, tx) where !draft.changes(wait.entry.name) {
            let count = draft.entries.count - before
            guard count == 0 || count < JournalAppend.maximumEntries && !tx.meter.isOver(slice) else { return }
            guard let outcome = try outcome(of: wait, taken: taken, in: state, registry, tx),
                taken.isDisjoint(with: outcome.consumed)
            else { continue }
            guard draft.add(outcome: outcome, of: wait.entry, maximumBytes: Self.maximumCollectedBytes) else { return }
            taken.formUnion(outcome.consumed)
        }
    }

    private func outcome(
        of wait: JournalLine.Operation, taken: Set<Name>, in state: TaskState, _ registry: borrowing TaskRegistry,
        _ tx: borrowing Transaction
    ) throws(NodeError) -> JournalEntry? {
        guard wait.entry.child != nil else { return state.outcome(of: wait, taken: taken, nowMs: tx.nowMs) }
        return try Calls.outcome(ofCall: wait.entry, of: state, &registry.workflows.executions, tx)
    }

    /// See `TaskState.awaitsAbsentCallee`.
    func awaitsAbsentCallee(_ state: TaskState, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction) -> Bool
    {
        guard state.cancellation != nil else { return false }
        let calls = state.record.line.openWaits.map(\.entry).filter { !$0.isDetached }
        return Calls.awaitsAgent(below: calls.compactMap(\.child), &registry.workflows.executions, tx)
    }
}

extension TaskState {
    /// Whether it needs no agent until one of its waits ends.
    var isSuspended: Bool { record.isSuspended && !hasOutcome && !isCancellationUnseen }

    /// Its line, in which no sleep begins in the future. One would if the clock has been set back since.
    func lineByCurrentClock(_ tx: borrowing Transaction) -> JournalLine {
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
