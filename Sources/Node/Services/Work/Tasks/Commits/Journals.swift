import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Appends to the journals of tasks, and reports the lines that a partition has abandoned
/// (docs/internals/journal.md).
struct Journals: ~Copyable, Sendable {
    /// When to report the abandoned lines of a task, in milliseconds since the Unix epoch.
    private var dueReports: [Name: UInt64] = [:]

    private(set) var counters = (commits: 0, entries: 0, changed: 0)

    /// The proposal for a strict task whose claim or commit a majority has yet to store.
    static let awaitsMajority: JSONValue = "majority"

    /// A merge arrives in pieces, so the winning line may be the shorter one at first.
    private static let reportDelayMs: UInt64 = 250

    static let retryMs: UInt64 = 1_000

    /// The proposal for any other task: the response, which waits until a second node has the commit.
    struct UncopiedCommit: JSONRecord {
        var page = JournalPage()
        /// The commit's field, if the coordinator has received the request itself.
        var field: String?

        static let fields: [JSONField<Self>] = [
            .inline(\.page), .ifSet("field", \.field, .text),
        ]
    }

    mutating func commit(
        _ request: JournalAppend, _ outputs: inout Outputs, _ registry: inout TaskRegistry, _ tx: inout Transaction
    ) throws(NodeError) -> Response<JournalPage> {
        let commit: JournalCommit?
        // No state may be alive when it is read again, or the cached journal would be copied as it grows.
        if let (state, claim) = try ownClaim(for: request, &registry, &tx) {
            commit = try record(request, under: claim, in: state, &outputs, &registry, &tx)
        } else {
            return .proposed(Self.awaitsMajority)
        }
        guard commit?.proposedRoot == nil else { return try self.commit(request, &outputs, &registry, &tx) }
        let state = try registry.state(of: request.task, tx)
        let line = state.record.line
        let (address, last) = (state.address, line.commits.last)
        var page = JournalPage(head: last?.id, cancellation: state.cancellation)
        page.isNearlyFull = JournalDraft.isNearlyFull(line)
        guard let commit, let last else { return .ok(page) }
        // An error that has lost a secret is returned too, so that the function sees the same as its replay.
        for (at, entry) in commit.entries.enumerated()
        where at >= request.body.entries.count || entry.child != nil || entry.kind == .restart
            || entry.error != request.body.entries[at].entry.error
        {
            page.entries.append(RecordedEntry(entry: entry, atMs: commit.atMs))
        }
        page.hasMore = request.body.collects && registry.hasOutcome(state, tx)
        let field = address.prefix + last.field
        guard !state.terms.strict else {
            let isStored = tx.cluster.isStored(field, of: address.kind, address.key, by: .majority)
            return isStored ? .ok(page) : .proposed(Self.awaitsMajority)
        }
        // A node that has forwarded the request is the second one, once it has applied the commit.
        if case .peer = tx.call.client { return .proposed(UncopiedCommit(page: page).json) }
        guard tx.documents.field(field, of: address.document) != nil,
            !tx.cluster.isStored(field, of: address.kind, address.key, by: .peer)
        else { return .ok(page) }
        return .proposed(UncopiedCommit(page: page, field: field).json)
    }

    /// The request's claim, once this node has granted or renewed it, so that its commits outrank those of earlier
    /// coordinators. Nil until a majority has stored a strict claim, within this node's present `MajorityLease`, and any
    /// proposed restart.
    private func ownClaim(for request: JournalAppend, _ registry: inout TaskRegistry, _ tx: inout Transaction)
        throws(NodeError)
        -> (state: TaskState, claim: TaskClaim)?
    {
        let (task, token, agent) = (request.task, request.body.token, try tx.agent(or: request.body.agent))
        let lost = {
            NodeError(
                .claimLost, "\(agent.shown) does not hold task \(task.shown) under this token; stop working on it")
        }
        guard let state = try registry.find(task, tx), let claim = state.active, claim.isGranted,
            claim.covers(agent, token)
        else { throw lost() }
        if state.isVoid(token, of: agent) { throw lost() }
        guard claim.isProposal || claim.holds(at: tx.nowMs) else { throw lost() }
        try tx.agents.checkMayWork(for: state.terms.skills)
        guard state.terms.strict || claim.node != tx.cluster.me else { return (state, claim) }
        var decider = TaskRegistry.decider(of: state, decides: true, &tx)
        try decider.checkMajority()
        guard !claim.isProposal else { return nil }
        if state.terms.strict, decider.cluster.mayConfirm(claim) {
            return try Self.finishRestart(of: state, under: claim, &tx) ? (registry.state(of: task, tx), claim) : nil
        }
        try registry.apply(.adopt, to: &decider, &tx)
        guard !state.terms.strict, let adopted = decider.state.active else { return nil }
        return (try registry.state(of: task, tx), adopted)
    }

