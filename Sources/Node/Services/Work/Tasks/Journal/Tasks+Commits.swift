import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The coordinator's part in appending to a journal (docs/internals/journal.md).
extension Tasks {
    /// Appends entries of the node's own, such as `accept` and `reset`, to the line that counts. Call it at the task's
    /// coordinator. No limit applies, so that an operator can always continue a task.
    @discardableResult
    static func append(_ entries: [JournalEntry], to state: TaskState, _ tx: inout Transaction)
        throws(NodeError) -> JournalCommit.ID
    {
        let (commit, field, value) = JournalCommit.appending(
            entries, to: state.record.line, token: state.highest?.token ?? .lowest, isStrict: state.terms.strict,
            atMs: tx.nowMs)
        try write([.set(field: field, value: value)], in: state, &tx)
        return commit.id
    }

    /// The proposal for a strict task whose claim or commit a majority has yet to store.
    static let awaitsMajority: JSONValue = "majority"

    /// The proposal for any other task: the response, which waits until a second node has the commit.
    struct UncopiedCommit: JSONRecord {
        var page = JournalPage()
        /// The commit's field, if the coordinator has received the request itself.
        var field: String?

        static let fields: [JSONField<Self>] = [
            .inline(\.page), .ifSet("field", \.field, .text),
        ]
    }

    mutating func commit(_ request: JournalAppend, _ tx: inout Transaction) throws(NodeError) -> Response<JournalPage> {
        let commit: JournalCommit?
        // No state may be alive when it is read again, or the cached journal would be copied as it grows.
        if let (state, claim) = try ownClaim(for: request, &tx) {
            commit = try record(request, under: claim, in: state, &tx)
        } else {
            return .proposed(Self.awaitsMajority)
        }
        guard commit?.proposedRoot == nil else { return try self.commit(request, &tx) }
        let state = try state(of: request.task, tx)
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
        page.hasMore = request.body.collects && hasOutcome(state, tx)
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
    private mutating func ownClaim(for request: JournalAppend, _ tx: inout Transaction) throws(NodeError)
        -> (state: TaskState, claim: TaskClaim)?
    {
        let (task, token, agent) = (request.task, request.body.token, try tx.agent(or: request.body.agent))
        let lost = {
            NodeError(
                .claimLost, "\(agent.shown) does not hold task \(task.shown) under this token; stop working on it")
        }
        guard let state = try find(task, tx), let claim = state.active, claim.isGranted, claim.covers(agent, token)
        else { throw lost() }
        if state.offer?.voidAttempts.contains(where: { $0.covers(agent, token) }) == true { throw lost() }
        guard claim.isProposal || claim.holds(at: tx.nowMs) else { throw lost() }
        try tx.agents.checkMayWork(for: state.terms.skills)
        guard state.terms.strict || claim.node != tx.cluster.me else { return (state, claim) }
        var decider = Self.decider(of: state, decides: true, &tx)
        try decider.checkMajority()
        guard !claim.isProposal else { return nil }
        if state.terms.strict, decider.cluster.mayConfirm(claim) {
            return try Self.finishRestart(of: state, under: claim, &tx) ? (self.state(of: task, tx), claim) : nil
        }
        try apply(.adopt, to: &decider, &tx)
        guard !state.terms.strict, let adopted = decider.state.active else { return nil }
        return (try self.state(of: task, tx), adopted)
    }

    /// Writes the commit of a request, or finds it if the request is repeated. Nil if there is nothing to write.
    private mutating func record(
        _ request: JournalAppend, under claim: TaskClaim, in state: TaskState, _ tx: inout Transaction
    )
        throws(NodeError) -> JournalCommit?
    {
        let (line, digest) = (state.record.line, request.digest(under: claim))
        if let known = line.commit(repeatedBy: digest, after: request.body.after) {
            // A commit from an earlier term is safe only below one from this term (Raft, section 5.4.2).
            if state.terms.strict, line.commits.last?.token ?? .lowest < claim.token {
                try Self.append([], to: state, &tx)
            }
            return known
        }
        guard request.body.after == line.head else {
            journalCounters.changed += 1
            throw .journalChanged(state)
        }
        var draft = try JournalDraft(request.body.entries.map(\.entry), by: claim.agent, after: line) {
            workflows.endedChildren(among: [$0], tx).isEmpty
        }
        if draft.isRestart {
            draft.retain(state.inbox.messagesToRetain(after: line, &tx))
        } else if request.body.collects {
            try collect(into: &draft, state, tx)
        }
        guard !draft.entries.isEmpty else { return nil }
        try state.checkRoomToAdvance(tx)
        try checkMemory(for: draft, of: state, tx)
        try beginWaits(of: &draft, request, in: state, by: claim.agent, &tx)
        let root = draft.isRestart && state.terms.strict ? draft.entries : nil
        let (commit, field, value) = JournalCommit.appending(
            root == nil ? draft.entries : [], to: line, token: claim.token, isStrict: state.terms.strict,
            request: digest, proposedRoot: root, atMs: tx.nowMs)
        try Self.write([.set(field: field, value: value)], in: state, &tx)
        if commit.restarts != nil { try Self.deleteJournal(of: state, before: draft.entries[0], &tx) }
        if draft.isRestart { Self.warnOfSkippedEvents(after: draft.entries[0], of: state, under: claim, &tx) }
        Self.countDirectCalls(in: draft.entries, of: state, under: claim, &tx)
        journalCounters.commits += 1
        journalCounters.entries += draft.entries.count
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
    private func checkMemory(for draft: JournalDraft, of state: TaskState, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        guard draft.firstWork != nil || draft.byteCount > 32 << 10 else { return }
        guard state.offer == nil else {
            do throws(NodeError) { try workflows.reserve(commitOf: draft.byteCount, for: state.id, tx) } catch {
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
        let head = last.token < claim.token ? try append([], to: state, &tx) : last.id
        let headField = address.prefix + TaskField.journal.prefix + head.text
        guard tx.cluster.isStored(headField, of: address.kind, address.key, by: .majority) else { return false }
        // It takes the place of the proposal, so that a repetition of the request finds it.
        let (_, field, value) = JournalCommit.appending(
            [root], to: JournalLine(commits[..<at]), token: claim.token, isStrict: true, request: commits[at].request,
            atMs: tx.nowMs)
        try write([.set(field: field, value: value)], in: state, &tx)
        try deleteJournal(of: state, before: root, &tx)
        return true
    }

    /// Deletes the commits before a restart, with their answers and the received messages that it does not retain.
    private static func deleteJournal(of state: TaskState, before restart: JournalEntry, _ tx: inout Transaction)
        throws(NodeError)
    {
        try delete(fields: state.record.journal.fields, of: state, &tx)
        try state.inbox.delete(state.record.line.consumed.subtracting(restart.messages.map(\.key)), &tx)
        try delete(answers: state.record.answers.keys, of: state, &tx)
    }

    /// Skips the fields that a retry has left in a blob. The names are without the `TaskAddress.prefix`.
    static func delete(fields: [String], of state: TaskState, _ tx: inout Transaction) throws(NodeError) {
        let (address, batchSize) = (state.address, 1_000)
        let held = fields.filter { tx.documents.value(of: address.prefix + $0, in: address.document) != nil }
        for start in stride(from: 0, to: held.count, by: batchSize) {
            try write(held[start...].prefix(batchSize).map { .unset(field: $0) }, in: state, &tx)
        }
    }
}
