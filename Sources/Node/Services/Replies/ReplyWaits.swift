import CRDT
import Engine
import Gossip
import JSON

/// Requests that wait for the first event on a topic with a correlation id.
///
/// Bounded in number; beyond that a request is refused before its event is published. An event finds the requests that it
/// answers by topic and correlation id, at a cost that does not grow with the number of requests.
struct ReplyWaits: Sendable {
    /// The most requests that wait.
    static let maximum = 4_096
    /// How long a request waits if it does not say, and at the most, in milliseconds.
    static let defaultTimeoutMs = 30_000
    static let maximumTimeoutMs = 600_000

    enum Client: Hashable, Sendable {
        case request(RequestID)
        /// A `request` on `/ws`, with its `ref` as JSON if it had one.
        case session(SessionID, ref: [UInt8]?)
    }

    /// What a reply has, as canonical texts.
    struct Key: Hashable, Sendable {
        let topic: [UInt8]
        let correlation: [UInt8]
    }

    struct Wait: Sendable {
        let client: Client
        let key: Key
        /// The reply's type, as canonical text; nil for any.
        let type: [UInt8]?
        /// The event that was published.
        let event: UUID
        let timeoutMs: Int
        let deadline: Instant
        /// The reply topic was made for this request alone, so the client needs no grant to read the reply.
        var hasOwnTopic = false

        /// Whether an event is the reply.
        func isAnswered(by event: EventView, _ json: RawSpan) -> Bool {
            event.kind == .bus && event.id != self.event && json.extracting(event.address).isEqual(to: key.topic)
                && json.extracting(event.correlation).isEqual(to: key.correlation)
                && type.map { json.extracting(event.typeText).isEqual(to: $0) } ?? true
        }
    }

    private struct Due: Comparable {
        let deadline: Instant
        let number: UInt64
        static func < (a: Self, b: Self) -> Bool { (a.deadline, a.number) < (b.deadline, b.number) }
    }

    private var waits: [UInt64: Wait] = [:]
    private var byKey: [Key: [UInt64]] = [:]
    /// By rising deadline.
    private var due: [Due] = []
    private var next: UInt64 = 0

    /// Requests that had to wait, and those of them whose time ran out.
    private(set) var added = 0
    private(set) var timeouts = 0

    var isEmpty: Bool { waits.isEmpty }
    var count: Int { waits.count }
    var hasRoom: Bool { waits.count < Self.maximum }
    /// When the first deadline comes.
    var wake: Instant? { due.first?.deadline }

    mutating func add(_ wait: Wait) {
        assert(hasRoom, "a request is refused before its event is published if it could not wait")
        let number = next
        next += 1
        added += 1
        waits[number] = wait
        byKey[wait.key, default: []].append(number)
        let mine = Due(deadline: wait.deadline, number: number)
        due.insert(mine, at: index(of: mine))
    }

    /// Takes out the requests that an event answers, in the order in which they came. Requests whose clients may not
    /// read the event keep waiting.
    mutating func takeAnswered(by event: EventView, _ json: RawSpan, mayRead: (Wait) -> Bool) -> [Wait] {
        func bytes(_ range: Range<Int>) -> [UInt8] { json.extracting(range).withUnsafeBytes { Array($0) } }
        var found: [UInt64] = []
        for number in byKey[Key(topic: bytes(event.address), correlation: bytes(event.correlation))] ?? [] {
            if let wait = waits[number], mayRead(wait) { found.append(number) }
        }
        return found.filter { waits[$0]?.isAnswered(by: event, json) ?? false }.compactMap { remove($0) }
    }

    /// Takes out the requests whose time is up.
    mutating func takeLate(_ now: Instant) -> [Wait] {
        var late: [Wait] = []
        while let first = due.first, first.deadline <= now {
            if let wait = remove(first.number) { late.append(wait) }
        }
        timeouts += late.count
        return late
    }

    /// Takes out all requests, in the order in which they came.
    mutating func takeAll() -> [Wait] { waits.keys.sorted().compactMap { remove($0) } }

    /// Forgets the requests of clients that are gone.
    mutating func forget(where isGone: (Client) -> Bool) {
        for (number, wait) in waits where isGone(wait.client) { _ = remove(number) }
    }

    private mutating func remove(_ number: UInt64) -> Wait? {
        guard let wait = waits.removeValue(forKey: number) else { return nil }
        byKey[wait.key]?.removeAll { $0 == number }
        if byKey[wait.key]?.isEmpty ?? false { byKey[wait.key] = nil }
        due.remove(at: index(of: Due(deadline: wait.deadline, number: number)))
        return wait
    }

    /// The index at which a deadline stands, or has to be inserted.
    private func index(of wanted: Due) -> Int {
        var (low, high) = (0, due.count)
        while low < high {
            let middle = (low + high) / 2
            if due[middle] < wanted { low = middle + 1 } else { high = middle }
        }
        return low
    }
}
