import Gossip
import JSON

/// Timers for the leases, pauses and deadlines that this node decides. They use the monotonic clock, so neither a clock
/// adjustment nor a peer's fast clock ends one early.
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
    private var heap: [Due] = []

    package var count: Int { timers.count }
    /// The documents that have a timer.
    package var keys: [Name] { Array(timers.keys) }

    /// The earliest deadline; nil if there are no timers.
    package var wake: Instant? { heap.first?.at }

    /// Sets a document's next deadline, or clears it for nil.
    package mutating func set(_ key: Name, dueMs: UInt64?, nowMs: UInt64, now: Instant) {
        guard let dueMs else {
            timers[key] = nil
            return skip()
        }
        guard timers[key]?.dueMs != dueMs else { return }
        let at = now.advanced(milliseconds: dueMs > nowMs ? min(dueMs - nowMs, Self.longestMs) : 0)
        timers[key] = (dueMs, at)
        if heap.count > 2 * timers.count + 64 { rebuild() } else { push(Due(at: at, key: key)) }
        skip()
    }

    /// The longest timer: a hundred years.
    private static let longestMs: UInt64 = 100 * 366 * 86_400_000

    /// Removes the next expired timer, and returns its key and the deadline stored in the document.
    package mutating func pop(_ now: Instant) -> (key: Name, dueMs: UInt64)? {
        guard let first = heap.first, first.at <= now, let timer = timers.removeValue(forKey: first.key) else {
            return nil
        }
        removeFirst()
        skip()
        return (first.key, timer.dueMs)
    }

    // MARK: - The heap

    private mutating func skip() {
        while let first = heap.first, timers[first.key]?.at != first.at { removeFirst() }
    }

    private mutating func rebuild() {
        heap = timers.map { Due(at: $0.value.at, key: $0.key) }.sorted()
    }

    private mutating func push(_ due: Due) {
        heap.append(due)
        var at = heap.count - 1
        while at > 0, heap[at] < heap[(at - 1) / 2] {
            heap.swapAt(at, (at - 1) / 2)
            at = (at - 1) / 2
        }
    }

    private mutating func removeFirst() {
        heap.swapAt(0, heap.count - 1)
        heap.removeLast()
        var at = 0
        while true {
            var least = at
            for child in [2 * at + 1, 2 * at + 2] where child < heap.count && heap[child] < heap[least] {
                least = child
            }
            guard least != at else { return }
            heap.swapAt(at, least)
            at = least
        }
    }
}
