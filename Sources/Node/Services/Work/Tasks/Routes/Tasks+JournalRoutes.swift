import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The journal's API, and the part of the node that receives a request. `Journals` has the coordinator's part.
extension Tasks {
    static let journalRoutes: [Route<Self>] = [
        Route(
            .post, "/api/tasks/{id}/journal", "Append to the journal of a task",
            about: "Only the agent that holds the task can append. The request is safe to repeat. The response comes "
                + "once a second node has the entries, or a majority if the task is `strict`.",
            tag: tag, needs: [.work()], traits: .end,
            statuses: [
                200: "The new head, and the entries that the node has added or completed.", 404: "Unknown task.",
                409: "`journal_changed`, `claim_lost` or `paused`.", 413: "The journal has no room for an entry.",
                503: "The entries may have been recorded. Send the request again.",
                507: "The limit for memory or running executions is reached.",
            ], audit: .exempt(.work),
            coordinated: Coordination(
                by: { try $0.coordinator(ofAppend: $1, &$2) }, confirm: { try $0.acknowledge($1, $2, &$3) })
        ) { (service: inout Self, request: JournalAppend, tx) in try service.handle(request, &tx) }
        .with { $0.body?.isRequired = true },
        Route(
            .get, "/api/tasks/{id}/journal", "Read the journal of a task",
            about: "The entries in their order, for a replay. The node first catches up with its peers.", tag: tag,
            needs: [], statuses: [200: "Whole commits.", 404: "Unknown task.", 409: "`after` is not in the journal."]
        ) { (service: inout Self, query: JournalQuery, tx) in try service.journal(query, &tx) },
        Route(
            .get, "/api/tasks/{id}/steps", "List the operations of a task",
            about: "In the order in which they began. Those from the losing side of a partition come last.", tag: tag,
            needs: [], statuses: [404: "Unknown task."]
        ) { (service: inout Self, query: StepQuery, tx) in try service.steps(query, tx) },
    ]

    static let journalCommand = Command<Self>(
        "journal", reply: .data("recorded"), needs: [], traits: .end, audit: .exempt(.work),
        coordinated: Coordination(
            by: { try $0.coordinator(ofAppend: $1.request, &$2) }, confirm: { try $0.acknowledge($1.request, $2, &$3) })
    ) { (service: inout Self, message: JournalAppend.Message, tx) in try service.handle(message.request, &tx) }

    // MARK: - Appending

    /// A forwarded request cannot wait, so it does that first, at the node that has received it. From then on it has an
    /// attachment, which also carries the author of its calls.
    private static func isForCoordinator(_ tx: borrowing Transaction) -> Bool { tx.call.attachment is JSONValue }

    private mutating func coordinator(ofAppend request: JournalAppend, _ tx: inout Transaction) throws -> Coordinator? {
        _ = try Self.reporter(request.body.agent, tx)
        if !Self.isForCoordinator(tx), try wait(before: request, &tx) != nil { return nil }
        var coordinator = try registry.coordinator(of: request.task, needing: [.work], tx)
        coordinator.isStrict = try registry.find(request.task, tx)?.terms.strict ?? false
        let hasCalls = request.body.entries.contains { $0.entry.kind == .call }
        coordinator.attachment = .members(["author": hasCalls ? Author(tx.caller, tx).json : nil])
        return coordinator
    }

    private mutating func handle(_ request: JournalAppend, _ tx: inout Transaction) throws -> Response<JournalPage> {
        guard Self.isForCoordinator(tx) else { return try wait(before: request, &tx) ?? .restart }
        return try journals.commit(request, &outputs, &registry, &tx)
    }

