import CRDT
import Engine
import Gossip
import JSON
import Models
import Search

/// Fetches vectors from the `embeddings` model (docs/guides/models.md), for search queries and for knowledge that was
/// stored without one.
///
/// A search waits for the vector of its query, and for those of knowledge that was stored just before it. If they do
/// not arrive in time, it uses the available vectors and reports that in `Hypha-Searched-By`.
struct Embeddings: Sendable {
    /// How a search compared its query with the knowledge.
    enum Method: String {
        case meaning
        /// Some knowledge had no vector yet, and was compared by its words.
        case partial
        case words
    }

    /// How long a search waits for vectors. Soorma's SDK waits 30 s for a response.
    static let queryMs = 10_000
    /// The timeout of a request for knowledge vectors, and the delay before a failed text is retried.
    private static let textMs: UInt64 = 60_000, retryMs: UInt64 = 10_000
    /// How long a search's request is kept after its deadline, in case the search resumes late.
    private static let graceMs: UInt64 = 1_000
    /// The maximum number of texts in one request.
    private static let batch = 16
    private static let maximumWaiting = 1_000
    static let waitKey = WaitKey.condition("embeddings", "")

    /// A gateway's response, sent as the command `embedded`. It has no vectors if the model failed.
    struct Vectors: JSONRecord {
        var id: Int?, vectors: [[Float]] = [], unrelated = 0.0

        static let fields: [JSONField<Self>] = [
            .field("id", \.id, .optional(.count)), .field("vectors", \.vectors, .list(of: Embedding.type)),
            .field("unrelated", \.unrelated, .number(-1...1), "The model's typical cosine of unrelated texts."),
        ]
    }

    private enum Purpose: Sendable {
        /// `response` is set once the gateway has responded.
        case search(response: Vectors?)
        case knowledge([(key: Name, text: String)])
    }

    private var gateways: Set<SessionID> = []
    private var requests: [Int: (purpose: Purpose, gateway: SessionID, expiry: Instant, owner: Owner)] = [:]
    private var number = 0
    /// Knowledge that may lack a vector.
    private var stale: Set<Name> = []
    private var isEverythingStale = true
    /// Knowledge that is known to lack a vector, and since when.
    private var lacking: [Name: Instant] = [:]
    /// The keys in `lacking` for which this node still has to request vectors.
    private var unsent: Set<Name> = []
    /// Knowledge whose request has failed. It is sent alone, because one bad text fails its whole batch.
    private var failed: Set<Name> = []
    private var retryAt: Instant?
    /// When to resume processing `stale` after the work budget ran out.
    private var resumeAt: Instant?
    private(set) var counters = (asked: 0, missed: 0)

    private var hasKnowledgeRequest: Bool {
        requests.values.contains { if case .knowledge = $0.purpose { true } else { false } }
    }

    var wake: Instant? { .earliest(requests.values.map(\.expiry).min(), .earliest(resumeAt, retryAt)) }

    /// The gateway to send texts to. The texts are private, so the gateway's grants are checked on every call.
    private func gateway(_ tx: borrowing Transaction) -> SessionID? {
        guard !gateways.isEmpty, tx.reading(Models.self, { $0.serves("embeddings") }) else { return nil }
        return gateways.sorted().first { tx.clients.sessions[$0]?.caller.may(.read, .cluster, "gateway") == true }
    }

    mutating func follow(_ change: Change) {
        switch change {
        // Changes need no tracking without a gateway, because everything becomes stale when one connects.
        case .document(.knowledge, let key) where !gateways.isEmpty: stale.insert(key)
        case .everything: isEverythingStale = true
        case .document, .event: break
        }
    }

    mutating func notice(_ occurrence: Occurrence, _ tx: borrowing Transaction) {
        switch occurrence {
        case .opened(let session, let agent?) where tx.agents.isGateway(agent):
            gateways.insert(session)
            (lacking, isEverythingStale) = ([:], true)
        case .closed(let session, _) where gateways.remove(session) != nil:
            for (number, request) in requests where request.gateway == session { fail(number, tx) }
        default: break
        }
    }

    private mutating func send(
        _ texts: [String], to gateway: SessionID, _ purpose: Purpose, expiry: Instant, _ tx: inout Transaction
    ) {
        number += 1
        counters.asked += 1
        requests[number] = (purpose, gateway, expiry, tx.caller.owner)
        tx.clients.send("embed", to: gateway) { [number] out in
            out.append(key: "id")
            out.append(json: number)
            out.append(key: "texts")
            JSONType.list(of: .text).write(texts, into: &out)
        }
    }

    private mutating func fail(_ number: Int, _ tx: borrowing Transaction) {
        if case .knowledge(let texts)? = requests.removeValue(forKey: number)?.purpose {
            failed.formUnion(texts.map(\.key))
            retryAt = retryAt ?? tx.now.advanced(milliseconds: Self.retryMs)
        }
        tx.wake(Self.waitKey)
    }

    // MARK: - Searches

