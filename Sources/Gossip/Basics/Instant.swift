/// A point in time on the monotonic clock of one process.
///
/// The module never reads a clock, so the caller passes the current instant with every input. The origin is arbitrary,
/// which means that instants from different processes cannot be compared.
public struct Instant: Hashable, Comparable, BitwiseCopyable, Sendable, CustomStringConvertible {
    /// Microseconds since the clock's origin.
    public var microseconds: UInt64

    /// Creates an instant from microseconds since the clock's origin.
    @inlinable public init(microseconds: UInt64) { self.microseconds = microseconds }
    /// Creates an instant from milliseconds since the clock's origin.
    @inlinable public init(milliseconds: UInt64) { microseconds = milliseconds * 1_000 }

    /// Whole milliseconds since the clock's origin, rounded down.
    @inlinable public var milliseconds: UInt64 { microseconds / 1_000 }

    /// Orders instants from earlier to later.
    @inlinable public static func < (a: Self, b: Self) -> Bool { a.microseconds < b.microseconds }

    /// Returns the instant that is `milliseconds` later.
    @inlinable public func advanced(milliseconds: UInt64) -> Instant {
        Instant(microseconds: microseconds + milliseconds * 1_000)
    }

    /// Returns the whole milliseconds elapsed since `earlier`, or zero if `earlier` is in the future.
    @inlinable public func milliseconds(since earlier: Instant) -> UInt64 {
        microseconds > earlier.microseconds ? (microseconds - earlier.microseconds) / 1_000 : 0
    }

    /// For logs and traces: milliseconds with three decimals.
    public var description: String {
        let fraction = String(microseconds % 1_000)
        return "\(milliseconds).\(String(repeating: "0", count: 3 - fraction.utf8.count))\(fraction)"
    }
}
