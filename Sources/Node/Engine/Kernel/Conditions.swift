import CRDT

/// The facts about the parts that decide the node's mode, or that other parts act on. Each belongs to one part, and the
/// wiring sets some at a start. So the kernel answers `allows` without asking a part.
struct Conditions: Sendable {
    /// Set by `Staleness`: the node has just started or resumed, and may lack the entries written meanwhile.
    var isStale = false
    /// Set by `Staleness` after a long absence, while the node looks for its peers.
    var refusesReads = false
    /// Set by `Staleness`: the node was off or suspended for long, and has neither caught up nor given up its search.
    var wasLongAway = false

    /// Set by `SnapshotTransfers` between the steps of a merge.
    var isMerging = false
    /// Set by `SnapshotTransfers` while a snapshot arrives. `isFirst` if the node has no state to serve meanwhile.
    var incomingSnapshot: (isUnderWay: Bool, isFirst: Bool) = (false, false)
    /// Set by `SnapshotTransfers` while the node is `Recovering`.
    var recovery: (isUnderWay: Bool, needsPeer: Bool) = (false, false)

    /// Set by `JoinProgress`; see `Affiliation.isProvisional`. The first link ends it.
    var isProvisional = false
    /// Set by `JoinProgress`: the members whose archives this node must copy, which are the durable ones that it has been
    /// linked to.
    var historySources: Set<ReplicaID> = []
    /// Set by `History` while a store runs or awaits its retry.
    var isArchiveBusy = false
    /// Set by `StoreState` while a file of the data directory has disappeared.
    var lacksFiles = false
    /// Set by `HealthMonitor`; see `Cluster.hasOnlyStalledPeers`. The level `peer` then needs no second copy.
    var arePeersStalled = false
}
