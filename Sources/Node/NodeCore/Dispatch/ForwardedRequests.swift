import CRDT
import Engine
import Gossip
import ServiceKit

/// Requests that wait for the decision of their coordinator. Each is sent again, to whichever node is the coordinator
/// by then, until it has a decision or its time is up.
struct ForwardedRequests: Sendable {
    /// The limit per route group, so that one dead coordinator cannot block other kinds of request.
    static let maximumCount = 4_096
    /// The limit on the total size of their bodies and version vectors.
    static let maximumBytes = 32 << 20
    /// The first and the longest pause before a request is sent again, in milliseconds.
    private static let pausesMs: ClosedRange<UInt64> = 20...320

    struct Entry: Sendable {
        var job: Job
        let body: [UInt8]
        /// `Coordinator.attachment` as JSON.
        var attachment: [UInt8] = []
        /// The coordinator of the last attempt.
        var coordinator: Coordinator
        /// This node's version vector when the request arrived. The coordinator must have caught up with it.
        let read: VersionVector
        let deadline: Instant
        /// The coordinator's decision, and the last entry of its log at that time. This node waits until it has applied
        /// that entry before it responds, so that the client can read its own write here.
        var answer: (decision: Decision, head: EntryName?)?
        /// The attempts that `coordinator` has not declined. Each of them may have been decided.
        var unanswered = 0
        /// Until then, the latest attempt counts as on its way. A link loses frames only when it closes, so further
        /// copies would usually just add to the load of a slow coordinator.
        var awaitedUntil: Instant?
        var nextAttempt: Instant
        var pauseMs = ForwardedRequests.pausesMs.lowerBound

        /// The estimated memory use of the parsed input in `job`.
        var inputBytes = 0

        fileprivate var due: Instant { answer == nil ? min(deadline, nextAttempt) : deadline }
        fileprivate var byteCount: Int { body.count + inputBytes + attachment.count + read.entries.count * 16 }

        mutating func noteAttempt(at now: Instant) {
            nextAttempt = now.advanced(milliseconds: pauseMs)
            pauseMs = min(pauseMs * 2, ForwardedRequests.pausesMs.upperBound)
        }
    }

    private var entries: [UInt64: Entry] = [:]
    private var deadlines = Deadlines()
    private var byRequest: [RequestID: Set<UInt64>] = [:]
    private var bySession: [SessionID: Set<UInt64>] = [:]
    private(set) var answered: Set<UInt64> = []
    private(set) var pool = JobPool(countPerLabel: maximumCount, bytes: maximumBytes)
    private var nextNumber: UInt64?

    var count: Int { entries.count }
    var wake: Instant? { deadlines.first?.at }

    /// A coordinator recognises a retry by its number. Numbering starts at a random value, so that numbers from before
    /// a restart are not reused.
    mutating func newNumber(random: @autoclosure () -> UInt64) -> UInt64 {
        let number = nextNumber ?? random() >> 1
        nextNumber = number + 1
        return number
    }

    subscript(number: UInt64) -> Entry? {
        get { entries[number] }
        set {
            if let old = entries[number] {
                deadlines.remove(number, at: old.due)
                answered.remove(number)
                pool.count(old.job, bytes: old.byteCount, -1)
                if newValue == nil { unindex(number, of: old.job.call) }
            } else if let call = newValue?.job.call {
                if let id = call.request { byRequest[id, default: []].insert(number) }
                if let id = call.session { bySession[id, default: []].insert(number) }
            }
            entries[number] = newValue
            guard let newValue else { return }
            deadlines.insert(number, at: newValue.due)
            if newValue.answer != nil { answered.insert(number) }
            pool.count(newValue.job, bytes: newValue.byteCount, 1)
        }
    }

    private mutating func unindex(_ number: UInt64, of call: Call) {
        func remove<Client>(_ client: Client?, from index: inout [Client: Set<UInt64>]) {
            guard let client else { return }
            index[client]?.remove(number)
            if index[client]?.isEmpty == true { index[client] = nil }
        }
        remove(call.request, from: &byRequest)
        remove(call.session, from: &bySession)
    }

    /// The requests that have to be sent again, or whose time is up.
    func due(_ now: Instant) -> [UInt64] { deadlines.due(now) }

    /// An earlier link may have lost the latest attempts, or their decisions.
    mutating func noteNewLink(to peer: ReplicaID) {
        for (number, entry) in entries where entry.coordinator.node == peer { entries[number]?.awaitedUntil = nil }
    }

    var numbers: [UInt64] { entries.keys.sorted() }

    func numbers(of request: RequestID) -> [UInt64] { byRequest[request]?.sorted() ?? [] }

    func numbers(of session: SessionID) -> [UInt64] { bySession[session]?.sorted() ?? [] }

    func checkInvariants() {
        let indexed = byRequest.values.joined().count + bySession.values.joined().count
        let expected = entries.values.count { $0.job.call.request != nil || $0.job.call.session != nil }
        precondition(indexed == expected, "\(expected) forwarded requests have a client, \(indexed) are indexed")
        precondition(
            deadlines.count == entries.count, "\(entries.count) forwarded requests, \(deadlines.count) deadlines")
        precondition(
            answered.allSatisfy { entries[$0]?.answer != nil }, "a request without a decision counts as answered")
    }
}