    /// Nil if the request may go to the coordinator, which first applies all that this node has.
    private mutating func wait(before request: JournalAppend, _ tx: inout Transaction) throws(NodeError)
        -> Response<JournalPage>?
    {
        // One node has no peers to read from, and most requests are no long polls.
        guard request.waitMs > 0 || !tx.cluster.linkedPeers.isEmpty else { return nil }
        let found = try registry.find(request.task, tx)
        let isFirstOfClaim = found?.record.line.commits.last?.token ?? .lowest < request.body.token
        if isFirstOfClaim, let wait = Response<JournalPage>.catchUp(&tx) { return wait }
        guard let state = found, tx.now.milliseconds(since: tx.call.startedAt) < request.waitMs,
            tx.may(.work, .task, state.subject), state.record.line.head == request.body.after,
            state.active?.covers(try tx.agent(or: request.body.agent), request.body.token) == true,
            !registry.hasOutcome(state, tx), state.cancellation == nil || state.record.line.awaitsOnlyShielded
        else { return nil }
        return .wait(
            for: Deliveries.outcomeKey(state.id), .document(state.address.kind, state.address.key), ms: request.waitMs,
            else: .ok(JournalPage(head: request.body.after)))
    }

    /// Runs once this node has applied the coordinator's writes. Nil while they have too few copies.
    private mutating func acknowledge(_ request: JournalAppend, _ proposal: JSONValue, _ tx: inout Transaction)
        throws(NodeError) -> Response<JournalPage>?
    {
        guard proposal == Journals.awaitsMajority else {
            let pending = try Journals.UncopiedCommit(json: proposal, .ignoringUnknownFields)
            guard let field = pending.field else { return .ok(pending.page) }
            let work = WorkID(holding: request.task)
            return tx.cluster.isStored(field, of: work.kind, work.key, by: .peer) ? .ok(pending.page) : nil
        }
        // Only the coordinator can acknowledge a strict commit, as the response to a repetition.
        if try registry.coordinator(of: request.task, needing: [.work], tx).node == tx.cluster.me,
            tx.cluster.allows(.coordinate)
        {
            let response = try journals.commit(request, &outputs, &registry, &tx)
            if case .proposed = response.outcome { return nil }
            return response
        }
        guard tx.now.milliseconds(since: tx.call.startedAt) >= tx.settings.ackTimeoutMs else { return .restart }
        throw NodeError(
            .outcomeUnknown,
            "no majority has stored the entries of task \(request.task.shown) in time; send the request again")
    }

    // MARK: - Reading

    /// A replay needs all entries, and a page has whole commits, so clients do not choose its size.
    private static let entriesPerPage = 1_000

    private struct JournalQuery: JSONRecord {
        var target = TaskTarget(), after: JournalCommit.ID?

        static let fields: [JSONField<Self>] = [
            .inline(\.target), .ifSet("after", \.after, .record, "The `head` of the previous page."),
        ]
    }

    private struct StepQuery: JSONRecord {
        var target = TaskTarget(), page = Page<Int>()

        static let fields: [JSONField<Self>] = [.inline(\.target), .inline(\.page)]
    }

    /// The state of a task whose journal the caller may read. An agent that has had the task needs only the grant `work task`.
    private mutating func journaled(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState {
        if (try? registry.check([.work], task, tx)) == nil { try registry.check([.use], task, tx) }
        let state = try registry.state(of: task, tx)
        if !state.record.wasGiven(to: tx.caller.agent) { return try registry.readable(task, tx) }
        return state
    }

    private mutating func journal(_ query: JournalQuery, _ tx: inout Transaction) throws -> Response<JournalPage> {
        if let wait = Response<JournalPage>.catchUp(&tx) { return wait }
        let state = try journaled(query.target.task, tx)
        let (line, slice) = (state.record.line, tx.meter.slice())
        guard let last = query.after.map(line.index(of:)) ?? -1 else { throw NodeError.journalChanged(state) }
        var page = JournalPage(head: query.after, isPartial: line.isPartial)
        for commit in line.commits[(last + 1)...] {
            guard page.entries.count < Self.entriesPerPage, !tx.meter.isOver(slice) else { break }
            tx.meter.charge(steps: commit.weight)
            page.head = commit.id
            page.entries += commit.entries.map { RecordedEntry(entry: $0, atMs: commit.atMs) }
        }
        page.hasMore = page.head != line.head
        return .ok(page)
    }

    private mutating func steps(_ query: StepQuery, _ tx: borrowing Transaction) throws -> Response<[JournalSteps.Item]>
    {
        let steps = JournalSteps(of: try journaled(query.target.task, tx), tx.meter)
        return try query.page.response(ranking: Array(0..<steps.count), tx.meter) {
            try steps.item(at: $0, registry.workflows.executions.index, tx)
        }
    }
}
