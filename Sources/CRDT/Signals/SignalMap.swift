/// All signals of a node, keyed by scope and pattern. Both keys are UTF-8 bytes in their JSON-escaped form.
///
/// `collapse` limits memory use: it compacts ("folds") the operations that every member has received into checkpoints,
/// and deletes signals that have faded. Neither step changes a reading at or after `horizon`. The invariant is `horizon
/// <= target <= foldedThrough`.
package struct SignalMap: Sendable {
    /// A signal's keys and its value at the time of a query.
    package struct Entry: Sendable {
        package let scope: [UInt8]
        package let pattern: [UInt8]
        package let reading: Signal.Reading
        /// The signal's own reward and decay factors after its last operation.
        package let rates: SignalRates
    }

    package typealias Name = (scope: [UInt8], pattern: [UInt8])

    /// An element of `slots`: a signal together with its scope and pattern.
    struct StoredSignal: Sendable {
        var signal: Signal
        let scope: [UInt8]
        let pattern: [UInt8]
        /// A hash of scope and pattern, so that equal operations of different signals have different hashes.
        let key: UInt64

        var name: Name { (scope, pattern) }

        func entry(atMs: UInt64) -> Entry? {
            signal.reading(atMs: atMs).map { Entry(scope: scope, pattern: pattern, reading: $0, rates: signal.rates) }
        }
    }

    /// The default decay factor per tick for all signals.
    package let lambda: Double
    /// The number of times that a value became approximate, because an operation arrived after later ones were
    /// compacted into a checkpoint, or because a signal exceeded `Signal.maximumOperations`. Normally zero.
    package private(set) var approximations = 0
    /// The number of signals, including faded ones that are not deleted yet.
    package private(set) var count = 0
    /// The number of operations that are not yet compacted into checkpoints.
    package private(set) var operationCount = 0
    /// The hybrid clock time up to which `collapse` has compacted all operations into checkpoints.
    package private(set) var horizon: UInt64 = 0
    /// The hybrid clock time up to which operations are to be compacted into checkpoints. `collapse` works
    /// incrementally, so `horizon` lags behind this until it is done. A merge can raise it to the other replica's
    /// value.
    package private(set) var target: UInt64 = 0
    /// No operation after this hybrid clock time has been compacted into a checkpoint. It exceeds `target` only if a
    /// signal had too many operations and was compacted ahead of time.
    package private(set) var foldedThrough: UInt64 = 0

    /// The index of each signal in `slots`, by scope and pattern.
    private var scopes = ByteMap<ByteMap<Int32>>()
    /// The signals, with nil for free slots. `queue` and `scopes` refer to them by index.
    private(set) var slots: [StoredSignal?] = []
    private var freeSlots: [Int32] = []
    /// The indices of all signals, by scope and pattern.
    private var ordered = SortedList<Int32>()
    private var queue = SignalQueue()
    private var minuteHashes = SignalHashes()
    private var nameBytes = 0

    package init(lambda: Double) { self.lambda = lambda }

    var scopeCount: Int { scopes.count }

    /// Memory used, in bytes, without spare capacity: 32 bytes per operation, about 150 per signal, and the names.
    package var byteCount: Int {
        operationCount * MemoryLayout<Signal.Operation>.stride + nameBytes
            + count * (MemoryLayout<StoredSignal?>.stride + SignalQueue.bytesPerSignal)
    }

    /// The earliest time that can be read, in milliseconds since the Unix epoch. Older history has been compacted into
    /// checkpoints.
    package var oldestReadableMs: UInt64 { foldedThrough >> 16 }

    // MARK: - Operations

    /// Adds an operation to a signal. If history has already been compacted past its timestamp (see `target`), the
    /// result may be inexact, which is counted in `approximations`.
    package mutating func insert(
        _ operation: SignalOperation, scope: RawSpan, pattern: RawSpan, at stamp: HybridTimestamp
    ) {
        let slot = slot(scope, pattern) ?? add(scope, pattern)
        let before = slots[slot]!.signal.operationCount
        let outcome = slots[slot]!.signal.insert(operation, at: stamp)
        guard outcome != .present else { return }
        operationCount += slots[slot]!.signal.operationCount - before
        if outcome != .inserted || stamp.time <= target { approximations += 1 }
        if outcome == .capped { noteFolded(slots[slot]!.signal) }
        minuteHashes.add(Signal.Operation(operation, at: stamp), key: slots[slot]!.key)
        queue.set(slot, due: slots[slot]!.signal.due)
    }

    /// Removes an operation from a signal. That is impossible once the operation has been compacted into a checkpoint,
    /// and such a failure is counted in `approximations`. Pass `mayBeAbsent` to skip the counting if the operation may
    /// never have been inserted.
    package mutating func remove(
        scope: RawSpan, pattern: RawSpan, at stamp: HybridTimestamp, mayBeAbsent: Bool = false
    ) {
        guard let slot = slot(scope, pattern) else {
            if stamp.time <= target, !mayBeAbsent { approximations += 1 }
            return
        }
        guard slots[slot]!.signal.operation(at: stamp) != nil else {
            let checkpoint = slots[slot]!.signal.checkpoint?.stamp
            let isFolded = stamp.time <= target || checkpoint.map({ stamp <= $0 }) ?? false
            if isFolded, !mayBeAbsent { approximations += 1 }
            return
        }
        remove(slot, at: stamp)
    }

    /// Removes the operations with these stamps from all signals and returns their number. This scans every operation.
    @discardableResult package mutating func remove(at stamps: Set<HybridTimestamp>) -> Int {
        guard !stamps.isEmpty else { return 0 }
        var found: [(scope: [UInt8], pattern: [UInt8], stamp: HybridTimestamp)] = []
        for case let stored? in slots {
            for operation in stored.signal.operations where stamps.contains(operation.stamp) {
                found.append((stored.scope, stored.pattern, operation.stamp))
            }
        }
        // Look each signal up again by scope and pattern, because a removal may change the indices of other signals.
        for (scope, pattern, stamp) in found {
            remove(scope: scope.span.bytes, pattern: pattern.span.bytes, at: stamp)
        }
        return found.count
    }

    private mutating func remove(_ slot: Int, at stamp: HybridTimestamp) {
        guard let operation = slots[slot]?.signal.operation(at: stamp) else { return }
        slots[slot]!.signal.remove(at: stamp)
        operationCount -= 1
        minuteHashes.remove(operation, key: slots[slot]!.key)
        if slots[slot]!.signal.isEmpty { delete(slot) } else { queue.set(slot, due: slots[slot]!.signal.due) }
    }

    // MARK: - Readings

    /// Returns the value of a signal at `atMs`, which must not be before `oldestReadableMs`.
    package func reading(scope: RawSpan, pattern: RawSpan, atMs: UInt64) -> Signal.Reading? {
        slot(scope, pattern).flatMap { slots[$0]!.signal.reading(atMs: atMs) }
    }

    /// Like `reading`, with the signal's names and rates.
    package func entry(scope: RawSpan, pattern: RawSpan, atMs: UInt64) -> Entry? {
        slot(scope, pattern).flatMap { slots[$0]!.entry(atMs: atMs) }
    }

    /// Returns a signal's own reward factor, or nil if it has none or does not exist at `atMs`. `atMs` must not be before
    /// `oldestReadableMs`.
    package func alpha(scope: RawSpan, pattern: RawSpan, atMs: UInt64) -> Double? {
        guard let slot = slot(scope, pattern), let alpha = slots[slot]!.signal.rates.alpha else { return nil }
        return slots[slot]!.signal.reading(atMs: atMs) == nil ? nil : alpha
    }

    /// Returns whether the scope has any signal, including faded ones that have not been deleted yet.
    package func has(scope: RawSpan) -> Bool { scopes.index(of: scope) != nil }

    /// The number of signals in a scope, including faded ones that are not deleted yet.
    package func count(scope: RawSpan) -> Int { scopes.index(of: scope).map { scopes.values[$0].count } ?? 0 }

    /// The order of a list of signals.
    package enum Order: Sendable {
        /// By scope and pattern, optionally only after the given ones.
        case names(after: Name? = nil)
        /// The strongest first, and equal ones by scope and pattern.
        case strength
    }

    /// Returns the first `limit` matching signals that exist at `atMs`, which must not be before `oldestReadableMs`. The
    /// signals of a scope that fails `isVisible` are not examined. In the order of names, nor are those after the last result.
    package func entries(
        scope: [UInt8]?, pattern: [UInt8]?, minimumStrength: Double, atMs: UInt64, by order: Order = .names(),
        atMost limit: Int = .max, inScopes isVisible: (RawSpan) -> Bool = { _ in true }
    ) -> [Entry] {
        if case .names(let start) = order, pattern == nil {
            var found: [Entry] = []
            forEachSignal(in: scope, after: start, inScopes: isVisible) { stored in
                if let entry = stored.entry(atMs: atMs), entry.reading.strength >= minimumStrength {
                    found.append(entry)
                }
                return found.count < limit
            }
            return found
        }
        var found = Selection(by: order, atMost: limit)
        func collect(_ slot: Int32) {
            guard let entry = slots[Int(slot)]!.entry(atMs: atMs), entry.reading.strength >= minimumStrength else {
                return
            }
            found.offer(entry)
        }
        func collect(scope s: Int) {
            let name = scopes.keys[s]
            guard isVisible(name.span.bytes) else { return }
            if let pattern {
                if let p = scopes.values[s].index(of: pattern.span.bytes) { collect(scopes.values[s].values[p]) }
            } else {
                for slot in scopes.values[s].values { collect(slot) }
            }
        }
        if let scope {
            if let s = scopes.index(of: scope.span.bytes) { collect(scope: s) }
        } else {
            for s in 0..<scopes.count { collect(scope: s) }
        }
        return found.finish()
    }

    /// Visits the signals of one scope, or with nil of all, in the order of their names until `body` returns false.
    private func forEachSignal(
        in only: [UInt8]?, after start: Name?, inScopes isVisible: (RawSpan) -> Bool, _ body: (StoredSignal) -> Bool
    ) {
        var lastScope: [UInt8]?
        func isReached(_ slot: Int32) -> Bool {
            let name = slots[Int(slot)]!.name
            if let lastScope { return lastScope.lexicographicallyPrecedes(name.scope) }
            if let only, name.scope.lexicographicallyPrecedes(only) { return false }
            return start.map { Self.precedes($0, name) } ?? true
        }
        var seeksNextScope = true
        while exchange(&seeksNextScope, with: false) {
            ordered.forEach(from: isReached) { slot in
                let stored = slots[Int(slot)]!
                if stored.scope != lastScope {
                    guard only == nil || stored.scope == only else { return false }
                    (lastScope, seeksNextScope) = (stored.scope, !isVisible(stored.scope.span.bytes))
                }
                return !seeksNextScope && body(stored)
            }
        }
    }

    /// Returns the `limit` strongest signals of a scope at `atMs`, strongest first, with ties sorted by pattern. `atMs`
    /// must not be before `oldestReadableMs`.
    package func strongest(_ limit: Int, scope: RawSpan, atMs: UInt64) -> [Entry] {
        guard let s = scopes.index(of: scope) else { return [] }
        return entries(
            scope: scopes.keys[s], pattern: nil, minimumStrength: 0, atMs: atMs, by: .strength, atMost: limit)
    }

    /// Returns a hash of the operations in each minute, in ascending order. Only minutes entirely after the hybrid
    /// clock time `time` and after `foldedThrough` are included. To compare two nodes, pass the later of their
    /// `foldedThrough` values.
    package func hashes(after time: UInt64) -> [(minute: UInt64, hash: UInt64)] { minuteHashes.list(after: time) }

    // MARK: - Collapsing

    /// Compacts the operations up to the hybrid clock time `time` into checkpoints, and deletes the signals that have
    /// decayed away by then. Returns whether work remains; `horizon` advances once it is all done.
    ///
    /// `time` must be causally stable: every member has received all operations up to it. One call handles at most
    /// `limit` operations and signals. The cost is O(log n) for each signal that is due, and nothing for the others.
    package mutating func collapse(through time: UInt64, atMost limit: Int) -> Bool {
        target = max(target, time)
        foldThrough(target)
        var left = limit
        while let (due, slot) = queue.first, due <= target {
            guard left > 0 else { return true }
            left -= max(1, collapse(slot, atMost: left))
        }
        horizon = target
        return false
    }

    /// Compacts one signal's operations up to `target` into its checkpoint, and deletes the signal if no operations
    /// remain and it has decayed below the removal threshold.
    ///
    /// Readers cannot notice the deletion. Such a signal only decays further, and a later operation treats it as
    /// nonexistent anyway.
    @discardableResult private mutating func collapse(_ slot: Int, atMost limit: Int = .max) -> Int {
        let folded = slots[slot]!.signal.collapse(through: target, atMost: limit)
        operationCount -= folded
        let due = slots[slot]!.signal.due
        if slots[slot]!.signal.operationCount == 0, due <= target { delete(slot) } else { queue.set(slot, due: due) }
        return folded
    }

    private mutating func foldThrough(_ time: UInt64) {
        foldedThrough = max(foldedThrough, time)
        minuteHashes.drop(through: foldedThrough)
    }

    private mutating func noteFolded(_ signal: Signal) {
        if let checkpoint = signal.checkpoint { foldThrough(checkpoint.stamp.time) }
    }

    // MARK: - Joining

    /// Raises `target`, the time up to which history is compacted, to the value of the replica that is being merged, so
    /// that both discard the same history.
    mutating func adopt(target theirs: UInt64) {
        target = max(target, theirs)
        foldThrough(target)
    }

    /// Merges one signal from another replica. Call `adopt(target:)` first.
    mutating func adopt(_ signal: Signal, scope: RawSpan, pattern: RawSpan, _ join: inout Join) {
        let slot = slot(scope, pattern) ?? add(scope, pattern)
        var joined = slots[slot]!.signal
        let key = slots[slot]!.key
        operationCount -= joined.operationCount
        for operation in joined.operations { minuteHashes.remove(operation, key: key) }
        // A checkpoint later than `target` was made ahead of time, because the signal had too many operations. It may
        // lack older operations that only the other replica has, so count the result as approximate.
        for checkpoint in [joined.checkpoint, signal.checkpoint] {
            guard let checkpoint, checkpoint.stamp.time > target else { continue }
            if joined.countInside(checkpoint) + signal.countInside(checkpoint) > 0 { approximations += 1 }
        }
        if join.hasContexts,
            joined.hasWrites(beside: signal, join.theirs) || signal.hasWrites(beside: joined, join.mine)
                || joined.hasOtherHistory(than: signal, through: join.targets.map { min($0.mine, $0.theirs) } ?? 0)
        {
            approximations += 1
        }
        var signal = signal
        if let targets = join.targets {
            let own = joined
            joined.dropHistory(deletedFrom: signal, join.theirs, target: targets.theirs)
            signal.dropHistory(deletedFrom: own, join.mine, target: targets.mine)
        }
        let dropped = joined.stamps(removedFrom: signal, join.theirs, after: target)
        let ignored = signal.stamps(removedFrom: joined, join.mine, after: target)
        join.received.insert(key)
        join.dropped += dropped.count
        joined.merge(signal)
        for stamp in dropped + ignored { joined.remove(at: stamp) }
        noteFolded(joined)
        operationCount += joined.operationCount
        for operation in joined.operations { minuteHashes.add(operation, key: key) }
        slots[slot]!.signal = joined
        collapse(slot)
    }

    // MARK: - Slots

    private func slot(_ scope: RawSpan, _ pattern: RawSpan) -> Int? {
        guard let s = scopes.index(of: scope), let p = scopes.values[s].index(of: pattern) else { return nil }
        return Int(scopes.values[s].values[p])
    }

    private static func order(of slots: [StoredSignal?]) -> (Int32, Int32) -> Bool {
        { precedes(slots[Int($0)]!.name, slots[Int($1)]!.name) }
    }

    private mutating func add(_ scope: RawSpan, _ pattern: RawSpan) -> Int {
        let slot = freeSlots.popLast().map(Int.init) ?? slots.count
        let s = scopes.index(of: scope, default: ByteMap())
        let p = scopes.values[s].index(of: pattern, default: Int32(slot))
        if slot == slots.count { slots.append(nil) }
        // Reuse the key arrays of the maps, so that each name is stored only once.
        slots[slot] = StoredSignal(
            signal: Signal(lambda: lambda), scope: scopes.keys[s], pattern: scopes.values[s].keys[p],
            key: XXH64.hash(pattern, seed: XXH64.hash(scope)))
        ordered.insert(Int32(slot), Self.order(of: slots))
        count += 1
        nameBytes += pattern.byteCount + (scopes.values[s].count == 1 ? scope.byteCount : 0)
        return slot
    }

    private mutating func delete(_ slot: Int) {
        let stored = slots[slot]!
        let s = scopes.index(of: stored.scope.span.bytes)!
        let p = scopes.values[s].index(of: stored.pattern.span.bytes)!
        scopes.values[s].remove(at: p)
        if scopes.values[s].count == 0 {
            scopes.remove(at: s)
            nameBytes -= stored.scope.count
        }
        queue.remove(slot)
        ordered.remove(Int32(slot), Self.order(of: slots))
        slots[slot] = nil
        freeSlots.append(Int32(slot))
        count -= 1
        nameBytes -= stored.pattern.count
        if slots.count > Self.renumberThreshold, count < slots.count / 4 { renumber() }
    }

    /// `renumber` compacts `slots` only if the array is longer than this. Below that, it would save too little memory.
    static let renumberThreshold = 1_024

    /// Rebuilds `slots` without its free entries, to release the memory of deleted signals. This runs only when three
    /// quarters of the entries are free.
    private mutating func renumber() {
        var kept: [StoredSignal] = []
        ordered.forEach { slot in
            kept.append(slots[Int(slot)]!)
            return true
        }
        (scopes, slots, freeSlots, ordered, queue) = (ByteMap(), [], [], SortedList(), SignalQueue())
        for stored in kept {
            let s = scopes.index(of: stored.scope.span.bytes, default: ByteMap())
            _ = scopes.values[s].index(of: stored.pattern.span.bytes, default: Int32(slots.count))
            queue.set(slots.count, due: stored.signal.due)
            ordered.insert(Int32(slots.count), <)
            slots.append(stored)
        }
    }
}

extension SignalMap.Entry {
    /// The entry of a signal that does not exist at `atMs`, with the strength 0.
    package init(fadedIn scope: [UInt8], pattern: [UInt8], atMs: UInt64) {
        let reading = Signal.Reading(strength: 0, lastUpdatedMs: atMs)
        self.init(scope: scope, pattern: pattern, reading: reading, rates: SignalRates())
    }
}
