/// What an event does to a signal. The amounts are final: α is applied already.
public enum SignalOperation: Equatable, Sendable {
    /// A proposal, ready or test event: creates the signal at 0.3, or updates its time.
    case touch
    /// The same, and from now on the signal has these rates of its own.
    case tune(SignalRates)
    /// A reward: adds value × α. Creates the signal if there is none.
    case reward(gain: Double)
    /// A penalty: subtracts |value|. Does nothing if there is no signal.
    case penalty(loss: Double)
}

/// How a signal grows and fades, where it does so in its own way.
public struct SignalRates: Equatable, BitwiseCopyable, Sendable {
    /// The factor for rewards that name none (α); nil for the default.
    public var alpha: Double? { alphaBits == 0 ? nil : Double(Float(bitPattern: alphaBits)) }
    /// The decay per tick (λ); nil for that of the cluster.
    public var lambda: Double? { lambdaBits == 0 ? nil : Double(Float(bitPattern: lambdaBits)) }
    private let alphaBits: UInt32
    private let lambdaBits: UInt32

    /// Rates; nil for what is as in other signals. Kept with 24 bits, the same at every node.
    public init(alpha: Double? = nil, lambda: Double? = nil) {
        alphaBits = alpha.map { Float($0).bitPattern } ?? 0
        lambdaBits = lambda.map { Float(min($0, Signal.maximumLambda)).bitPattern } ?? 0
    }

    /// Both in one number, as operations hold it.
    var bits: UInt64 { UInt64(alphaBits) << 32 | UInt64(lambdaBits) }

    /// Nil for what no node writes: a signal that never fades would never be forgotten.
    init?(bits: UInt64) {
        (alphaBits, lambdaBits) = (UInt32(truncatingIfNeeded: bits >> 32), UInt32(truncatingIfNeeded: bits))
        let slowest = Double(Float(Signal.maximumLambda))
        guard alpha.map({ $0 > 0 && $0.isFinite }) ?? true, lambda.map({ $0 > 0 && $0 <= slowest }) ?? true else {
            return nil
        }
    }
}

/// A decaying, clamped counter (a pheromone), replicated as the set of its operations.
///
/// Its value is computed from the operations in stamp order. So any two replicas with the same operations show the same
/// value to the last bit, as if one server had computed it. Decay depends on the time of the reading and is never
/// written. Each operation stores the strength after it, so a late operation changes only those behind it.
///
/// Operations that every member has are folded into a *checkpoint*, the exact value right after the last of them. So
/// the state is a checkpoint and the later operations. Joining two states takes the later checkpoint, and the
/// operations of both sides stamped after it.
///
/// A plain PN-counter is not enough, because clamping and creation do not commute.
public struct Signal: Mergeable, Sendable {
    /// The strength at which a touch creates a signal.
    public static let initialStrength = 0.3
    /// A signal below this strength is gone, after an operation or at a reading.
    public static let removalThreshold = 0.01
    /// The factor for rewards (α) if the event names none.
    public static let defaultAlpha = 1.2
    /// The decay per tick (λ) if the cluster sets none.
    public static let defaultLambda = 0.95
    /// The slowest decay. At 0.995 a signal of full strength is gone after 919 ticks.
    public static let maximumLambda = 0.995
    /// The length of a decay tick, in milliseconds.
    public static let tickMs: UInt64 = 60_000
    /// The most operations held. Beyond it, the oldest are folded even if some members may not have them.
    public static let maximumOperations = 4_096

    /// The value of a signal at some time.
    public struct Reading: Equatable, Sendable {
        /// The strength, from 0.01 to 1.
        public let strength: Double
        /// When the last operation was stamped, in milliseconds since the Unix epoch.
        public let lastUpdatedMs: UInt64
    }

    /// The result of inserting an operation.
    public enum Insertion: Equatable, Sendable {
        /// The operation was there already.
        case present
        /// The operation was inserted by its stamp.
        case inserted
        /// The operation is stamped before the checkpoint, which cannot be changed. It was folded right after it.
        case late
        /// The operation was inserted by its stamp, but there were too many. The oldest were folded, although others
        /// before them may still arrive.
        case capped
    }

