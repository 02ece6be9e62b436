import CRDT

/// The protocol versions that a node speaks: all from the lower bound to the upper one.
///
/// Every datagram, rumor and handshake states a range. Two peers use the highest version that both speak. A node writes
/// to an unknown peer in its own lowest version. So a cluster can be upgraded node by node, as long as neighbouring
/// releases overlap.
package typealias Versions = ClosedRange<UInt8>

extension ClosedRange<UInt8> {
    /// The version for two peers: the highest that both speak; nil if there is none.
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
    /// Reads what `append(versions:)` wrote. Throws if the range is malformed.
    mutating func versions(_ bytes: RawSpan) throws(DecodeError) -> Versions {
        let (lowest, highest) = (try u8(bytes), try u8(bytes))
        guard lowest <= highest else { throw .badValue(field: "protocol range") }
        return lowest...highest
    }
}

/// Limits log lines about a peer or an address, because what is wrong there goes on.
struct Complaints<Subject: Equatable & Sendable>: Sendable {
    /// The time between two log lines about the same subject, in milliseconds.
    let intervalMs: UInt64 = 300_000
    /// Subjects remembered at once. Beyond it, the oldest one is forgotten.
    let limit = 64

    private var made: [(about: Subject, at: Instant)] = []

    /// Whether a log line about this subject is due. The caller must write it then.
    mutating func isDue(_ subject: Subject, now: Instant) -> Bool {
        made.removeAll { now.milliseconds(since: $0.at) >= intervalMs }
        guard !made.contains(where: { $0.about == subject }) else { return false }
        if made.count == limit { made.removeFirst() }
        made.append((subject, now))
        return true
    }
}
