/// Encodes a signal map as a sequence of chunks, and merges such chunks.
///
/// A chunk is the sender's `target` (8 bytes) followed by whole signals. Integers are little-endian, and lengths and
/// counts are varints. Each signal consists of:
///
/// - the scope and the pattern, each preceded by its length;
/// - a flag byte and, if it is 1, the checkpoint: time, replica, strength and rates, 8 bytes each;
/// - the number of operations and, for each, the kind (1 byte), the time since the previous one (varint), the replica
///   (8 bytes) and, except for a touch, the amount (8 bytes).
///
/// Merging follows the rule of `DocumentMap.Join`: an operation or checkpoint that the other replica has applied but no
/// longer stores was deleted there. Pass every chunk of one snapshot to `merge(chunk:_:)`, then call `finish`.
extension SignalMap {
    /// The state of an incremental merge with another replica.
    package struct Join: Sendable {
        let mine: CausalContext
        let theirs: CausalContext
        var hasContexts: Bool { mine != CausalContext() || theirs != CausalContext() }
        /// For each of the two replicas, the time up to which it was compacting its history when the merge began
        /// (`SignalMap.target`). Nil until the first chunk arrives.
        var targets: (mine: UInt64, theirs: UInt64)?
        /// The keys of the signals that the other replica has sent.
        var received: Set<UInt64> = []
        /// The number of operations dropped because the other replica had removed them.
        package internal(set) var dropped = 0

        /// Starts a merge. Each causal context summarizes the writes that one of the two replicas has applied. With
        /// empty contexts no operation counts as deleted, so the result is the union of both replicas' operations.
        package init(mine: CausalContext = .init(), theirs: CausalContext = .init()) {
            (self.mine, self.theirs) = (mine, theirs)
        }
    }

    /// The position of `encodeChunk` in a map. The map must not change during a walk, so encode a copy.
    package struct Walk: Sendable {
        fileprivate var slot = 0

        package init() {}
    }

    /// The maximum number of entries of `slots` that one call of `encodeChunk` examines. Free entries produce no
    /// output, so the byte limit alone would not limit the time of a call.
    private static let slotsPerChunk = 16_384

    /// Appends the next chunk and returns whether more follow. A chunk has at most `limit` bytes, unless it holds a
    /// single larger signal (at most about 100 KB).
    package func encodeChunk(_ walk: inout Walk, atMost limit: Int, into out: inout [UInt8]) -> Bool {
        let start = out.count
        out.append(littleEndian: target)
        let first = out.count
        let end = min(slots.count, walk.slot + Self.slotsPerChunk)
        while walk.slot < end {
            if let stored = slots[walk.slot] {
                let before = out.count
                out.append(varint: UInt64(stored.scope.count))
                out.append(contentsOf: stored.scope)
                out.append(varint: UInt64(stored.pattern.count))
                out.append(contentsOf: stored.pattern)
                stored.signal.encode(into: &out)
                if out.count - start > limit, before > first {
                    out.removeLast(out.count - before)
                    return true
                }
            }
            walk.slot += 1
        }
        return walk.slot < slots.count
    }

    /// Merges a chunk from another replica. Throws and leaves the map unchanged if the chunk is malformed.
    ///
    /// Each signal keeps the later checkpoint and the operations of both sides after it. The map also adopts the
    /// sender's `target`, so the next `collapse` compacts or deletes the same history as the sender did.
    ///
    /// An operation is lost if it precedes the winning checkpoint without being included in it. The causal contexts
    /// detect this case, which is counted in `approximations`.
    package mutating func merge(chunk: RawSpan, _ join: inout Join) throws(DecodeError) {
        let (theirs, signals) = try decode(chunk)
        join.targets = join.targets ?? (target, theirs)
        adopt(target: theirs)
        for (scope, pattern, signal) in signals {
            adopt(signal, scope: chunk.extracting(scope), pattern: chunk.extracting(pattern), &join)
        }
        _ = collapse(through: target, atMost: 0)
    }

    /// Validates a chunk without merging it.
    package func check(chunk: RawSpan) throws(DecodeError) { _ = try decode(chunk) }

    private func decode(
        _ chunk: RawSpan
    ) throws(DecodeError) -> (target: UInt64, signals: [(scope: Range<Int>, pattern: Range<Int>, signal: Signal)]) {
        var cursor = ByteCursor(chunk)
        let target = try cursor.u64(chunk)
        guard target < HybridTimestamp.endOfTime else { throw .badValue(field: "target") }
        var signals: [(scope: Range<Int>, pattern: Range<Int>, signal: Signal)] = []
        while cursor.remaining > 0 {
            let scope = try cursor.block(chunk, limit: chunk.byteCount)
            let pattern = try cursor.block(chunk, limit: chunk.byteCount)
            signals.append((scope, pattern, try Signal(&cursor, chunk, lambda: lambda)))
        }
        return (target, signals)
    }