    /// The result of all operations up to a stamp, folded into one number.
    struct Checkpoint: Equatable, Sendable {
        var stamp: HybridTimestamp
        /// The strength right after the last folded operation; 0 if the signal was gone.
        var strength: Double
        /// The rates that the signal had by then.
        var rates = SignalRates()
    }

    /// The decay per tick, which is the same in the whole cluster.
    public let lambda: Double
    private(set) var checkpoint: Checkpoint?
    /// The operations after the checkpoint, by rising stamp.
    private(set) var operations: [Operation] = []
    /// How many of them change the rates.
    private var tunings = 0
    /// The rates after the last operation. Stored, so that appending an operation or reading the present value does not
    /// replay all operations.
    public private(set) var rates = SignalRates()

    /// A signal without operations. `lambda` must be above 0 and at most `maximumLambda`.
    public init(lambda: Double = Signal.defaultLambda) {
        precondition(
            lambda > 0 && lambda <= Self.maximumLambda, "λ must be in (0, \(Self.maximumLambda)], is \(lambda)")
        self.lambda = lambda
    }

    /// A signal from the parts that a peer sent. The operations must be in order, and after the checkpoint.
    init(lambda: Double, checkpoint: Checkpoint?, operations: [Operation]) {
        self.init(lambda: lambda)
        self.checkpoint = checkpoint
        self.operations = operations
        tunings = operations.count { $0.kind == .tune }
        refold(from: 0)
    }

    /// The number of operations that are not folded.
    public var operationCount: Int { operations.count }

    /// Whether there is neither an operation nor a checkpoint.
    public var isEmpty: Bool { checkpoint == nil && operations.isEmpty }

    /// The packed time from which `collapse` has something to do: fold the oldest operation or, if there is none,
    /// delete a faded checkpoint. `UInt64.max` if never.
    public var due: UInt64 { operations.first?.stamp.time ?? fadesAt ?? 0 }

    /// The packed time from which the checkpoint reads as gone; nil without one.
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

