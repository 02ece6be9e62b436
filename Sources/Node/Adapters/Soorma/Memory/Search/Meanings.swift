import CRDT
import Engine
import Gossip
import JSON
import Kit
import Soorma

/// Asks a gateway to models that is connected here what texts mean (docs/guides/models.md): knowledge that came without a vector, and
/// what is searched for.
struct Meanings: Sendable {
    /// How long a search waits for the meaning of its words, and knowledge for that of its text, in milliseconds.
    private static let queryMs: UInt64 = 200
    private static let textMs: UInt64 = 60_000
    /// How many texts are asked about at once.
    private static let batch = 16
    private static let maximumWaiting = 1_000

    /// A search that waits.
    struct Search: Sendable {
        let id: RequestID
        let words: String
        let most: Int
        let includePublic: Bool
        let tenancy: Tenancy
    }

    private enum Question: Sendable {
        case search(Search)
        case texts([(key: [UInt8], text: String)])
    }

    private var gateways: Set<SessionID> = []
    private var questions: [Int: (question: Question, gateway: SessionID, due: Instant)] = [:]
    private var number = 0
    /// Knowledge that may lack a vector.
    private var stale: Set<[UInt8]> = []
    private var isEverythingStale = true
    /// The gateway has no model for this, and is asked again later.
    private var quietUntil = Instant(microseconds: 0)
    /// When to continue through `stale` after the meter has interrupted it.
    private var resumeAt: Instant?
    private(set) var counters = (asked: 0, missed: 0)

    private var isAskingForTexts: Bool {
        questions.values.contains { if case .texts = $0.question { true } else { false } }
    }

    var wake: Instant? { .earliest(questions.values.map(\.due).min(), resumeAt) }

    /// The gateway to send texts to. They are private, so its current grants are checked each time.
    private func gateway(_ tx: borrowing Transaction) -> SessionID? {
        for session in gateways.sorted() {
            guard let caller = tx.clients.sessions[session]?.caller else { continue }
            if caller.may(.read, .cluster, "gateway") { return session }
        }
        return nil
    }

    // MARK: - Following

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
        case .abandoned(let id):
            questions = questions.filter {
                if case .search(let search) = $0.value.question { search.id != id } else { true }
            }
        default: break
        }
    }

    // MARK: - Asking

    /// Lets a search wait for the meaning of its words; false if nobody here can say it.
    mutating func ask(_ search: Search, _ tx: inout Transaction) -> Bool {
        guard let gateway = self.gateway(tx), quietUntil <= tx.now, questions.count < Self.maximumWaiting
        else {
            return false
        }
        send([search.words], to: gateway, .search(search), withinMs: Self.queryMs, &tx)
        return true
    }

    private mutating func send(
        _ texts: [String], to gateway: SessionID, _ question: Question, withinMs: UInt64, _ tx: inout Transaction
    ) {
        number += 1
        counters.asked += 1
        questions[number] = (question, gateway, tx.now.advanced(milliseconds: withinMs))
        let id = number
        tx.clients.send("embed", to: gateway, ref: nil) { out in
            out.append(key: "id")
            out.append(json: id)
            out.append(key: "texts")
            out += JSONValue.texts(texts).encoded()
        }
    }

    /// Asks about knowledge that has no vector. The node that took it does so, and the others read the vector as they read the text.
    mutating func advance(_ tx: inout Transaction) {
        resumeAt = nil
        guard let gateway = self.gateway(tx), quietUntil <= tx.now, tx.canServe, !isAskingForTexts else {
            return
        }
        if isEverythingStale {
            isEverythingStale = false
            stale.formUnion(tx.keys(of: .knowledge))
        }
        var found: [(key: [UInt8], text: String)] = []
        while found.count < Self.batch, !tx.meter.isExhausted, let key = stale.popFirst() {
            guard let document = MemoryDocument(DocumentKind.knowledge.name(key), tx.documents) else { continue }
            tx.meter.charge(steps: 50, bytes: 4 * document.byteCount)
            guard let text = document.text("content"), document.embedding(of: text) == nil,
                let writer = document.fields.first(where: { $0.name == "content" }).map({ tx.writer(of: $0.stamp) }
                ),
                writer == tx.cluster.me || !tx.cluster.isPresent(writer)
            else { continue }
            found.append((key, text))
        }
        guard !found.isEmpty else {
            if !stale.isEmpty { resumeAt = tx.now.advanced(milliseconds: 1) }
            return
        }
        send(found.map(\.text), to: gateway, .texts(found), withinMs: Self.textMs, &tx)
    }

    // MARK: - Answers

    /// Takes what a gateway says. Returns the search that waited for it, and what its words mean.
    mutating func take(
        _ body: RequestBody, of session: SessionID, _ tx: inout Transaction
    ) throws(NodeError) -> (Search, vector: [Float]?, unrelated: Double)? {
        guard let id = try body.number("id", 0...Int.max), let asked = questions[id], asked.gateway == session else {
            return nil
        }
        questions[id] = nil
        var vectors: [[Float]] = []
        for one in body["vectors"]?.elements ?? [] {
            if let vector = try Embedding.read(RequestBody(members: [("embedding", one)])) { vectors.append(vector) }
        }
        if vectors.isEmpty { quietUntil = tx.now.advanced(milliseconds: Self.textMs) }
        switch asked.question {
        case .search(let search):
            return (search, vectors.first, min(max(try body.double("unrelated", -1...1) ?? 0, 0), 0.99))
        case .texts(let texts):
            for ((key, text), vector) in zip(texts, vectors) {
                let name = DocumentKind.knowledge.name(key)
                // It may have been changed or deleted since.
                guard MemoryDocument(name, tx.documents)?.text("content") == text else { continue }
                try tx.put(
                    name, [.set(field: Embedding.field, value: Embedding.encoded(vector, of: text))])
            }
            return nil
        }
    }

    /// Searches for which no answer came in time.
    mutating func takeLate(_ now: Instant) -> [Search] {
        var late: [Search] = []
        for (id, asked) in questions.filter({ $0.value.due <= now }).sorted(by: { $0.key < $1.key }) {
            questions[id] = nil
            switch asked.question {
            case .search(let search):
                counters.missed += 1
                late.append(search)
            case .texts(let texts): stale.formUnion(texts.map(\.key))
            }
        }
        return late
    }
}
