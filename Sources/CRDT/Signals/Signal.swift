/// The effect of an event on a signal. The amounts already include the reward factor α.
package enum SignalOperation: Equatable, Sendable {
    /// Creates the signal at `Signal.initialStrength`, or updates its time without changing its strength. Used for the
    /// event types `proposal`, `ready` and `test`.
    case touch
    /// Acts like `touch`, and also overrides the signal's rates.
    case tune(SignalRates)
    /// Adds `gain` to the strength, creating the signal if necessary.
    case reward(gain: Double)
    /// Subtracts `loss` from the strength. Has no effect if the signal does not exist.
    case penalty(loss: Double)
}

/// Per-signal overrides of the reward factor and the decay factor.
package struct SignalRates: Equatable, BitwiseCopyable, Sendable {
    /// The reward factor α for events that do not specify one, or nil for the default.
    package var alpha: Double? { alphaBits == 0 ? nil : Double(Float(bitPattern: alphaBits)) }
    /// The decay factor λ per tick, or nil for the cluster's setting.
    package var lambda: Double? { lambdaBits == 0 ? nil : Double(Float(bitPattern: lambdaBits)) }
    private let alphaBits: UInt32
    private let lambdaBits: UInt32

    /// Rounds the rates to single precision, as they are stored and replicated.
    package init(alpha: Double? = nil, lambda: Double? = nil) {
        alphaBits = alpha.map { Float($0).bitPattern } ?? 0
        lambdaBits = lambda.map { Float(min($0, Signal.maximumLambda)).bitPattern } ?? 0
    }

    /// Both rates packed into one integer, as stored in operations and checkpoints.
    var bits: UInt64 { UInt64(alphaBits) << 32 | UInt64(lambdaBits) }

    /// Unpacks `bits`. Returns nil for invalid rates, including a decay so slow that the signal might never be deleted.
    init?(bits: UInt64) {
        (alphaBits, lambdaBits) = (UInt32(truncatingIfNeeded: bits >> 32), UInt32(truncatingIfNeeded: bits))
        let slowest = Double(Float(Signal.maximumLambda))
        guard alpha.map({ $0 > 0 && $0.isFinite }) ?? true, lambda.map({ $0 > 0 && $0 <= slowest }) ?? true else {
            return nil
        }
    }
}

