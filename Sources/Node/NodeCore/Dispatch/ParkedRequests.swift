import Engine
import Gossip
import JSON
import ServiceKit

/// Requests that wait for a change or a timeout (`Response.wait`).
///
/// A request is due at its deadline, or at once when one of its keys has changed. Those that are due together run in
/// the order in which they were parked.
struct ParkedRequests: Sendable {
    /// The limit per route group, so that one kind of wait cannot block the others.
    static let maximumPerLabel = 10_000
    /// The limit on the total size of all request bodies.
    static let maximumBytes = 64 << 20

    struct Entry: Sendable {
        var job: Job
        let body: [UInt8]
        let keys: [WaitKey]
        let isLongPoll: Bool
        let due: Instant
        var pool = Outcome.Wait.Pool.general
    }

    private var entries: [UInt64: Entry] = [:]
    private var deadlines = Deadlines()
    /// The numbers of the requests whose wait key has changed, in the order of the changes. Some may have been removed
    /// since.
    private var woken: ArraySlice<UInt64> = []
    /// For each key, the requests that still wait for it.
    private var byKey: [WaitKey: Set<UInt64>] = [:]
    private var byRequest: [RequestID: UInt64] = [:]
    private var bySession: [SessionID: Set<UInt64>] = [:]
    private(set) var pool = JobPool(countPerLabel: maximumPerLabel, bytes: maximumBytes)
    private(set) var peerPool = JobPool(countPerLabel: maximumPerLabel, bytes: maximumBytes)
    /// The pages that wait for their next slices. Each can have its `Page.maximumBytes`.
    private var slicedPages = 0
    private static let maximumSlicedPages = 16

    var hasRoomForSlicedPage: Bool { slicedPages < Self.maximumSlicedPages }

    var levels: [Level] {
        let remedy = "let clients use streams instead of long polls, or spread them over more nodes"
        return [
            Level(name: "waiting_requests", used: pool.largestCount, limit: Self.maximumPerLabel, remedy: remedy),
            Level(name: "waiting_request_bytes", used: pool.bytes, limit: Self.maximumBytes, remedy: remedy),
        ]
    }
    /// How many of the keys that requests wait for are correlation ids, which match a bus event to an earlier request.
    private var correlations = 0
    private var nextNumber: UInt64 = 0

    var isEmpty: Bool { entries.isEmpty }
    var wake: Instant? { woken.isEmpty ? deadlines.first?.at : Instant(microseconds: 0) }
    var awaitsEvents: Bool { correlations > 0 }

    mutating func add(_ entry: Entry) {
        nextNumber += 1
        entries[nextNumber] = entry
        deadlines.insert(nextNumber, at: entry.due)
        for key in entry.keys { byKey[key, default: []].insert(nextNumber) }
        if let id = entry.job.call.request { byRequest[id] = nextNumber }
        if let session = entry.job.call.session { bySession[session, default: []].insert(nextNumber) }
        count(entry, 1)
    }

    @discardableResult private mutating func remove(_ number: UInt64) -> Entry? {
        guard let entry = entries.removeValue(forKey: number) else { return nil }
        deadlines.remove(number, at: entry.due)
        for key in entry.keys where byKey[key]?.remove(number) != nil && byKey[key]?.isEmpty == true {
            byKey[key] = nil
        }
        if let id = entry.job.call.request { byRequest[id] = nil }
        if let session = entry.job.call.session {
            bySession[session]?.remove(number)
            if bySession[session]?.isEmpty == true { bySession[session] = nil }
        }
        count(entry, -1)
        return entry
    }

    private mutating func count(_ entry: Entry, _ sign: Int) {
        switch entry.pool {
        case .general: pool.count(entry.job, bytes: entry.body.count, sign)
        case .peers: peerPool.count(entry.job, bytes: entry.body.count, sign)
        case .slices: slicedPages += sign
        }
        for case .correlation in entry.keys { correlations += sign }
    }

    // MARK: - Becoming due

    mutating func wake(_ key: WaitKey) {
        woken += byKey.removeValue(forKey: key)?.sorted() ?? []
    }

    mutating func wakeAll() { woken = entries.keys.sorted()[...] }

    /// The client has closed its side, so a long poll ends now.
    mutating func noteClosing(_ id: RequestID) {
        guard let number = byRequest[id] else { return }
        entries[number]?.job.call.isClosing = true
        if entries[number]?.isLongPoll == true { woken.append(number) }
    }

    // MARK: - Removing

    mutating func popDue(_ now: Instant) -> Entry? {
        // Release the buffer once the queue is empty. `popFirst` on a slice frees nothing, so it would grow forever.
        defer { if woken.isEmpty { woken = [] } }
        while let number = woken.popFirst() { if let entry = remove(number) { return entry } }
        return deadlines.first.flatMap { $0.at <= now ? remove($0.number) : nil }
    }

    mutating func remove(_ id: RequestID) { if let number = byRequest[id] { remove(number) } }

    mutating func remove(_ session: SessionID) { for number in bySession[session] ?? [] { remove(number) } }

    mutating func removeAll() -> [Job] { entries.keys.sorted().compactMap { remove($0)?.job } }

    func checkInvariants() {
        precondition(deadlines.count == entries.count, "\(entries.count) parked requests, \(deadlines.count) deadlines")
        precondition(
            pool.count + peerPool.count + slicedPages == entries.count, "the counts of parked requests have drifted")
        let indexed = byRequest.count + bySession.values.reduce(0) { $0 + $1.count }
        precondition(indexed == entries.count, "\(entries.count) parked requests, \(indexed) of them with a client")
    }
}