    /// Inserts an operation by its stamp. Inserting it twice changes nothing while it is not folded.
    @discardableResult
    public mutating func insert(_ operation: SignalOperation, at stamp: HybridTimestamp) -> Insertion {
        if let folded = checkpoint, stamp <= folded.stamp {
            guard stamp < folded.stamp else { return .present }
            let late = Operation(operation, at: stamp)
            // The effect of an old operation has decayed since.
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
        operations.insert(Operation(operation, at: stamp), at: at)
        if operations[at].kind == .tune { tunings += 1 }
        refold(from: at, rates: at == operations.count - 1 ? rates : nil)
        return foldBeyondCap() ? .capped : .inserted
    }

    /// Removes an operation, because its event was a later copy of another one. Returns false if the operation was
    /// folded already.
    @discardableResult public mutating func remove(at stamp: HybridTimestamp) -> Bool {
        let at = firstIndex(from: stamp)
        guard at < operations.count, operations[at].stamp == stamp else { return false }
        if operations.remove(at: at).kind == .tune { tunings -= 1 }
        refold(from: at)
        return true
    }

    /// The operation with this stamp, if it is not folded.
    func operation(at stamp: HybridTimestamp) -> Operation? {
        let at = firstIndex(from: stamp)
        return at < operations.count && operations[at].stamp == stamp ? operations[at] : nil
    }

    /// The rates after so many operations. A signal that had faded in between has none of its own any more.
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

    /// Lets a signal fade until an operation, and takes over what that one tunes.
    private func advance(
        _ operation: Operation, _ strength: inout Double, _ then: inout UInt64, _ rates: inout SignalRates
    ) {
        strength = decayed(strength, from: then, to: operation.stamp.milliseconds, rates)
        then = operation.stamp.milliseconds
        if strength < Self.removalThreshold { rates = SignalRates() }
        if operation.kind == .tune { rates = operation.rates }
    }

    /// The value at a time, from the operations stamped up to it. Nil if there is no signal then, or if the time is
    /// before the checkpoint.
    public func reading(atMs: UInt64) -> Reading? {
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

    /// Folds operations stamped at or before a packed time into the checkpoint, the oldest first, at most `limit`.
    /// Returns the number folded. No reading at or after that time changes, because the checkpoint takes over the
    /// strength after the last of them.
    @discardableResult public mutating func collapse(through time: UInt64, atMost limit: Int = .max) -> Int {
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

    /// Joins `other` into `self`. Returns whether anything changed.
    @discardableResult public mutating func merge(_ other: borrowing Signal) -> Bool {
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

    /// The number of operations stamped at or before a packed time.
    func count(through time: UInt64) -> Int {
        time == .max ? operations.count : firstIndex(from: HybridTimestamp(time: time + 1, replica: ReplicaID(0)))
    }

    /// Whether the checkpoint of another replica's signal replaces operations of this one that it does not include.
    /// `context` is that of the other replica.
    func hasWrites(beside other: Signal, _ context: CausalContext) -> Bool {
        guard let theirs = other.checkpoint else { return false }
        if let own = checkpoint, own < theirs, !context.covers(own.stamp) { return true }
        return operations[..<countInside(theirs)].contains { !context.covers($0.stamp) }
    }

    /// Whether two signals differ at a packed time up to which both replicas have folded. Then one checkpoint includes an
    /// operation that the other lacks, which no stamp reveals if it was not the last.
    func hasOtherHistory(than other: Signal, through time: UInt64) -> Bool {
        guard let own = checkpoint, let theirs = other.checkpoint, own < theirs || theirs < own,
            max(own.stamp.time, theirs.stamp.time) <= time
        else { return false }
        var (a, b) = (self, other)
        a.collapse(through: time)
        b.collapse(through: time)
        return a.checkpoint?.strength != b.checkpoint?.strength
    }

    /// The stamps of the operations after a packed time that another replica has applied and then removed from its signal.
    /// `context` is that of the other replica.
    func stamps(removedFrom other: Signal, _ context: CausalContext, after time: UInt64) -> [HybridTimestamp] {
        operations[max(count(through: time), countInside(other.checkpoint))...].map(\.stamp).filter {
            context.covers($0) && other.operation(at: $0) == nil
        }
    }

    /// Drops the oldest part of the history if another replica has folded it and then deleted the faded signal.
    /// `context` and `target` are those of the other replica.
    ///
    /// The deleted checkpoint would have won the join. It may have included penalties that this replica has missed, so
    /// the history here need not fade by itself.
    mutating func dropHistory(deletedFrom other: Signal, _ context: CausalContext, target: UInt64) {
        func isDeleted(_ stamp: HybridTimestamp) -> Bool {
            stamp.time <= target && context.covers(stamp) && other.operations.first.map { stamp < $0.stamp } ?? true
        }
        guard other.checkpoint == nil, let oldest = checkpoint?.stamp ?? operations.first?.stamp, isDeleted(oldest)
        else { return }
        self = Signal(lambda: lambda, checkpoint: nil, operations: Array(operations.drop { isDeleted($0.stamp) }))
    }

    /// The number of operations that a checkpoint of the same history includes.
    func countInside(_ checkpoint: Checkpoint?) -> Int {
        guard let stamp = checkpoint?.stamp else { return 0 }
        let at = firstIndex(from: stamp)
        return at < operations.count && operations[at].stamp == stamp ? at + 1 : at
    }

    /// Computes the strength after each operation from `index` on. All histories are computed here. `known` are the rates
    /// before that operation, if the caller has them.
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

    /// Multiplies once for each tick, so that all builds agree to the last bit.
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

    /// Folds the oldest quarter if there are too many operations. Returns whether it did.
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
    /// By stamp. Two checkpoints with one stamp differ only if one of them includes a late operation. Then any order
    /// will do, if all nodes use the same.
    static func < (a: Self, b: Self) -> Bool {
        (a.stamp, a.strength, a.rates.bits) < (b.stamp, b.strength, b.rates.bits)
    }
}
