/// Lifeguard's local health multiplier: how far this node distrusts its own timing.
///
/// A node that is overloaded, paused or badly connected receives answers late, and would accuse healthy members. Signs
/// of that raise the multiplier, which stretches the node's own probe interval and timeout. Successful probes lower it.
///
/// Dadgar, Phillips, Currey: "Lifeguard: Local Health Awareness for More Accurate Failure Detection" (2018), IV-A.
package struct LocalHealth: Equatable, Sendable {
    /// The highest multiplier (S = 8 in the paper).
    package static let ceiling: UInt64 = 8

    /// The factor for the interval and the timeouts of probes: 1 (healthy) to 8.
    package private(set) var multiplier: UInt64 = 1

    /// A healthy node.
    package init() {}

    /// Lowers the multiplier: a probe was answered, or there was no member to probe.
    package mutating func improve() { multiplier = max(1, multiplier - 1) }

    /// Raises the multiplier by the number of signs that the fault is here: missed nacks, a refutation, a stalled event
    /// loop.
    package mutating func worsen(by signs: Int = 1) {
        multiplier = min(Self.ceiling, multiplier + UInt64(min(max(signs, 0), Int(Self.ceiling))))
    }
}
