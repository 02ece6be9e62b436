import CRDT
import Gossip

/// The role of callers without a credential.
package enum AnonymousRole: String, CaseIterable, Sendable {
    /// Full access, except for cluster management if the cluster has a key.
    case `operator`
    /// The grants of the role with that name.
    case agent, reader
    /// Health checks only.
    case none
}

/// The configuration of a node, set at startup.
package struct NodeSettings: Sendable {
    /// A display name. It need not be unique, but a duplicate logs a warning.
    package var name: String
    /// The cluster's name: peers of another cluster are refused.
    package var cluster: String
    /// The tenant that this core serves; nil for the node's own core.
    package var tenant: String?
    /// For a tenant's core: the roster of the cluster.
    package var hosts: HostRoster?
    /// For a tenant's core: whether its host was a voter before it learned of the tenant. No earlier core has then voted in
    /// its place, and the tenant's majorities have always counted the host, so the core needs no admission.
    package var inheritsVote = false
    /// The node's id. It lasts as long as the data directory; a node without one generates a new id at each start.
    package var replica: ReplicaID
    /// The number of times this node has started. It is part of the node's incarnation number in the membership
    /// protocol.
    package var epoch: UInt64
    /// The name of this release, for display.
    package var release = ""
    /// The cluster versions that this node supports. Tests change them to run other releases.
    package var supportedVersions = Frame.protocols
    /// Kept by the engine, so that it outlasts a change of the node's id.
    var version = ClusterVersion(active: Frame.protocols.lowerBound)
    /// Returns the TZif file of a time zone by its IANA name; nil if there is none. It must return the same for the whole run.
    package var timeZoneFile: @Sendable (String) -> [UInt8]? = { _ in nil }
    /// Whether the server has a collector for `Effect.spans`.
    package var exportsTraces = false
    /// Whether the log is on disk. Set by `Engine.open`.
    package var isDurable = false
    /// The approximate size of a log segment on disk, and the amount written between snapshots, in bytes. Nil means an
    /// eighth of the size limit of the logs, at most 64 MiB.
    package var segmentBytes: Int?
    /// The address at which peers reach this node. An unspecified address is replaced by the one that the seed
    /// observes.
    package var advertise: Address
    /// The HTTP address to show to clients: `127.0.0.1:5000`, or a whole URL.
    package var httpAddress: String
    /// The address for publish-subscribe clients, as `host:port`; empty if the node accepts none.
    package var pubSubAddress = ""
    /// Whether the node should join an existing cluster, whose addresses may not be known yet.
    package var joins = false
    /// When the node may found a cluster if it has no data.
    package var founding: Founding
    /// Distinguishes this machine from others with the same host name, for `Founding.local`.
    package var machine = ""
    /// The ids of the clusters that had a node on this machine's loopback interface when this one started.
    package var runningClusters: Set<String> = []
    /// The cluster's keys. If nil, any node that can reach the cluster may join.
    package var secrets: Cluster.Secrets?
    /// Whether the node discovers peers by multicast while it is alone.
    package var searchesNetwork = false
    /// Whether the node listens on the network without authentication.
    package var isInsecure = false
    /// The role of clients without a credential on the node's own machine.
    package var anonymous = AnonymousRole.operator
    /// The role of clients without a credential on other machines.
    package var networkAnonymous = AnonymousRole.none
    /// Fingerprints of the keys whose signatures identify clients.
    package var signers: [SignerSource: Set<String>] = [:]
    /// In safe mode, the node serves requests and replicates, but its services make no decisions in the background.
    package var isSafeMode = false
    /// Set by `hypha data restore`, until the node has dealt with the unfinished work of the backup.
    package var restoredWork: RestoredWork?
    /// Records which document is being processed, to detect documents that crash the node. Nil if the server has no
    /// storage for it.
    package var marker: (any DecisionMarker)?
    /// The crashes of earlier runs of this node that `marker` has recorded.
    package var deaths: [CrashRecord] = []
    /// The memory limit for documents and signals together. At the limit, clients may only delete.
    package var documentsBytes = 1 << 30
    /// The values of `--limit`, by the name of a `CountLimit`.
    package var countLimits: [String: Int] = [:]
    /// The size limit of a durable node's archive, unless its disk has less room (`DiskBudget`); zero for no archive.
    package var archiveBytes = 0
    package var blobs = BlobSettings()
    /// How long finished tasks and executions are kept, in milliseconds.
    package var keepFinishedMs: UInt64 = 30 * 86_400_000
    /// The addresses used to find the cluster. The node keeps announcing itself to each seed that is not a live peer.
    package var seeds: [Address]
    /// The intervals and timeouts of the gossip layer.
    package var profile: Profile
    /// The decay parameter λ of signals, per minute. It must be the same on all nodes.
    package var decay: Double
    /// Log retention, the maximum clock skew of peers, and garbage collection delays.
    package var replication: Replication.Settings
    /// Limits on the state kept about other members.
    package var limits = Membership.Limits()
    /// How long a request waits for the entries in its `Hypha-Clock`, in milliseconds.
    package var clockWaitMs: UInt64
    /// The intended number of nodes. A majority always needs more than half of this number.
    package var clusterSize = 1
    /// How long a write waits for copies on other nodes, and a request for its coordinator, in milliseconds.
    package var ackTimeoutMs: UInt64 = 5_000

    /// The maximum number of pending messages per agent. At the limit, the retention policy applies.
    package var mailboxSize = 1_000
    /// The mailbox limit on nodes other than the mailbox's coordinator. It is higher because they may not have learned
    /// yet that some messages were removed.
    package var mailboxSlack: Int { 2 * mailboxSize }
    /// The number of recent direct messages that the history shows.
    package var mailboxHistory = 10_000
    package static let mailboxSizes = 10...100_000
    package static let mailboxHistories = 0...1_000_000

    /// Settings with the defaults of `hypha serve`, except that all such nodes belong to one cluster, which those without
    /// seeds have founded.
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
        founding = .shared(ClusterID(origin: 1), isFounder: seeds.isEmpty)
        self.profile = profile
        self.decay = decay
        self.replication = replication
        self.clockWaitMs = clockWaitMs
    }
}

/// What a restored node does about the unfinished work of its backup.
package enum RestoredWork: Sendable {
    /// It founds a new cluster, so no peer can tell it what has run since.
    case pause
    /// It pauses the work only if it turns out to have no peers.
    case pauseIfAlone
}