/// A replicated counter that is clamped to 0...1 and decays over time, like a pheromone trail.
///
/// Clamping and creation do not commute, so a PN-counter cannot represent this. Instead the state is the set of
/// operations, and the value is the result of replaying them in stamp order. Replicas with the same operations compute
/// bit-identical values. Decay is a function of the time of reading and is never written. Each operation caches the
/// strength after it, so a late operation replays only its successors.
///
/// To limit memory, operations that every member has received are *folded* into a checkpoint: the exact value after the
/// last of them. Merging two states takes the later checkpoint and the union of the operations after it.
package struct Signal: Mergeable, Sendable {
    /// The strength at which a touch creates a signal.
    package static let initialStrength = 0.3
    /// A signal whose strength falls below this value no longer exists.
    package static let removalThreshold = 0.01
    /// The reward factor α for events that do not specify one.
    package static let defaultAlpha = 1.2
    /// The decay factor λ per tick, unless the cluster configures another.
    package static let defaultLambda = 0.95
    /// The slowest allowed decay. At 0.995, a signal of full strength disappears after 919 ticks.
    package static let maximumLambda = 0.995
    package static let tickMs: UInt64 = 60_000
    /// The maximum number of operations that a signal stores individually. Beyond it, the oldest are compacted into the
    /// checkpoint before all nodes have received them, which can make the value approximate.
    package static let maximumOperations = 4_096

    /// The value of a signal at a given time.
    package struct Reading: Equatable, Sendable {
        /// The strength, from 0.01 to 1.
        package let strength: Double
        /// The milliseconds of the last operation's hybrid timestamp, since the Unix epoch.
        package let lastUpdatedMs: UInt64
    }

    /// The result of inserting an operation.
    package enum Insertion: Equatable, Sendable {
        /// The operation is a duplicate.
        case present
        case inserted
        /// The operation precedes the checkpoint, so its effect was approximated and added to the checkpoint.
        case late
        /// The operation was inserted and the signal exceeded `maximumOperations`, so its oldest operations were
        /// compacted into the checkpoint ahead of time.
        case capped
    }

    /// The state of a signal after all operations up to `stamp`.
    struct Checkpoint: Equatable, Sendable {
        var stamp: HybridTimestamp
        /// The strength right after the last operation that this checkpoint includes; 0 if the signal did not exist
        /// then.
        var strength: Double
        /// The signal's own reward and decay factors as of `stamp`.
        var rates = SignalRates()
    }

    /// The decay factor per tick, which must be the same on all nodes.
    package let lambda: Double
    private(set) var checkpoint: Checkpoint?
    /// The operations after the checkpoint, sorted by stamp.
    private(set) var operations: [Operation] = []
    /// The number of entries in `operations` that change the signal's reward or decay factor (`tune`).
    private var tunings = 0
    /// The signal's own reward and decay factors after its last operation, cached so that appending and reading need
    /// not replay the history.
    package private(set) var rates = SignalRates()

    /// A signal without operations. `lambda` must be above 0 and at most `maximumLambda`.
    package init(lambda: Double = Signal.defaultLambda) {
        precondition(
            lambda > 0 && lambda <= Self.maximumLambda, "λ must be in (0, \(Self.maximumLambda)], is \(lambda)")
        self.lambda = lambda
    }

    /// Creates a signal from decoded state. The operations must be sorted by stamp and later than the checkpoint.
    init(lambda: Double, checkpoint: Checkpoint?, operations: [Operation]) {
        self.init(lambda: lambda)
        self.checkpoint = checkpoint
        self.operations = operations
        tunings = operations.count { $0.kind == .tune }
        refold(from: 0)
    }

    package var operationCount: Int { operations.count }

    package var isEmpty: Bool { checkpoint == nil && operations.isEmpty }

    /// The hybrid clock time at which this signal next needs garbage collection: the stamp of its oldest operation or,
    /// if it has none, the time at which its checkpoint has faded. `UInt64.max` means never.
    package var due: UInt64 { operations.first?.stamp.time ?? fadesAt ?? 0 }

    /// The hybrid clock time at which the checkpoint decays below `removalThreshold`, or nil if there is no checkpoint.
    private var fadesAt: UInt64? {
        guard let checkpoint else { return nil }
        var strength = checkpoint.strength
        guard strength >= Self.removalThreshold else { return checkpoint.stamp.time }
        let lambda = checkpoint.rates.lambda ?? lambda
        var tick = checkpoint.stamp.milliseconds / Self.tickMs
        while strength >= Self.removalThreshold {
            strength *= lambda
            tick += 1
        }
        return tick * Self.tickMs < 1 << 48 ? (tick * Self.tickMs) << 16 : .max
    }

    /// Inserts an operation in timestamp order. Inserting it again has no effect, unless it has meanwhile been
    /// compacted into the checkpoint.
    @discardableResult
    package mutating func insert(_ operation: SignalOperation, at stamp: HybridTimestamp) -> Insertion {
        if let folded = checkpoint, stamp <= folded.stamp {
            guard stamp < folded.stamp else { return .present }
            let late = Operation(operation, at: stamp)
            // Approximate the operation by applying it to the checkpoint, scaled by the decay since its stamp.
            let effect = late.strength(after: folded.strength) - folded.strength
            let left = decayed(1, from: stamp.milliseconds, to: folded.stamp.milliseconds, folded.rates)
            let strength = left == 1 ? late.strength(after: folded.strength) : folded.strength + effect * left
            if left >= Self.removalThreshold { checkpoint?.strength = strength < Self.removalThreshold ? 0 : strength }
            if late.kind == .tune { checkpoint?.rates = late.rates }
            refold(from: 0)
            return .late
        }
        let at = firstIndex(from: stamp)
        guard at == operations.count || operations[at].stamp != stamp else { return .present }
        let new = Operation(operation, at: stamp)
        if at == operations.count { operations.append(new) } else { operations.insert(new, at: at) }
        if operations[at].kind == .tune { tunings += 1 }
        refold(from: at, rates: at == operations.count - 1 ? rates : nil)
        return foldBeyondCap() ? .capped : .inserted
    }

    /// Removes the operation of an event that turned out to be a duplicate. Returns false if the operation is missing
    /// or has already been compacted into the checkpoint.
    @discardableResult package mutating func remove(at stamp: HybridTimestamp) -> Bool {
        let at = firstIndex(from: stamp)
        guard at < operations.count, operations[at].stamp == stamp else { return false }
        if operations.remove(at: at).kind == .tune { tunings -= 1 }
        refold(from: at)
        return true
    }

    /// Returns the operation with this timestamp, or nil if there is none or it has been compacted into the checkpoint.
    func operation(at stamp: HybridTimestamp) -> Operation? {
        let at = firstIndex(from: stamp)
        return at < operations.count && operations[at].stamp == stamp ? operations[at] : nil
    }

    /// Returns the signal's own reward and decay factors after its first `count` operations. They revert to the
    /// defaults whenever the strength decays below `removalThreshold`.
    private func rates(after count: Int) -> SignalRates {
        var rates = checkpoint?.rates ?? SignalRates()
        guard tunings > 0 || rates != SignalRates() else { return rates }
        var (strength, then) = (checkpoint?.strength ?? 0, checkpoint?.stamp.milliseconds ?? 0)
        for operation in operations[..<count] {
            advance(operation, &strength, &then, &rates)
            strength = operation.strength
        }
        return rates
    }

    /// One step of replaying the history: decays `strength` from the time `then` to the time of `operation`, and
    /// updates `then` and `rates`. The caller applies the operation's reward or penalty.
    private func advance(
        _ operation: Operation, _ strength: inout Double, _ then: inout UInt64, _ rates: inout SignalRates
    ) {
        strength = decayed(strength, from: then, to: operation.stamp.milliseconds, rates)
        then = operation.stamp.milliseconds
        if strength < Self.removalThreshold { rates = SignalRates() }
        if operation.kind == .tune { rates = operation.rates }
    }

    /// Returns the value at `atMs`, considering only the operations up to that time. Returns nil if the signal does not
    /// exist then, or if that time is before the checkpoint.
    package func reading(atMs: UInt64) -> Reading? {
        let count = self.count(through: atMs < 1 << 48 ? atMs << 16 | 0xffff : .max)
        let last: (strength: Double, stamp: HybridTimestamp)
        if count > 0 {
            last = (operations[count - 1].strength, operations[count - 1].stamp)
        } else if let checkpoint, checkpoint.stamp.milliseconds <= atMs {
            last = (checkpoint.strength, checkpoint.stamp)
        } else {
            return nil
        }
        let current = count == operations.count ? rates : rates(after: count)
        let strength = decayed(last.strength, from: last.stamp.milliseconds, to: atMs, current)
        return strength < Self.removalThreshold
            ? nil : Reading(strength: strength, lastUpdatedMs: last.stamp.milliseconds)
    }

    /// Compacts up to `limit` operations stamped at or before the hybrid clock time `time` into the checkpoint, and
    /// returns their number. Readings at or after that time do not change.
    @discardableResult package mutating func collapse(through time: UInt64, atMost limit: Int = .max) -> Int {
        let count = min(limit, self.count(through: time))
        guard count > 0 else { return 0 }
        let last = operations[count - 1]
        checkpoint = Checkpoint(stamp: last.stamp, strength: last.strength, rates: rates(after: count))
        if tunings > 0 { tunings -= operations[..<count].count { $0.kind == .tune } }
        operations.removeFirst(count)
        // `removeFirst` keeps the memory, so copy the rest to free it.
        if operations.count * 4 < operations.capacity { operations = operations.map(\.self) }
        return count
    }

    @discardableResult package mutating func merge(_ other: borrowing Signal) -> Bool {
        let before = self
        if let theirs = other.checkpoint, checkpoint.map({ $0 < theirs }) ?? true { checkpoint = theirs }
        let mine = operations
        let theirs = other.operations
        var (i, j) = (countInside(checkpoint), other.countInside(checkpoint))
        operations = []
        operations.reserveCapacity(max(mine.count - i, theirs.count - j))
        while i < mine.count || j < theirs.count {
            if j == theirs.count || i < mine.count && mine[i].stamp < theirs[j].stamp {
                operations.append(mine[i])
                i += 1
            } else if i == mine.count || theirs[j].stamp < mine[i].stamp {
                operations.append(theirs[j])
                j += 1
            } else {
                operations.append(mine[i].orders(before: theirs[j]) ? theirs[j] : mine[i])
                (i, j) = (i + 1, j + 1)
            }
        }
        tunings = operations.count { $0.kind == .tune }
        refold(from: 0)
        foldBeyondCap()
        return self != before
    }

    /// The number of operations stamped at or before a hybrid clock time.
    func count(through time: UInt64) -> Int {
        time == .max ? operations.count : firstIndex(from: HybridTimestamp(time: time + 1, replica: ReplicaID(0)))
    }

    /// Returns whether merging with `other` would lose local operations. A merge replaces all operations before the
    /// newer checkpoint with that checkpoint. If it comes from `other`, any of them that the other replica had not
    /// applied (according to its causal `context`) are lost.
    func hasWrites(beside other: Signal, _ context: CausalContext) -> Bool {
        guard let theirs = other.checkpoint else { return false }
        if let own = checkpoint, own < theirs, !context.covers(own.stamp) { return true }
        return operations[..<countInside(theirs)].contains { !context.covers($0.stamp) }
    }

    /// Returns whether the two replicas of a signal compute different strengths at `time`, up to which both have
    /// compacted their history into checkpoints. If so, one checkpoint includes an operation that the other lacks.
    func hasOtherHistory(than other: Signal, through time: UInt64) -> Bool {
        guard let own = checkpoint, let theirs = other.checkpoint, own < theirs || theirs < own,
            max(own.stamp.time, theirs.stamp.time) <= time
        else { return false }
        var (a, b) = (self, other)
        a.collapse(through: time)
        b.collapse(through: time)
        return a.checkpoint?.strength != b.checkpoint?.strength
    }

    /// Returns the stamps of the local operations after the hybrid clock time `time` that the other replica has applied
    /// and then removed. `context` is the other replica's causal context.
    func stamps(removedFrom other: Signal, _ context: CausalContext, after time: UInt64) -> [HybridTimestamp] {
        operations[max(count(through: time), countInside(other.checkpoint))...].map(\.stamp).filter {
            context.covers($0) && other.operation(at: $0) == nil
        }
    }

    /// Drops the oldest part of the local history if the other replica has already deleted that part because the signal
    /// had decayed away. `context` summarizes the writes that the other replica has applied, and `target` is the time
    /// up to which it has compacted its history.
    ///
    /// Waiting for the local copy to decay too would not be enough. The other replica may have applied penalties that
    /// this one never received, so the signal would live on here and the replicas would disagree.
    mutating func dropHistory(deletedFrom other: Signal, _ context: CausalContext, target: UInt64) {
        func isDeleted(_ stamp: HybridTimestamp) -> Bool {
            stamp.time <= target && context.covers(stamp) && other.operations.first.map { stamp < $0.stamp } ?? true
        }
        guard other.checkpoint == nil, let oldest = checkpoint?.stamp ?? operations.first?.stamp, isDeleted(oldest)
        else { return }
        self = Signal(lambda: lambda, checkpoint: nil, operations: Array(operations.drop { isDeleted($0.stamp) }))
    }

    /// Returns the number of operations stamped at or before `checkpoint`.
    func countInside(_ checkpoint: Checkpoint?) -> Int {
        guard let stamp = checkpoint?.stamp else { return 0 }
        let at = firstIndex(from: stamp)
        return at < operations.count && operations[at].stamp == stamp ? at + 1 : at
    }

    /// Replays the operations from `index` on and updates their cached strengths. `known` is the rates before that
    /// operation, if the caller already has them.
    private mutating func refold(from index: Int, rates known: SignalRates? = nil) {
        var rates = known ?? self.rates(after: index)
        var (strength, then) =
            index > 0
            ? (operations[index - 1].strength, operations[index - 1].stamp.milliseconds)
            : (checkpoint?.strength ?? 0, checkpoint?.stamp.milliseconds ?? 0)
        for i in index..<operations.count {
            advance(operations[i], &strength, &then, &rates)
            strength = operations[i].strength(after: strength)
            operations[i].strength = strength
        }
        self.rates = rates
    }

    /// Multiplies once per tick instead of calling `pow`, so that the result is bit-identical on all platforms.
    private func decayed(_ strength: Double, from: UInt64, to: UInt64, _ rates: SignalRates) -> Double {
        let lambda = rates.lambda ?? lambda
        var strength = strength
        var ticks = to / Self.tickMs - min(to, from) / Self.tickMs
        while ticks > 0, strength >= Self.removalThreshold {
            strength *= lambda
            ticks -= 1
        }
        return strength
    }

    /// If there are more than `maximumOperations`, compacts the oldest quarter into the checkpoint. Returns whether it
    /// did.
    @discardableResult private mutating func foldBeyondCap() -> Bool {
        guard operations.count > Self.maximumOperations else { return false }
        collapse(through: .max, atMost: operations.count - Self.maximumOperations * 3 / 4)
        return true
    }

    /// The index of the first operation stamped `stamp` or later.
    private func firstIndex(from stamp: HybridTimestamp) -> Int {
        if let last = operations.last, last.stamp < stamp { return operations.count }
        var (low, high) = (0, operations.count)
        while low < high {
            let middle = (low + high) / 2
            if operations[middle].stamp < stamp { low = middle + 1 } else { high = middle }
        }
        return low
    }
}

extension Signal.Checkpoint {
    /// Orders by stamp. Checkpoints with the same stamp can differ if one includes a late operation; the other fields
    /// then break the tie in the same way on all nodes.
    static func < (a: Self, b: Self) -> Bool {
        (a.stamp, a.strength, a.rates.bits) < (b.stamp, b.strength, b.rates.bits)
    }
}
