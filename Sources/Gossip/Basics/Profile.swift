/// The times of the gossip layer. All of them scale together, so one factor makes a faster cluster.
///
/// Unit: milliseconds. The values are those of HashiCorp's memberlist for a LAN, which follow "SWIM" (Das et al., DSN
/// 2002) and "Lifeguard" (Dadgar et al., 2018).
public struct Profile: Equatable, Sendable {
    /// The time between two probes. Each probe asks one member.
    public var probeIntervalMs: UInt64
    /// The time that a member has to answer before other members ping it, too.
    public var probeTimeoutMs: UInt64
    /// The number of members that then ping it.
    public var indirectProbes: Int
    /// The shortest suspicion, before it is multiplied by max(1, log10 n).
    public var suspicionMinMs: UInt64
    /// The longest suspicion, as a multiple of the shortest.
    public var suspicionMaxFactor: Double
    /// The time between two rounds of rumors.
    public var gossipIntervalMs: UInt64
    /// The number of members that receive rumors in each round.
    public var gossipFanout: Int
    /// Each rumor is sent at most this many times log10(n + 1), rounded up.
    public var retransmitFactor: Double
    /// The time between two announcements to seeds and dead members.
    public var announceIntervalMs: UInt64
    /// The time between two dials of a peer. The peer with the higher id also waits this long before its first dial.
    package var dialIntervalMs: UInt64
    /// The time between two links or datagrams to an address that this node only heard of: as long as nobody has answered
    /// there, it may belong to a stranger.
    package var visitIntervalMs: UInt64 { dialIntervalMs * 15 }
    /// The time that two nodes' vectors may differ before they are compared.
    package var repairDelayMs: UInt64

    /// For machines in one network.
    public static let lan = Profile(
        probeIntervalMs: 1_000, probeTimeoutMs: 500, indirectProbes: 3, suspicionMinMs: 4_000, suspicionMaxFactor: 6,
        gossipIntervalMs: 200, gossipFanout: 3, retransmitFactor: 4, announceIntervalMs: 2_000, dialIntervalMs: 2_000,
        repairDelayMs: 1_000)
    /// Ten times as fast, for tests and single machines.
    public static let fast = Profile(
        probeIntervalMs: 100, probeTimeoutMs: 50, indirectProbes: 3, suspicionMinMs: 400, suspicionMaxFactor: 6,
        gossipIntervalMs: 20, gossipFanout: 3, retransmitFactor: 4, announceIntervalMs: 200, dialIntervalMs: 200,
        repairDelayMs: 100)
}