    /// Writes the commit of a request, or finds it if the request is repeated. Nil if there is nothing to write.
    private mutating func record(
        _ request: JournalAppend, under claim: TaskClaim, in state: TaskState, _ outputs: inout Outputs,
        _ registry: inout TaskRegistry, _ tx: inout Transaction
    )
        throws(NodeError) -> JournalCommit?
    {
        let (line, digest) = (state.record.line, request.digest(under: claim))
        if let known = line.commit(repeatedBy: digest, after: request.body.after) {
            // A commit from an earlier term is safe only below one from this term (Raft, section 5.4.2).
            if state.terms.strict, line.commits.last?.token ?? .lowest < claim.token {
                try TaskRegistry.append([], to: state, &tx)
            }
            return known
        }
        guard request.body.after == line.head else {
            counters.changed += 1
            throw .journalChanged(state)
        }
        var draft = try JournalDraft(request.body.entries.map(\.entry), by: claim.agent, after: line) {
            registry.workflows.executions.endedChildren(among: [$0], tx).isEmpty
        }
        if draft.isRestart {
            draft.retain(state.inbox.messagesToRetain(after: line, &tx))
        } else if request.body.collects {
            try collect(into: &draft, state, registry, tx)
        }
        guard !draft.entries.isEmpty else { return nil }
        try state.checkRoomToAdvance(tx)
        try checkMemory(for: draft, of: state, registry, tx)
        try beginWaits(of: &draft, request, in: state, by: claim.agent, &outputs, &registry, &tx)
        let root = draft.isRestart && state.terms.strict ? draft.entries : nil
        let (commit, field, value) = JournalCommit.appending(
            root == nil ? draft.entries : [], to: line, token: claim.token, isStrict: state.terms.strict,
            request: digest, proposedRoot: root, atMs: tx.nowMs)
        try TaskRegistry.write([.set(field: field, value: value)], in: state, &tx)
        if commit.restarts != nil { try Self.deleteJournal(of: state, before: draft.entries[0], &tx) }
        if draft.isRestart { Self.warnOfSkippedEvents(after: draft.entries[0], of: state, under: claim, &tx) }
        TaskUsage.countDirectCalls(in: draft.entries, of: state, under: claim, &tx)
        counters.commits += 1
        counters.entries += draft.entries.count
        return commit
    }

    /// Logs a line for each floor that a restart has raised over events that the function may not have received.
    private static func warnOfSkippedEvents(
        after restart: JournalEntry, of state: TaskState, under claim: TaskClaim, _ tx: inout Transaction
    ) {
        let earlier = (state.record.line.restartEntry?.events ?? []).filter(\.isFloor)
        for floor in restart.events where floor.forgottenCount > 0 {
            guard earlier.first(where: { $0.topic == floor.topic })?.forgottenCount != floor.forgottenCount
            else { continue }
            let (topic, time) = (floor.topic?.shown ?? "any topic", tx.wallMs(of: floor.stamp))
            var line = LogLine()
            line.level = .warn
            line.message =
                "a restart remembers only \(EventMark.maximumFingerprints) received events, so waits now skip all "
                + "events on \(topic) up to \(ISOTime.text(milliseconds: time)); publish any unreceived ones again "
                + "with new ids, or send messages, which are never skipped"
            do throws(NodeError) { try line.publish(for: state, attempt: claim.attempt, by: claim.agent, &tx) } catch {
                tx.log(.warning, "task \(state.id.shown): \(line.message)")
            }
        }
    }

