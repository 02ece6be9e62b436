/// The intervals, timeouts and fan-outs of the protocol. Start from ``lan`` or ``fast``, and change properties as
/// needed.
///
/// Times are in milliseconds. The values of ``lan`` are based on those of HashiCorp's memberlist, which follows "SWIM"
/// (Das et al., DSN 2002) and "Lifeguard" (Dadgar et al., 2018).
public struct Profile: Equatable, Sendable {
    /// The SWIM protocol period. A node probes one member in each period.
    public var probeIntervalMs: UInt64
    /// How long a node waits for an ack before it starts indirect probes.
    public var probeTimeoutMs: UInt64
    /// The number of members that are sent a ping request after a direct probe times out.
    public var indirectProbes: Int
    /// The minimum suspicion timeout. With n alive members, it is multiplied by max(1, log10 n).
    public var suspicionMinMs: UInt64
    /// The maximum suspicion timeout as a multiple of the minimum. It applies until other members confirm the
    /// suspicion.
    public var suspicionMaxFactor: Double
    /// The interval between gossip rounds.
    public var gossipIntervalMs: UInt64
    /// The number of members that receive rumors in each round.
    public var gossipFanout: Int
    /// Each rumor is transmitted at most `retransmitFactor` × log10(n + 1) times, rounded up, for n members.
    public var retransmitFactor: Double
    /// The interval at which a node contacts unresponsive seeds and dead members, to join or to heal a partition.
    public var announceIntervalMs: UInt64
    /// The interval between attempts to connect to a peer. The node with the higher id also waits this long before its
    /// first attempt.
    package var dialIntervalMs: UInt64
    /// The interval between attempts to contact an unverified address. It is long, because the address may be forged
    /// and belong to a third party.
    package var visitIntervalMs: UInt64 { dialIntervalMs * 15 }
    /// How long a node tolerates a difference between a peer's logs and its own before it starts anti-entropy. The
    /// delay lets entries in flight arrive first.
    package var repairDelayMs: UInt64

    /// The default, for a local network: one probe per second, and a suspicion timeout of at least four seconds.
    public static let lan = Profile(
        probeIntervalMs: 1_000, probeTimeoutMs: 500, indirectProbes: 3, suspicionMinMs: 4_000, suspicionMaxFactor: 6,
        gossipIntervalMs: 200, gossipFanout: 3, retransmitFactor: 4, announceIntervalMs: 2_000, dialIntervalMs: 2_000,
        repairDelayMs: 1_000)
    /// Ten times as fast as ``lan``, for tests and for clusters on one machine.
    public static let fast = Profile(
        probeIntervalMs: 100, probeTimeoutMs: 50, indirectProbes: 3, suspicionMinMs: 400, suspicionMaxFactor: 6,
        gossipIntervalMs: 20, gossipFanout: 3, retransmitFactor: 4, announceIntervalMs: 200, dialIntervalMs: 200,
        repairDelayMs: 100)
}
