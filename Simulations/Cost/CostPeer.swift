import CRDT
import Engine
import Gossip

/// One machine of the cost simulation, running the production `Gossip.Cluster`.
final class CostPeer {
    struct Settings: Sendable {
        var profile = Profile.lan
        /// The size limit of each peer's logs.
        var logBytes = 1 << 30
        /// The number of peers, counted from the first, that serve as seeds.
        var seeds = 3
    }

    let index: Int
    let address: Address
    /// The gossip layer; nil while the process is not running.
    private var cluster: Gossip.Cluster?
    /// Increases at every start and stop, which invalidates the scheduled events of the earlier process.
    private(set) var life: Int32 = 0
    /// The id of the current or last process.
    private(set) var replica = ReplicaID(0)
    /// The log position up to which the timestamps of entries were passed to the hybrid clock. In production, the node
    /// core does that after each input.
    private var absorbed = 0
    /// The wake-up time that the process has requested, and the time of the wake-up that is in the event queue.
    var wakeAt: UInt64?
    var scheduledAt: UInt64?

    init(index: Int) {
        self.index = index
        address = Self.address(of: index)
    }

    /// Machine 0 is 10.0.0.1.
    static func address(of index: Int) -> Address { Address(ipv4: 0x0a00_0001 + UInt32(index), port: 7946) }

    /// The inverse of `address(of:)`. The result may be out of range.
    static func index(of address: Address) -> Int { Int(address.ipv4 ?? 0) - 0x0a00_0001 }

    private(set) var isRunning = false

    /// Converts simulated time to the monotonic clock, which is one second ahead.
    private static func instant(_ now: UInt64) -> Instant { Instant(microseconds: now + 1_000_000) }

    /// Converts a reading of the monotonic clock to simulated time.
    static func world(_ instant: Instant) -> UInt64 { instant.microseconds - min(instant.microseconds, 1_000_000) }

    /// Starts a process with a new id and no state.
    func start(_ settings: Settings, wallMs: UInt64, now: UInt64, rng: inout SeededRandom) {
        life += 1
        replica = ReplicaID(rng.next() | 1)
        absorbed = 0
        wakeAt = nil
        scheduledAt = nil
        let number = String(index + 1)
        let me = Member(
            replica: replica, name: "peer-" + String(repeating: "0", count: max(0, 3 - number.utf8.count)) + number,
            gossip: address, http: "10.0.\((index + 1) >> 8).\((index + 1) & 255):5000",
            incarnation: Incarnation(epoch: 1), nonce: rng.next())
        var replication = Replication.Settings()
        replication.retention.bytes = settings.logBytes
        isRunning = true
        cluster = Gossip.Cluster(
            Gossip.Cluster.Settings(
                me: me, name: "hypha", seeds: (0..<settings.seeds).filter { $0 != index }.map(Self.address),
                profile: settings.profile, replication: replication),
            wallMs: wallMs, now: Self.instant(now), rng: SeededRandom(seed: rng.next()))
    }

    /// Ends the process and discards its state.
    func kill() {
        life += 1
        (cluster, isRunning) = (nil, false)
    }

    /// Handles one input, and advances the hybrid clock past the timestamps of the entries that it added to the log.
    func handle(
        _ input: Gossip.Cluster.Input, _ bytes: [UInt8], now: UInt64, into effects: inout [Gossip.Cluster.Effect],
        _ out: inout [UInt8]
    ) {
        with { cluster in
            cluster.handle(input, bytes.span.bytes, now: Self.instant(now), into: &effects, &out)
            while absorbed < cluster.log.end {
                cluster.observe(cluster.log.record(at: absorbed).time, now: Self.instant(now))
                absorbed += 1
            }
        }
    }

    /// Gives in-place access to the gossip layer. Reading it through the optional would copy it.
    private func with<R>(_ body: (inout Gossip.Cluster) -> R) -> R { body(&cluster!) }

    /// Appends one entry to the peer's own log.
    func write(_ body: [UInt8], now: UInt64, into effects: inout [Gossip.Cluster.Effect], _ out: inout [UInt8]) {
        let stamp = cluster!.nextStamp(now: Self.instant(now))
        _ = cluster!.write(
            .put, time: stamp.time, body: body.span.bytes, now: Self.instant(now), into: &effects, &out)
        absorbed = cluster!.log.end
    }

    var entries: Int { isRunning ? absorbed : 0 }

    /// A hash that is equal at two peers that have applied the same log entries.
    var digest: UInt64 { cluster!.log.digest }
    /// All known members, including this peer.
    var members: [Member] { cluster!.membership.members }
    /// The total size of the entries at these log positions.
    func factBytes(_ positions: Range<Int>) -> Int {
        positions.reduce(0) { $0 + Int(cluster!.log.record(at: $1).length) }
    }
    /// The failure detector's counters since the start of the process.
    var counts: (probes: Int, failed: Int, suspicions: Int, refutations: Int) {
        let counters = cluster!.membership.counters
        return (counters.probes, counters.probesFailed, counters.suspicions, counters.refutations)
    }
    /// The number of open links.
    var links: Int { cluster!.mesh.linkedPeers.count }
}