    /// Requests the vector of a query. Returns the request number, or nil if no gateway is available, too many requests
    /// are pending, or the call cannot wait.
    mutating func request(_ words: String, _ tx: inout Transaction) -> Int? {
        let owner = tx.caller.owner
        let held = requests.values.count { $0.owner == owner }
        guard let gateway = gateway(tx),
            Quota(Self.maximumWaiting).refusal(to: owner, held: held, total: requests.count) == nil, tx.call.canWait
        else { return nil }
        let expiry = tx.call.startedAt.advanced(milliseconds: UInt64(Self.queryMs) + Self.graceMs)
        send([words], to: gateway, .search(response: nil), expiry: expiry, &tx)
        return number
    }

    /// The query to run for a request; nil while the search should keep waiting.
    mutating func query(for number: Int, words: String, _ tx: borrowing Transaction) -> (SearchIndex.Query, Method)? {
        let (startedAt, waitMs) = (tx.call.startedAt, UInt64(Self.queryMs))
        var response: Vectors?
        if case .search(let received)? = requests[number]?.purpose {
            response = received
            let awaitsKnowledge = lacking.contains { key, since in
                since <= startedAt && startedAt.milliseconds(since: since) < waitMs && !failed.contains(key)
            }
            if received == nil || awaitsKnowledge, tx.now.milliseconds(since: startedAt) < waitMs { return nil }
        }
        requests[number] = nil
        guard let response, let vector = response.vectors.first else {
            counters.missed += 1
            return (SearchIndex.Query(words: words), .words)
        }
        let query = SearchIndex.Query(words: words, vector: vector, unrelated: min(max(response.unrelated, 0), 0.99))
        return (query, lacking.values.contains { $0 <= startedAt } ? .partial : .meaning)
    }

    // MARK: - Knowledge

    /// Requests missing knowledge vectors. The node that stored a text requests its vector, and the others receive it
    /// by replication. If that node is absent, they request it themselves.
    mutating func advance(_ tx: inout Transaction) {
        resumeAt = nil
        for (number, request) in requests where request.expiry <= tx.now { fail(number, tx) }
        if let due = retryAt, due <= tx.now {
            retryAt = nil
            stale.formUnion(failed)
        }
        guard let gateway = gateway(tx) else { return }
        if exchange(&isEverythingStale, with: false) { stale.formUnion(tx.keys(of: .knowledge) + lacking.keys) }
        while !tx.meter.isExhausted, let key = stale.popFirst() {
            guard let (_, writer) = textWithoutVector(key, tx) else {
                failed.remove(key)
                if lacking.removeValue(forKey: key) != nil { tx.wake(Self.waitKey) }
                continue
            }
            lacking[key] = lacking[key] ?? tx.now
            if writer == tx.cluster.me || !tx.cluster.isPresent(writer) { unsent.insert(key) }
        }
        if !stale.isEmpty { resumeAt = tx.now.advanced(milliseconds: 1) }
        guard !hasKnowledgeRequest else { return }
        var found: [(key: Name, text: String)] = []
        while found.count < Self.batch, let key = unsent.first, found.isEmpty || !failed.contains(key) {
            unsent.remove(key)
            if let (text, _) = textWithoutVector(key, tx) { found.append((key, text)) }
            if failed.contains(key), !found.isEmpty { break }
        }
        guard !found.isEmpty else { return }
        send(found.map(\.text), to: gateway, .knowledge(found), expiry: tx.now.advanced(milliseconds: Self.textMs), &tx)
    }

    private func textWithoutVector(_ key: Name, _ tx: borrowing Transaction) -> (text: String, writer: ReplicaID)? {
        guard let document = MemoryDocument(DocumentKind.knowledge.name(key), tx.documents) else { return nil }
        tx.meter.charge(steps: 50, bytes: 4 * document.byteCount)
        // The search index reports unreadable content.
        guard let text = try? document.value("content", .text), document.embedding(of: text) == nil,
            let stamp = document.fields.first(where: { $0.name == "content" })?.stamp
        else { return nil }
        return (text, tx.cluster.node(of: stamp.replica))
    }

    /// Handles a gateway's response. It is ignored if it is late or comes from a session other than the one addressed.
    mutating func take(_ response: Vectors, _ tx: inout Transaction) throws(NodeError) {
        guard let id = response.id, let request = requests[id], request.gateway == tx.call.session else { return }
        guard !response.vectors.isEmpty else { return fail(id, tx) }
        guard case .knowledge(let texts) = request.purpose else {
            requests[id]?.purpose = .search(response: response)
            return tx.wake(Self.waitKey)
        }
        requests[id] = nil
        for ((key, text), vector) in zip(texts, response.vectors) {
            let name = DocumentKind.knowledge.name(key)
            // The knowledge may have been changed or deleted in the meantime.
            guard try MemoryDocument(name, tx.documents)?.value("content", .text) == text else { continue }
            try tx.put(name, [.set(field: Embedding.field, value: Embedding.encoded(vector, of: text))])
        }
    }
}
