import CRDT
import Gossip
import JSON

/// Requests that are answered once something has happened to their subject, or when their time is up.
package struct LongPolls<Subject: Hashable & Sendable>: Sendable {
    private static var maximum: Int { 10_000 }

    private var requests: [RequestID: (subject: Subject, due: Instant, isExtended: Bool)] = [:]
    private var bySubject: [Subject: [RequestID]] = [:]
    /// Requests whose time is up, the next one last, and the last turn in which one was handed out.
    private var late: [RequestID] = []
    private var lastTurn: Instant?
    /// When `nextLate` may have something to hand out; perhaps earlier than it has.
    package private(set) var wake: Instant?

    package init() {}

    package var count: Int { requests.count }
    package var isEmpty: Bool { requests.isEmpty }
    package func contains(_ id: RequestID) -> Bool { requests[id] != nil }
    package func awaits(_ subject: Subject) -> Bool { bySubject[subject] != nil }
    /// For what requests wait, in no order.
    package var subjects: some Collection<Subject> { bySubject.keys }
    /// Those that wait for a subject, in the order in which they came.
    package func requests(for subject: Subject) -> [RequestID] { bySubject[subject] ?? [] }

    /// Lets a request wait. Throws 503 when too many wait here already.
    package mutating func add(
        _ id: RequestID, for subject: Subject, until due: Instant
    ) throws(NodeError) {
        guard requests.count < Self.maximum else {
            throw NodeError(
                status: 503, message: "\(requests.count) requests wait here already; ask again later, or another node")
        }
        requests[id] = (subject, due, false)
        bySubject[subject, default: []].append(id)
        wake = .earliest(wake, due)
    }

    /// A request waits no more. Returns for what it did.
    @discardableResult package mutating func remove(_ id: RequestID) -> Subject? {
        guard let (subject, _, _) = requests.removeValue(forKey: id) else { return nil }
        if let at = bySubject[subject]?.firstIndex(of: id) { bySubject[subject]?.remove(at: at) }
        if bySubject[subject]?.isEmpty ?? false { bySubject[subject] = nil }
        if requests.isEmpty { wake = nil }
        return subject
    }

    /// A request waits no longer than until now.
    package mutating func hurry(_ id: RequestID, _ now: Instant) {
        guard requests[id] != nil else { return }
        requests[id]?.due = now
        wake = .earliest(wake, now)
    }

    /// The same for all that wait for a subject.
    package mutating func hurry(all subject: Subject, _ now: Instant) {
        for id in requests(for: subject) { hurry(id, now) }
    }

    /// Lets a request wait until this moment at least. Only the first call for a request has an effect.
    package mutating func extendOnce(_ id: RequestID, until due: Instant) {
        guard let request = requests[id], !request.isExtended else { return }
        requests[id] = (request.subject, max(request.due, due), true)
    }

    /// Takes out the next request whose time is up; nil if there is none for this turn.
    ///
    /// Thousands may wait for one large response, so the rest is left to the next turn once the meter is exhausted. Each
    /// turn gets at least one.
    package mutating func nextLate(_ now: Instant, _ meter: Meter) -> (id: RequestID, subject: Subject)? {
        if late.isEmpty, let due = wake, due <= now {
            late = requests.filter { $0.value.due <= now }.keys.sorted { $0.rawValue > $1.rawValue }
            wake = requests.values.lazy.map(\.due).filter { $0 > now }.min()
            meter.charge(steps: requests.count)
        }
        while let id = late.last {
            guard lastTurn != now || !meter.isExhausted else {
                wake = .earliest(wake.flatMap { $0 > now ? $0 : nil }, now.advanced(milliseconds: 1))
                return nil
            }
            late.removeLast()
            defer { if late.isEmpty { wake = requests.values.lazy.map(\.due).min() } }
            guard requests[id].map({ $0.due <= now }) == true, let subject = remove(id) else { continue }
            lastTurn = now
            meter.beginUnit()
            return (id, subject)
        }
        return nil
    }

    /// Takes out all, as the node stops.
    package mutating func takeAll() -> [(id: RequestID, subject: Subject)] {
        let all = requests.map { ($0.key, $0.value.subject) }.sorted { $0.0.rawValue < $1.0.rawValue }
        self = Self()
        return all
    }
}
