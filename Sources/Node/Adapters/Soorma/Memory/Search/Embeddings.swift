import CRDT
import Engine
import Gossip
import JSON
import Search

/// Gets vectors from a model gateway that is connected here (docs/guides/models.md): for knowledge that came without one,
/// and for the words of searches.
struct Embeddings: Sendable {
    /// How long a search waits for the vector of its words, in milliseconds.
    static let queryMs = 200
    /// How long knowledge waits for its vector.
    private static let textMs: UInt64 = 60_000
    /// How long the request of a search is kept after its deadline, in case the search is late to collect it.
    private static let graceMs: UInt64 = 1_000
    /// The most texts of one request.
    private static let batch = 16
    private static let maximumWaiting = 1_000

    /// The command `embedded`, a gateway's response.
    struct Vectors: JSONRecord {
        var id: Int?, vectors: [[Float]] = [], unrelated = 0.0

        static let fields: [JSONField<Self>] = [
            .field("id", \.id, .optional(.count)), .field("vectors", \.vectors, .list(of: Embedding.type)),
            .field("unrelated", \.unrelated, .number(-1...1), "The model's typical cosine of unrelated texts."),
        ]
    }

    private enum Purpose: Sendable {
        case search(deadline: Instant)
        /// The gateway has responded, and the search has not run yet.
        case searchReady(Vectors)
        case knowledge([(key: Name, text: String)])
    }

    private var gateways: Set<SessionID> = []
    private var requests: [Int: (purpose: Purpose, gateway: SessionID, expiry: Instant)] = [:]
    private var number = 0
    /// Knowledge that may lack a vector.
    private var stale: Set<Name> = []
    private var isEverythingStale = true
    /// The gateway has no model for this, and is asked again later.
    private var quietUntil = Instant(microseconds: 0)
    /// When to continue through `stale` after the meter has interrupted it.
    private var resumeAt: Instant?
    private(set) var counters = (asked: 0, missed: 0)

    private var isAskingForTexts: Bool {
        requests.values.contains { if case .knowledge = $0.purpose { true } else { false } }
    }

    var wake: Instant? { .earliest(requests.values.map(\.expiry).min(), resumeAt) }

    /// The gateway to send texts to. They are private, so its current grants are checked each time.
    private func gateway(_ tx: borrowing Transaction) -> SessionID? {
        guard quietUntil <= tx.now else { return nil }
        return gateways.sorted().first { tx.clients.sessions[$0]?.caller.may(.read, .cluster, "gateway") == true }
    }

    mutating func follow(_ change: Change) {
        switch change {
        // A gateway that connects makes everything stale.
        case .document(.knowledge, let key) where !gateways.isEmpty: stale.insert(key)
        case .everything: isEverythingStale = true
        case .document, .event: break
        }
    }

    mutating func notice(_ occurrence: Occurrence, _ tx: borrowing Transaction) {
        switch occurrence {
        case .opened(let session, let agent?) where tx.agents.isGateway(agent):
            gateways.insert(session)
            (quietUntil, isEverythingStale) = (Instant(microseconds: 0), true)
        case .closed(let session, _): gateways.remove(session)
        default: break
        }
    }

    private mutating func send(
        _ texts: [String], to gateway: SessionID, _ purpose: Purpose, expiry: Instant, _ tx: inout Transaction
    ) {
        number += 1
        counters.asked += 1
        requests[number] = (purpose, gateway, expiry)
        tx.clients.send("embed", to: gateway) { [number] out in
            out.append(key: "id")
            out.append(json: number)
            out.append(key: "texts")
            JSONType.list(of: .text).write(texts, into: &out)
        }
    }

    // MARK: - Searches

    static func waitKey(_ number: Int) -> WaitKey { .condition("embedding", "\(number)") }

    /// Asks for the vector of a search's words. Returns the number of the request, or nil if the search cannot wait for one.
    mutating func request(_ words: String, _ tx: inout Transaction) -> Int? {
        guard let gateway = gateway(tx), requests.count < Self.maximumWaiting, tx.call.canWait else { return nil }
        let deadline = tx.call.startedAt.advanced(milliseconds: UInt64(Self.queryMs))
        let expiry = deadline.advanced(milliseconds: Self.graceMs)
        send([words], to: gateway, .search(deadline: deadline), expiry: expiry, &tx)
        return number
    }

    /// The query to run, with a vector if the gateway has sent one in time; nil while the search should keep waiting.
    mutating func result(of number: Int, words: String, now: Instant) -> SearchIndex.Query? {
        if case .search(let deadline) = requests[number]?.purpose, now < deadline { return nil }
        guard case .searchReady(let response) = requests.removeValue(forKey: number)?.purpose else {
            counters.missed += 1
            return SearchIndex.Query(words: words)
        }
        let vector = response.vectors.first
        return SearchIndex.Query(
            words: words, vector: vector, unrelated: vector.map { _ in min(max(response.unrelated, 0), 0.99) })
    }

    // MARK: - Knowledge

    /// Asks for the vectors that knowledge lacks. The node that stored a text does so, and the others replicate the vector.
    mutating func advance(_ tx: inout Transaction) {
        resumeAt = nil
        for (number, request) in requests where request.expiry <= tx.now {
            requests[number] = nil
            if case .knowledge(let texts) = request.purpose { stale.formUnion(texts.map(\.key)) }
        }
        guard let gateway = gateway(tx), tx.cluster.canServe, !isAskingForTexts else { return }
        if isEverythingStale {
            isEverythingStale = false
            stale.formUnion(tx.keys(of: .knowledge))
        }
        var found: [(key: Name, text: String)] = []
        while found.count < Self.batch, !tx.meter.isExhausted, let key = stale.popFirst() {
            guard let document = MemoryDocument(DocumentKind.knowledge.name(key), tx.documents) else { continue }
            tx.meter.charge(steps: 50, bytes: 4 * document.byteCount)
            // The search index reports unreadable content.
            guard let text = try? document.value("content", .text), document.embedding(of: text) == nil,
                let stamp = document.fields.first(where: { $0.name == "content" })?.stamp
            else { continue }
            let writer = tx.cluster.node(of: stamp.replica)
            if writer == tx.cluster.me || !tx.cluster.isPresent(writer) { found.append((key, text)) }
        }
        guard !found.isEmpty else {
            if !stale.isEmpty { resumeAt = tx.now.advanced(milliseconds: 1) }
            return
        }
        send(found.map(\.text), to: gateway, .knowledge(found), expiry: tx.now.advanced(milliseconds: Self.textMs), &tx)
    }

    /// Handles a gateway's response. One that is late, or from another session than the request went to, is ignored.
    mutating func take(_ response: Vectors, _ tx: inout Transaction) throws(NodeError) {
        guard let id = response.id, let request = requests[id], request.gateway == tx.call.session else { return }
        if response.vectors.isEmpty { quietUntil = tx.now.advanced(milliseconds: Self.textMs) }
        switch request.purpose {
        case .searchReady: break
        case .search:
            requests[id]?.purpose = .searchReady(response)
            tx.wake(Self.waitKey(id))
        case .knowledge(let texts):
            requests[id] = nil
            for ((key, text), vector) in zip(texts, response.vectors) {
                let name = DocumentKind.knowledge.name(key)
                // It may have been changed or deleted since.
                guard try MemoryDocument(name, tx.documents)?.value("content", .text) == text else { continue }
                try tx.put(name, [.set(field: Embedding.field, value: Embedding.encoded(vector, of: text))])
            }
        }
    }
}
