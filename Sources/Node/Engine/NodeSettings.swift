import CRDT
import Gossip

/// What callers may do who do not prove who they are.
package enum AnonymousRole: String, CaseIterable, Sendable {
    /// Everything but what changes the cluster, where that has a key.
    case `operator`
    /// What the role of that name may do.
    case agent, reader
    /// Nothing but to ask how the node is.
    case none
}

/// What a node is told at its start.
package struct NodeSettings: Sendable {
    /// A name for people; it need not be unique, though a warning is logged when it is not.
    package var name: String
    /// The cluster's name: peers of another cluster are refused.
    package var cluster: String
    /// The tenant whose data this core has; nil for the node's own.
    package var tenant: String?
    /// The node's id. It lasts as long as the data directory; a node without one draws a new id at each start.
    package var replica: ReplicaID
    /// How often this node was started; part of the incarnation.
    package var epoch: UInt64
    /// Whether the log is on disk. Set by `Engine.open`.
    package var isDurable = false
    /// About how long a segment of the log on disk gets, and how much is written before the next snapshot, in bytes; nil
    /// for an eighth of what the logs may take, at most 64 MiB.
    package var segmentBytes: Int?
    /// Where peers reach this node; an unspecific address is replaced by what the seed sees.
    package var advertise: Address
    /// The HTTP address to show to clients: `127.0.0.1:5000`, or a whole URL.
    package var httpAddress: String
    /// Where publish-subscribe clients reach this node, as `host:port`; empty if it takes none.
    package var pubSubAddress = ""
    /// It is to join others, whose addresses may not be known yet.
    package var joins = false
    /// The cluster's keys; nil for a cluster that anybody may join who reaches it.
    package var secrets: Cluster.Secrets?
    /// While it is alone, it asks by multicast who is there.
    package var searchesNetwork = false
    /// It listens beyond its machine, and asks nobody who they are.
    package var isInsecure = false
    /// The role of clients without a credential on the node's own machine.
    package var anonymous = AnonymousRole.operator
    /// The role of clients without a credential on other machines.
    package var networkAnonymous = AnonymousRole.none
    /// Fingerprints of the keys whose signatures identify clients.
    package var signers: [SignerSource: Set<String>] = [:]
    /// The node serves requests and replicates, but makes no decision in the background.
    package var isSafeMode = false
    /// Records the decision in progress; nil if the shell has no place for that.
    package var marker: (any DecisionMarker)?
    /// The decisions during which earlier processes of this node died.
    package var deaths: [Death] = []
    /// The most memory for documents and signals together; then clients may only remove.
    package var documentsBytes = 1 << 30
    /// Where to look for the cluster. Announced to for ever while no live peer has the address.
    package var seeds: [Address]
    /// All the times of the gossip layer.
    package var profile: Profile
    /// The most members that are all linked to each other (`Gossip.Cluster.Settings.meshLimit`).
    package var meshLimit = 128
    /// The decay λ of signals, per minute; the same in the whole cluster.
    package var decay: Double
    /// How much of the logs is kept, how far a peer's clock may be ahead, and after what times things are collected.
    package var replication: Replication.Settings
    /// The bounds of what is remembered about other members.
    package var limits = Membership.Limits()
    /// How long a request waits for what its `Hypha-Clock` names, in milliseconds.
    package var clockWaitMs: UInt64
    /// How many nodes the cluster is meant to have: a majority is never fewer than more than half of them.
    package var clusterSize = 1
    /// How long a write waits for copies on other nodes, and a request for its coordinator, in milliseconds.
    package var ackTimeoutMs: UInt64 = 5_000

    /// The most messages that wait for one agent. Of more, the coordinator drops the oldest.
    package var mailboxSize = 1_000
    /// The most messages that other nodes keep of a mailbox: entries that they have still to read may make room again.
    package var mailboxSlack: Int { 2 * mailboxSize }
    /// How many of the newest direct messages history shows.
    package var mailboxHistory = 10_000
    package static let mailboxSizes = 10...100_000
    package static let mailboxHistories = 0...1_000_000

    /// Settings with the defaults of `hypha serve`.
    package init(
        name: String, replica: ReplicaID, advertise: Address, httpAddress: String = "", cluster: String = "hypha",
        epoch: UInt64 = 1, seeds: [Address] = [], profile: Profile = .lan, decay: Double = 0.95,
        replication: Replication.Settings = .init(), clockWaitMs: UInt64 = 2_000
    ) {
        self.name = name
        self.cluster = cluster
        self.replica = replica
        self.epoch = epoch
        self.advertise = advertise
        self.httpAddress = httpAddress
        self.seeds = seeds
        joins = !seeds.isEmpty
        self.profile = profile
        self.decay = decay
        self.replication = replication
        self.clockWaitMs = clockWaitMs
    }
}
