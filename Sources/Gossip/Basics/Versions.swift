import CRDT

/// The range of protocol versions that a node supports.
///
/// Every datagram, rumor and handshake carries a range. Two peers use the highest version that both support, and a node
/// addresses an unknown peer in its own lowest version. This allows rolling upgrades, as long as the ranges of
/// consecutive releases overlap.
package typealias Versions = ClosedRange<UInt8>

extension ClosedRange<UInt8> {
    /// The highest version in both ranges; nil if they do not overlap.
    func highestCommon(with other: Self) -> UInt8? {
        overlaps(other) ? Swift.min(upperBound, other.upperBound) : nil
    }
}

extension [UInt8] {
    /// Appends two bytes: the lowest and the highest version.
    mutating func append(versions: Versions) {
        append(versions.lowerBound)
        append(versions.upperBound)
    }
}

extension ByteCursor {
    /// Decodes the output of `append(versions:)`. Throws if the range is malformed.
    mutating func versions(_ bytes: RawSpan) throws(DecodeError) -> Versions {
        let (lowest, highest) = (try u8(bytes), try u8(bytes))
        guard lowest <= highest else { throw .badValue(field: "protocol range") }
        return lowest...highest
    }
}

/// Rate-limits log messages about a persistent problem, separately for each peer or address.
struct LogThrottle<Subject: Equatable & Sendable>: Sendable {
    /// The minimum interval between two messages about the same subject.
    let intervalMs: UInt64 = 300_000
    /// The maximum number of tracked subjects. The oldest is evicted first.
    let limit = 64

    private var made: [(about: Subject, at: Instant)] = []

    /// Returns whether a message about this subject may be logged now, and if so records it as logged.
    mutating func isDue(_ subject: Subject, now: Instant) -> Bool {
        made.removeAll { now.milliseconds(since: $0.at) >= intervalMs }
        guard !made.contains(where: { $0.about == subject }) else { return false }
        if made.count == limit { made.removeFirst() }
        made.append((subject, now))
        return true
    }
}
