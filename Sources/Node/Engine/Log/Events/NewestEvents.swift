import CRDT
import Gossip

/// Selects the events with the highest stamps from any number of them, without sorting them all.
struct NewestEvents {
    private let before: HybridTimestamp?
    private let most: Int
    private var found: [StampOrder.Key] = []
    /// Once it is set, enough events have this stamp or a higher one.
    private var lowest: HybridTimestamp?
    /// The number of events that were offered.
    private(set) var offered = 0

    init(_ most: Int, before: HybridTimestamp?) { (self.most, self.before) = (most, before) }

    /// Whether an event with this hybrid time, or an earlier one, could still be selected.
    func mayInclude(timeAtMost time: UInt64) -> Bool { time >= lowest?.time ?? 0 }

    mutating func offer(_ position: Int, _ stamp: HybridTimestamp) {
        offered += 1
        if let before, stamp >= before { return }
        if let lowest, stamp < lowest { return }
        found.append(StampOrder.Key(stamp: stamp, position: position))
        guard found.count >= 2 * most || found.count == most && lowest == nil else { return }
        found = selected
        lowest = found.last?.stamp
    }

    /// The newest first.
    var selected: [StampOrder.Key] { Array(found.sorted(by: >).prefix(most)) }
}

/// For each log position, an upper bound on the hybrid times of all events up to there.
///
/// Positions are in the order of arrival, which differs from that of stamps only around a repair or a heal. With this bound, a
/// search that goes back from the end of the log knows when no newer event can follow.
struct HighWaterMarks: Sendable {
    private static var positionsPerMark: Int { 16 }

    /// The bound at the end of each completed group of positions.
    private var marks: ChunkedQueue<UInt64>
    private var highest: UInt64 = 0

    init(start: Int) { marks = ChunkedQueue(start: start / Self.positionsPerMark) }

    /// Notes an event. Positions must ascend.
    @inline(__always) mutating func note(time: UInt64, at position: Int) {
        while marks.end < position / Self.positionsPerMark { marks.append(highest) }
        highest = max(highest, time)
    }

    mutating func drop(before position: Int) {
        let group = position / Self.positionsPerMark
        if group > marks.end { marks = ChunkedQueue(start: group) } else { marks.drop(before: group) }
    }

    subscript(position: Int) -> UInt64 {
        let group = max(position / Self.positionsPerMark, marks.start)
        return group < marks.end ? marks[group] : highest
    }
}
