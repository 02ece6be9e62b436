/// Tracks the sequence numbers that one subscriber has received from one publisher.
///
/// Missing numbers are kept as ranges, so memory grows with the number of gaps, not with their size.
struct SequenceCheck: Sendable {
    enum Verdict: Equatable, Sendable {
        /// Higher than all previous numbers.
        case inOrder
        /// Fills an earlier gap.
        case late
        /// Received before.
        case duplicate
    }

    private var next: UInt32 = 0
    private var gaps: [Range<UInt32>] = []

    mutating func receive(_ number: UInt32) -> Verdict {
        if number >= next {
            if number > next { gaps.append(next..<number) }
            next = number + 1
            return .inOrder
        }
        guard let index = gaps.firstIndex(where: { $0.contains(number) }) else { return .duplicate }
        let gap = gaps[index]
        let parts = [gap.lowerBound..<number, number + 1..<gap.upperBound]
        gaps.replaceSubrange(index...index, with: parts.filter { !$0.isEmpty })
        return .late
    }

    /// How many numbers below `sent` never arrived.
    func missing(sent: UInt32) -> Int { gaps.reduce(0) { $0 + $1.count } + Int(max(sent, next) - next) }
}
