/// A hybrid logical timestamp, or *stamp*, which identifies a write and orders it among all other writes.
///
/// Stamps compare by ``milliseconds``, then by ``counter``, then by ``replica``. A replica takes its times from a
/// ``HybridClock``, so two stamps are equal only if they belong to the same write.
///
/// See Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014), section 3.
public struct HybridTimestamp: Hashable, Comparable, BitwiseCopyable, Sendable, CustomStringConvertible {
    /// The hybrid clock time: milliseconds since the Unix epoch in the upper 48 bits, and a logical counter in the
    /// lower 16.
    public let time: UInt64
    /// The replica that made the write. It breaks ties between equal times.
    public let replica: ReplicaID

    /// Creates a stamp from a hybrid clock time, such as the result of ``HybridClock/next(physicalMilliseconds:)``.
    @inlinable public init(time: UInt64, replica: ReplicaID) {
        self.time = time
        self.replica = replica
    }

    /// Creates a stamp from its three components. `milliseconds` must be below 2^48.
    @inlinable public init(milliseconds: UInt64, counter: UInt16 = 0, replica: ReplicaID) {
        self.init(time: milliseconds << 16 | UInt64(counter), replica: replica)
    }

    /// The exclusive upper limit for hybrid clock times, in the year 6429. Rejecting later times from peers keeps a
    /// ``HybridClock`` from overflowing.
    public static let endOfTime: UInt64 = 1 << 63

    /// Milliseconds since the Unix epoch. This can be ahead of the writer's wall clock if it has observed a faster
    /// clock.
    @inlinable public var milliseconds: UInt64 { time >> 16 }
    /// The logical counter, which orders writes within one millisecond.
    @inlinable public var counter: UInt16 { UInt16(truncatingIfNeeded: time) }

    /// Orders stamps by hybrid clock time, then by replica.
    @inlinable public static func < (a: Self, b: Self) -> Bool {
        a.time != b.time ? a.time < b.time : a.replica < b.replica
    }

    /// The hybrid clock time and the replica id as 16 hexadecimal digits each, joined by a hyphen. The texts sort in
    /// the same order as the stamps.
    public var description: String {
        String(unsafeUninitializedCapacity: 33) { text in
            write(hexadecimal: time, to: text, at: 0)
            text[16] = UInt8(ascii: "-")
            write(hexadecimal: replica.rawValue, to: text, at: 17)
            return 33
        }
    }

    /// Parses the format of ``description``. Returns nil if `text` is malformed.
    public init?(text: some StringProtocol) {
        let text = String(text).utf8[...]
        guard text.dropFirst(16).first == UInt8(ascii: "-"), let time = parsedHexadecimal(text.prefix(16)),
            let replica = parsedHexadecimal(text.dropFirst(17))
        else { return nil }
        self.init(time: time, replica: ReplicaID(replica))
    }
}
