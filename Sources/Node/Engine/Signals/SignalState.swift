import CRDT
import JSON

/// The signals of a node. A signal is a strength from 0 to 1 that belongs to a pattern in a scope. SEMP events raise and
/// lower it, and it decays over time (docs/reference/signals.md).
///
/// Signals have no log entries of their own. Every node derives them from the same events:
///
/// 1. The accepting node chooses the patterns that an event updates, and stores them in the event (`SignalPatterns`).
/// 2. Each node applies the event as one operation on each of those signals (`apply`). Operations are ordered by stamp,
///    so their order of arrival does not matter. The CRDT and the formula are in `CRDT.Signal`.
/// 3. If two nodes have accepted the same event, only the copy with the lowest stamp counts (`retract`).
/// 4. Clients that watch the scope are sent the new value (`SignalFeed`).
/// 5. Operations that every member has received are folded into checkpoints, and faded signals are deleted (`compact`).
///
/// This type knows neither the log nor the sessions. `Learning` connects it to both.
package struct SignalState: Sendable {
    /// The replicated part, which snapshots carry and peers compare (`SignalDigest`).
    package internal(set) var map: SignalMap
    /// The memory that each owner's events have added to `map`.
    var growth = SignalGrowth()
    var feed = SignalFeed()
    let defaults: DefaultRates
    /// The memory for the result of `list(of:_:)`.
    private var singlePattern: [[UInt8]] = [[]]

    /// - Parameter decay: The fraction of a strength that remains after a minute, unless its signal has its own rate.
    init(decay: Double) { (map, defaults) = (SignalMap(lambda: decay), DefaultRates(lambda: decay)) }

    // MARK: - Events

    /// The patterns of an event that names its own. This allocates nothing if the previous result has been released.
    mutating func list(of pattern: JSONScanner.Value, _ bytes: RawSpan) -> [[UInt8]] {
        singlePattern[0].removeAll(keepingCapacity: true)
        JSONText.canonical(pattern, bytes, into: &singlePattern[0])
        return singlePattern
    }

    /// Applies an event to the signals that it names, and returns the bytes by which they have grown. Applying it again
    /// changes nothing.
    mutating func apply(_ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp) -> Int {
        let before = map.byteCount
        event.eachPattern(json) { pattern in
            let scope = json.extracting(event.address)
            map.insert(event.operation, scope: scope, pattern: pattern, at: stamp)
            feed.noteChange(scope: scope, pattern: pattern)
        }
        return map.byteCount - before
    }

    /// Undoes `apply`. Pass `mayBeAbsent` if the event may never have been applied.
    mutating func retract(_ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, mayBeAbsent: Bool) {
        event.eachPattern(json) { pattern in
            map.remove(scope: json.extracting(event.address), pattern: pattern, at: stamp, mayBeAbsent: mayBeAbsent)
        }
    }

    /// Undoes an event that retention has dropped. Its patterns are unknown, so this searches all signals for its stamp.
    /// Returns false if its operations may already be part of a checkpoint, from which they cannot be removed.
    mutating func retract(droppedEventAt stamp: HybridTimestamp) -> Bool {
        map.remove(at: [stamp]) > 0 || stamp.time > map.foldedThrough
    }

    // MARK: - Memory

    /// The bytes of signals that count towards an owner's share of the memory.
    func byteCount(of owner: Owner) -> Int { min(growth[owner], map.byteCount) }

    /// Folds at most `limit` operations up to a hybrid clock time, and deletes the signals that have faded by then. It
    /// also continues earlier work with a later time. Every member must have received the operations up to `time`.
    mutating func compact(through time: UInt64, atMost limit: Int) -> (folded: Int, hasMore: Bool) {
        let (before, through) = (map.operationCount, max(time, map.target))
        let hasMore = map.count > 0 && through > 0 && map.collapse(through: through, atMost: limit)
        return (before - map.operationCount, hasMore)
    }

    // MARK: - Output

    /// A signal with its value at `atMs`. One that has decayed completely has the strength 0 at that time.
    func entry(_ key: SignalFeed.Key, atMs: UInt64) -> SignalMap.Entry {
        let (scope, pattern) = (key.scope, key.pattern)
        return map.entry(scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: atMs)
            ?? SignalMap.Entry(fadedIn: scope, pattern: pattern, atMs: atMs)
    }

    func writeMetrics(foldedOperations: Int, into out: inout MetricsWriter) {
        out.gauge("signals", "Known signals, including those that have faded.", map.count)
        out.gauge("operations", "Signal operations stored individually.", map.operationCount)
        out.counter("operations_folded_total", "Signal operations folded into a base value.", foldedOperations)
        out.counter(
            "signal_approximations_total", "Folds that were approximate because the limit of operations was reached.",
            map.approximations)
    }
}
