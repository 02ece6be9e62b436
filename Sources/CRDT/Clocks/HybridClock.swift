/// Gives out rising times that stay close to physical time and come after every time seen.
///
/// Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014), figure 5. The packed form of `HybridTimestamp.time`
/// carries a counter that overflows into the milliseconds.
public struct HybridClock: Equatable, Sendable {
    /// The highest time given out or seen: milliseconds above 16 bits of counter.
    public private(set) var last: UInt64

    /// A clock that has seen `last`. After a restart, pass the highest time stored.
    public init(last: UInt64 = 0) { self.last = last }

    /// The time of the next write, later than everything given out or seen.
    public mutating func next(physicalMilliseconds: UInt64) -> UInt64 {
        last = max(last + 1, physicalMilliseconds << 16)
        return last
    }

    /// Notes the time of a write of another node.
    public mutating func observe(_ time: UInt64) { last = max(last, time) }

    /// The time at which state is read, in milliseconds. It is never before a time seen.
    public func milliseconds(physicalMilliseconds: UInt64) -> UInt64 { max(last >> 16, physicalMilliseconds) }
}
