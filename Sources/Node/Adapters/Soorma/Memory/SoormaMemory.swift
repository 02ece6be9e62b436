import CRDT
import Engine
import Gossip
import JSON
import Kit
import Soorma

/// Soorma's memory service: documents by tenant and name (docs/reference/soorma-memory.md), and texts that are searched
/// (docs/reference/soorma-recall.md).
package struct SoormaMemory: Service {
    package typealias Request = SoormaMemoryRequest

    /// The context of a task is not named: what two workers write to it at once is merged.
    package static let declarations = Declarations(reportedFields: [
        .plan: .all, .session: .all, .working: .all, .knowledge: .all, .procedure: .all,
        // The status is written with the state that it is a part of.
        .planContext: .except(["status"]),
    ])

    var index = MemoryIndex()
    var searchable = SearchableMemory()
    private var meanings = Meanings()

    package init() {}

    // MARK: - Following documents

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        index.follow(change)
        searchable.follow(change)
        meanings.follow(change)
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        meanings.notice(occurrence, tx)
    }

    package mutating func advance(_ tx: inout Transaction) {
        if !tx.cluster.isCatchingUp { index.advance(tx) }
        searchable.advance(tx, now: tx.now)
        meanings.advance(&tx)
        for search in meanings.takeLate(tx.now) {
            finish(search, SearchIndex.Query(words: search.words), &tx)
        }
    }

    package var wake: Instant? { .earliest(searchable.wake, meanings.wake) }

    // MARK: - Meanings

    /// Takes what a gateway says on `/ws` about the meaning of texts.
    package mutating func perform(
        _ bytes: RawSpan, of session: SessionID, _ tx: inout Transaction
    ) throws(NodeError) {
        let answer = try meanings.take(try RequestBody(bytes), of: session, &tx)
        guard let (search, vector, unrelated) = answer else { return }
        let query = SearchIndex.Query(words: search.words, vector: vector, unrelated: vector == nil ? nil : unrelated)
        finish(search, query, &tx)
    }

    private mutating func finish(
        _ search: Meanings.Search, _ query: SearchIndex.Query, _ tx: inout Transaction
    ) {
        do throws(NodeError) {
            let answer = try searchable.search(
                query, most: search.most, includePublic: search.includePublic, of: search.tenancy, tx)
            reaction.reply(search.id, answer.reply) { $0 += answer.body }
            tx.complete(search.id, isWritten: false)
        } catch {
            tx.refuseDeferred(search.id, error.asSoorma)
        }
    }

    /// Brings the indexes of plans, sessions and contexts up to date for a request.
    package mutating func prepare(_ tx: borrowing Transaction) throws(NodeError) { try index.prepare(tx) }

    /// Reads all documents that have changed, so that metrics count them.
    package mutating func refresh(_ tx: borrowing Transaction) {
        index.refresh(in: tx.documents)
        searchable.conversations.refresh(tx.documents)
    }

    package func measure(into out: inout MetricsWriter) {
        index.measure(into: &out)
        searchable.measure(into: &out)
        out.counter("recall_meanings_total", "Questions to gateways about what texts mean.", meanings.counters.asked)
        out.counter(
            "recall_meanings_missed_total", "Searches by words, as no gateway answered in time.",
            meanings.counters.missed)
    }

    // MARK: - Requests

    struct Answer {
        let body: [UInt8]
        let reply: Reply

        init(_ body: [UInt8], _ reply: Reply = Reply(status: 200)) { (self.body, self.reply) = (body, reply) }
    }

    package mutating func answer(
        _ request: SoormaMemoryRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        if request.traits.kind == .write { try tx.cluster.checkWritable() }
        if case .search(.queryKnowledge(let words, let limit, let includePublic), let tenancy) = request,
            !words.isEmpty,
            try Embedding.read(try RequestBody(soorma: body, mayBeEmpty: true)) == nil,
            meanings.ask(
                Meanings.Search(id: call.id, words: words, most: limit, includePublic: includePublic, tenancy: tenancy),
                &tx)
        {
            return
        }
        let answer =
            switch request {
            case .memory(let request, let tenancy): try answer(request, of: tenancy, body, &tx)
            case .search(let request, let tenancy):
                try searchable.answer(request, of: tenancy, body, &tx)
            }
        reaction.reply(call.id, answer.reply) { $0 += answer.body }
    }

    private mutating func answer(
        _ request: MemoryRequest, of tenancy: Tenancy, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        try prepare(tx)
        return switch request {
        case .storeTaskContext: try writeTaskContext(of: tenancy, body, &tx)
        case .updateTaskContext(let task): try writeTaskContext(task, of: tenancy, body, &tx)
        case .taskContext(let task): Answer(try taskContext(task, of: tenancy, tx))
        case .taskContextOf(let subTask): Answer(try taskContext(ofSubTask: subTask, of: tenancy, tx))
        case .deleteTaskContext(let task): try delete([.taskContext], task, of: tenancy, &tx)
        case .storePlanContext: try writePlanContext(of: tenancy, body, &tx)
        case .updatePlanContext(let plan): try writePlanContext(plan, of: tenancy, body, &tx)
        case .planContext(let plan): Answer(try planContext(plan, of: tenancy, tx))
        case .planContextOf(let id): Answer(try planContext(ofCorrelation: id, of: tenancy, tx))
        case .deletePlanContext(let plan): try delete([.planContext], plan, of: tenancy, &tx)
        case .createPlan: try writePlan(of: tenancy, body, &tx)
        case .updatePlan(let plan): try writePlan(plan, of: tenancy, body, &tx)
        case .plans(let status, let session, let limit):
            Answer(plans(status: status, session: session, limit: limit, of: tenancy, tx))
        case .deletePlan(let plan): try delete([.plan, .planContext, .working], plan, of: tenancy, &tx)
        case .createSession: try writeSession(of: tenancy, body, &tx)
        case .sessions(let limit): Answer(sessions(limit: limit, of: tenancy, tx))
        case .setWorking(let plan, let key): try setWorking(key, of: plan, tenancy, body, &tx)
        case .working(let plan, let key): Answer(try working(key, of: plan, tenancy, tx))
        case .deleteWorking(let plan, let key?): try deleteWorking(key, of: plan, tenancy, &tx)
        case .deleteWorking(let plan, nil): try deleteWorking(of: plan, tenancy, &tx)
        }
    }

    // MARK: - Writing

    /// Writes what changes of a document, which is created if it does not exist. Returns the head of the answer.
    mutating func write(
        _ kind: DocumentKind, _ key: [UInt8], _ changes: MemoryChanges, _ tx: inout Transaction
    ) throws(NodeError) -> Reply {
        let list = changes.finished
        guard changes.old == nil else {
            return Reply(status: 200, stamp: list.isEmpty ? nil : try tx.put(kind.name(key), list))
        }
        index.refresh(kind, in: tx.documents)
        let count = index[kind].count
        guard count < index.maximumDocuments else {
            throw .noRoom(
                &index.refused,
                "there are \(count) documents \(kind.rawValue) already, which is the most; delete those that nobody "
                    + "needs any more")
        }
        return Reply(status: 200, stamp: try tx.create(kind.name(key), list))
    }

    /// Removes the documents of these kinds that have one id.
    private func delete(
        _ kinds: [DocumentKind], _ id: String, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let key = Tenancy.key(tenancy.tenant, id)
        var stamp: HybridTimestamp?
        for kind in kinds where tx.documents.exists(kind.name(key)) {
            stamp = try tx.put(kind.name(key), [.remove])
        }
        guard let stamp else {
            throw .notFound("no \(kinds[0].rawValue) \(id.prefix(64)) of this tenant; it may be deleted already")
        }
        return Answer([], Reply(status: 204, stamp: stamp))
    }
}
