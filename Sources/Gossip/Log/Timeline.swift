/// A sparse index from sequence numbers to times for one log, which outlives the entries. It keeps at most 64 marks,
/// and doubles their spacing as the log grows.
struct Timeline: Sendable {
    private static let maximumMarks = 64

    private var marks: [(sequence: UInt64, time: UInt64)] = []
    private var stride: UInt64 = 32

    /// Adds a mark for an entry if its sequence number falls on the current stride.
    mutating func note(_ sequence: UInt64, time: UInt64) {
        guard sequence % stride == 0 else { return }
        marks.append((sequence, time))
        guard marks.count > Self.maximumMarks else { return }
        stride *= 2
        marks.removeAll { [stride] in $0.sequence % stride != 0 }
    }

    /// A lower bound for the hybrid timestamps of all entries after `sequence`; zero if unknown.
    func time(at sequence: UInt64) -> UInt64 { marks.last { $0.sequence <= sequence }?.time ?? 0 }
}
