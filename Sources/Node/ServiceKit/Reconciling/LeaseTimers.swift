import CRDT
import Gossip
import JSON

/// Timers for the leases, pauses and deadlines that this node decides. They use the monotonic clock, so a peer's fast
/// clock ends none early, and a correction of this node's clock leaves time to renew a lease.
///
/// A timer starts when its deadline is first seen in a document, so deadlines survive takeovers and restarts. The
/// binary heap may hold stale entries for rescheduled timers; those are skipped.
package struct LeaseTimers: Sendable {
    private struct Due: Comparable {
        let at: Instant
        let key: Name

        static func < (a: Self, b: Self) -> Bool { a.at != b.at ? a.at < b.at : a.key < b.key }
    }

    /// For each document: its stored deadline, and the corresponding local instant.
    private var timers: [Name: (dueMs: UInt64, at: Instant)] = [:]
    private var heap = Heap<Due>()

    package var count: Int { timers.count }
    /// The documents that have a timer.
    package var keys: [Name] { Array(timers.keys) }

    /// The earliest deadline; nil if there are no timers.
    package var wake: Instant? { heap.min?.at }

    /// Sets a document's next deadline, or clears it for nil.
    package mutating func set(_ key: Name, dueMs: UInt64?, nowMs: UInt64, now: Instant) {
        guard let dueMs else {
            timers[key] = nil
            return skip()
        }
        guard timers[key]?.dueMs != dueMs else { return }
        let at = now.advanced(milliseconds: Self.remainingMs(until: dueMs, nowMs: nowMs))
        timers[key] = (dueMs, at)
        if heap.count > 2 * timers.count + 64 {
            rebuildHeap()
        } else {
            heap.insert(Due(at: at, key: key))
        }
        skip()
    }

    /// Brings forward the timers that are late by a corrected wall clock, but to no less than `graceMs` from now.
    package mutating func catchUp(nowMs: UInt64, now: Instant) {
        timers = timers.mapValues { dueMs, at in
            let remainingMs = max(Self.remainingMs(until: dueMs, nowMs: nowMs), Self.graceMs)
            return (dueMs, min(at, now.advanced(milliseconds: remainingMs)))
        }
        rebuildHeap()
    }

    /// The time in which a holder can renew a lease that has ended by a corrected clock.
    private static let graceMs: UInt64 = 60_000
    /// The longest timer: a hundred years.
    private static let longestMs: UInt64 = 100 * 366 * 86_400_000

    private static func remainingMs(until dueMs: UInt64, nowMs: UInt64) -> UInt64 {
        min(dueMs - min(dueMs, nowMs), longestMs)
    }

    private mutating func rebuildHeap() { heap = Heap(timers.map { Due(at: $0.value.at, key: $0.key) }) }

    /// Removes the next expired timer, and returns its key and the deadline stored in the document.
    package mutating func pop(_ now: Instant) -> (key: Name, dueMs: UInt64)? {
        guard let first = heap.min, first.at <= now, let timer = timers.removeValue(forKey: first.key) else {
            return nil
        }
        heap.removeMin()
        skip()
        return (first.key, timer.dueMs)
    }

    private mutating func skip() {
        while let first = heap.min, timers[first.key]?.at != first.at { heap.removeMin() }
    }

}
