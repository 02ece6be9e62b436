/// A hybrid logical clock: it issues strictly increasing times that stay close to physical time and respect causality.
///
/// Call ``next(physicalMilliseconds:)`` for each local write and ``observe(_:)`` for each remote one. A write then gets
/// a later time than every write that its replica has seen, even if the physical clocks disagree. The clock does no
/// I/O; the caller supplies physical time.
///
/// A time is one integer, with milliseconds in the upper 48 bits and a counter in the lower 16, so a counter that
/// overflows carries into the milliseconds. See Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014), figure 5.
public struct HybridClock: Equatable, Sendable {
    /// The highest time that this clock has issued or observed so far.
    public private(set) var last: UInt64

    /// Creates a clock that issues times after `last`. After a restart, pass the highest hybrid clock time in storage.
    public init(last: UInt64 = 0) { self.last = last }

    /// Returns the hybrid clock time for a new write, which is later than every time issued or observed before.
    ///
    /// - Parameter physicalMilliseconds: Milliseconds since the Unix epoch, below 2^47.
    public mutating func next(physicalMilliseconds: UInt64) -> UInt64 {
        last = max(last + 1, physicalMilliseconds << 16)
        return last
    }

    /// Advances the clock to the hybrid clock time of a remote write. Reject times from ``HybridTimestamp/endOfTime``
    /// on before calling this.
    public mutating func observe(_ time: UInt64) { last = max(last, time) }

    /// Returns the current time in milliseconds without advancing the clock: the physical time, or ``last`` if that is
    /// later.
    public func milliseconds(physicalMilliseconds: UInt64) -> UInt64 { max(last >> 16, physicalMilliseconds) }
}
