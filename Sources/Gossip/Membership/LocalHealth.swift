/// Lifeguard's local health multiplier, which slows down the failure detector of a node that may itself be unhealthy.
///
/// An overloaded, paused or badly connected node receives acks late, and would suspect healthy members. Symptoms of
/// this raise the multiplier, which lengthens the node's probe interval and timeout. Successful probes lower it.
///
/// Dadgar, Phillips, Currey: "Lifeguard: Local Health Awareness for More Accurate Failure Detection" (2018), IV-A.
package struct LocalHealth: Equatable, Sendable {
    /// The highest multiplier (S = 8 in the paper).
    package static let ceiling: UInt64 = 8

    /// The factor for the interval and the timeouts of probes: 1 (healthy) to 8.
    package private(set) var multiplier: UInt64 = 1

    package init() {}

    /// Lowers the multiplier after a successful probe, or when there is no member to probe.
    package mutating func improve() { multiplier = max(1, multiplier - 1) }

    /// Raises the multiplier by the number of symptoms of a local problem: missed nacks, a refutation, a stalled event
    /// loop.
    package mutating func worsen(by signs: Int = 1) {
        multiplier = min(Self.ceiling, multiplier + UInt64(min(max(signs, 0), Int(Self.ceiling))))
    }
}