    /// Completes a merge after the last chunk. A local signal that the other replica did not send may have been deleted
    /// there, so this drops those of its operations that the other replica had applied and then deleted.
    package mutating func finish(_ join: inout Join) {
        let absent = Signal(lambda: lambda)
        var outdated: [StoredSignal] = []
        for case let stored? in slots where !join.received.contains(stored.key) {
            var rest = stored.signal
            rest.dropHistory(deletedFrom: absent, join.theirs, target: join.targets?.theirs ?? 0)
            if rest != stored.signal { outdated.append(stored) }
        }
        for stored in outdated {
            adopt(absent, scope: stored.scope.span.bytes, pattern: stored.pattern.span.bytes, &join)
        }
        var stamps: [(scope: [UInt8], pattern: [UInt8], stamp: HybridTimestamp)] = []
        for case let stored? in slots where !join.received.contains(stored.key) {
            stamps += stored.signal.stamps(removedFrom: absent, join.theirs, after: target).map {
                (stored.scope, stored.pattern, $0)
            }
        }
        join.dropped += stamps.count
        for (scope, pattern, stamp) in stamps {
            remove(scope: scope.span.bytes, pattern: pattern.span.bytes, at: stamp)
        }
    }
}

extension Signal {
    fileprivate func encode(into out: inout [UInt8]) {
        out.append(checkpoint == nil ? 0 : 1)
        if let checkpoint {
            out.append(littleEndian: checkpoint.stamp.time)
            out.append(replica: checkpoint.stamp.replica)
            out.append(littleEndian: checkpoint.strength.bitPattern)
            out.append(littleEndian: checkpoint.rates.bits)
        }
        out.append(varint: UInt64(operations.count))
        var time: UInt64 = 0
        for operation in operations {
            out.append(UInt8(operation.kind.rawValue))
            out.append(varint: operation.stamp.time - time)
            out.append(replica: operation.stamp.replica)
            if operation.kind != .touch { out.append(littleEndian: operation.amount.bitPattern) }
            time = operation.stamp.time
        }
    }

    /// Decodes the output of `encode`. Throws for an empty signal, unsorted stamps, an invalid strength or too many
    /// operations.
    fileprivate init(_ cursor: inout ByteCursor, _ bytes: RawSpan, lambda: Double) throws(DecodeError) {
        var checkpoint: Checkpoint?
        switch try cursor.u8(bytes) {
        case 0: break
        case 1:
            let stamp = HybridTimestamp(time: try cursor.u64(bytes), replica: try cursor.replica(bytes))
            let strength = Double(bitPattern: try cursor.u64(bytes))
            guard strength.bitPattern == 0 || (Self.removalThreshold...1).contains(strength) else {
                throw .badValue(field: "strength")
            }
            guard let rates = SignalRates(bits: try cursor.u64(bytes)) else { throw .badValue(field: "rates") }
            checkpoint = Checkpoint(stamp: stamp, strength: strength, rates: rates)
        default: throw .badValue(field: "checkpoint")
        }
        var last = checkpoint?.stamp
        var time: UInt64 = 0
        var operations: [Operation] = []
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumOperations)) {
            guard let kind = Operation.Kind(rawValue: UInt64(try cursor.u8(bytes))) else {
                throw .badValue(field: "operation")
            }
            let (sum, overflow) = time.addingReportingOverflow(try cursor.varint(bytes))
            guard !overflow else { throw .badInteger }
            time = sum
            let stamp = HybridTimestamp(time: time, replica: try cursor.replica(bytes))
            if let last, last >= stamp { throw .badValue(field: "order of stamps") }
            let amount = kind == .touch ? 0 : Double(bitPattern: try cursor.u64(bytes))
            guard kind != .tune || SignalRates(bits: amount.bitPattern) != nil else { throw .badValue(field: "rates") }
            operations.append(Operation(kind, amount: amount, at: stamp))
            last = stamp
        }
        guard let last else { throw .badValue(field: "signal") }
        guard last.time < HybridTimestamp.endOfTime else { throw .badValue(field: "stamp") }
        self.init(lambda: lambda, checkpoint: checkpoint, operations: operations)
    }
}