    /// The engine exempts small writes of running work from its memory limits, but a journal has thousands of those.
    /// Small commits without new work stay exempt, so that a function can always clean up.
    private func checkMemory(
        for draft: JournalDraft, of state: TaskState, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction
    )
        throws(NodeError)
    {
        guard draft.firstWork != nil || draft.byteCount > 32 << 10 else { return }
        guard state.hasOwnDocument else {
            do throws(NodeError) {
                try Steps.reserve(commitOf: draft.byteCount, for: state.id, &registry.workflows.executions, tx)
            } catch {
                guard error.code == .tooLarge else { throw error }
                // Outcomes are not refused, because their waits would never end.
                if let at = draft.firstWork { throw error.located(at: "entries[\(at)]") }
            }
            return
        }
        let (limit, owner) = (tx.settings.documentsBytes, tx.documents.owner(of: state.address.document))
        let held = owner.map { tx.documents.byteCount(of: $0) } ?? 0
        guard held <= limit / 4 * 3 else {
            throw NodeError(.limitReached, "the poster of task \(state.id.shown) has no memory left for its journal")
                .because(
                    .ownerShareExceeded, advice: "it must delete some data (`hypha usage` shows it), and retry the task"
                )
        }
        guard tx.documents.usedBytes > limit / 4 * 5 else { return }
        throw NodeError(
            .limitReached,
            "there is no memory for the journal of task \(state.id.shown); delete some data (`hypha usage` shows it), "
                + "or start the nodes with a larger --documents-bytes, and send the request again")
    }

    /// Carries out the restart that a strict line proposes, if any. Returns false while that has to wait for a majority.
    ///
    /// A restart deletes its line and outranks it. So it must wait until no later coordinator can continue that line.
    private static func finishRestart(of state: TaskState, under claim: TaskClaim, _ tx: inout Transaction)
        throws(NodeError) -> Bool
    {
        let (commits, address) = (state.record.line.commits, state.address)
        guard let at = commits.lastIndex(where: { $0.request != nil }), let root = commits[at].proposedRoot?.first,
            let last = commits.last
        else { return true }
        let head = last.token < claim.token ? try TaskRegistry.append([], to: state, &tx) : last.id
        let headField = address.prefix + TaskField.journal.prefix + head.text
        guard tx.cluster.isStored(headField, of: address.kind, address.key, by: .majority) else { return false }
        // It takes the place of the proposal, so that a repetition of the request finds it.
        let (_, field, value) = JournalCommit.appending(
            [root], to: JournalLine(commits[..<at]), token: claim.token, isStrict: true, request: commits[at].request,
            atMs: tx.nowMs)
        try TaskRegistry.write([.set(field: field, value: value)], in: state, &tx)
        try deleteJournal(of: state, before: root, &tx)
        return true
    }

    /// Deletes the commits before a restart, with their answers and the received messages that it does not retain.
    private static func deleteJournal(of state: TaskState, before restart: JournalEntry, _ tx: inout Transaction)
        throws(NodeError)
    {
        try TaskQuestions.delete(fields: state.record.journal.fields, of: state, &tx)
        try state.inbox.delete(state.record.line.consumed.subtracting(restart.messages.map(\.key)), &tx)
        try TaskQuestions.delete(answers: state.record.answers.keys, of: state, &tx)
    }

    /// Reports the abandoned lines of a posted task, at its coordinator. Returns the time of the next check.
    mutating func report(_ lines: [AbandonedLine], of state: TaskState, timerMs: UInt64?, _ tx: inout Transaction)
        -> UInt64?
    {
        let nowMs = max(tx.nowMs, timerMs ?? 0)
        var dueMs = min(dueReports.removeValue(forKey: state.id) ?? .max, nowMs + Self.reportDelayMs)
        guard !lines.isEmpty else { return nil }
        if dueMs <= nowMs {
            do throws(NodeError) {
                for line in lines {
                    try tx.report(line.conflict(in: state.id), in: state.address.document, as: line.key)
                }
                return nil
            } catch {
                tx.report(error, while: "reporting a conflict of task \(state.id.shown)")
                dueMs = nowMs + Self.retryMs
            }
        }
        dueReports[state.id] = dueMs
        return dueMs
    }

    mutating func forget(_ task: Name) { dueReports[task] = nil }
}
