import Gossip

/// The reason why a node should get no traffic. `/health` returns it with status 503.
package enum HealthProblem: String, Sendable {
    case leaving
    case removed
    case lockedOut = "locked out"
    case outdated
    case filesMissing = "files missing"
    case recovering = "recovering lost entries from peers"
    case withoutCluster, clusterFull, joining, copying, syncing
    case copyingTenant = "copying a tenant"
    case catchingUp = "catching up"
    case returning, comparing, copyingMissed, copyingBlobs
    case diskFull = "read-only"
    case diskStuck = "disk stuck"
    case farBehind = "far behind"
    case lagging
    case notReplicating = "not replicating"
    case keyOnTrial = "key not accepted"
    case tenantFailed = "tenant failed"

    /// The value of `status` in `/health`.
    var status: String {
        if self == .withoutCluster || self == .clusterFull { return Self.joining.rawValue }
        if self == .comparing { return Self.returning.rawValue }
        return self == .copyingMissed || self == .copyingBlobs ? Self.copying.rawValue : rawValue
    }

    /// The cause and its remedy, for `/health` and error messages.
    package var reason: String {
        switch self {
        case .leaving: "this node is leaving the cluster; send the request to another node"
        case .removed:
            "an operator has removed this node from the cluster, so it accepts no writes; to join as a new node, stop "
                + "it and start it with an empty --data directory, or with one from `hypha data restore`"
        case .lockedOut:
            "the cluster accepts none of this node's keys, for example after an eviction, so the node refuses writes; "
                + "to join again, start it with the cluster's current key (HYPHA_KEY or --key-file)"
        case .outdated:
            "the cluster has been upgraded, and this release does not support its formats, so the node refuses writes; "
                + "install the release that the other nodes run, and restart this node"
        case .filesMissing:
            "files of this node's --data were deleted, moved or unmounted, so it serves and confirms nothing; the log names "
                + "one. Put them back, or restart the node, which then copies the data from its peers. If no peer has them, "
                + "restore a backup. If the file `keys` is gone too, give it the cluster key in HYPHA_KEY"
        case .recovering:
            "the data directory is damaged, and an absent member may have the lost entries; start all members, remove "
                + "a lost one at another node, or start this node with --accept-loss"
        case .withoutCluster:
            "this node is empty and has not found its cluster; check --join and the cluster key, and that the other "
                + "nodes run. Only for a new cluster: run `hypha init` on one node, or start as many as --cluster-size"
        case .clusterFull: "this node cannot join, because \(Cluster.fullAdvice)"
        case .joining:
            "this node has not received the cluster's state yet; check that a member runs and is reachable. If all "
                + "members are lost, restore one with `hypha data restore --new-cluster`"
        case .copying:
            "this node is copying the cluster's history, so stop no other node yet; `hypha members` shows the progress. "
                + "It needs a link to each running member. If one has gone down meanwhile, start it or remove it"
        case .copyingTenant:
            "this node lacks data of a tenant, so stop no other node yet; `hypha members` with the tenant's token shows "
                + "the progress. If a member has gone down meanwhile, start it or remove it"
        case .syncing:
            "this node has copied all data, and is writing the last of them to its disk; stop no other node yet"
        case .catchingUp: "this node is reading a peer's state, and will serve requests when it has finished"
        case .returning:
            "this node is back from a long absence, and refuses tokens until it has read its peers' revocations"
        case .comparing:
            "this node has just started or resumed, and does not know yet which events it has missed; stop no other "
                + "node yet"
        case .copyingMissed:
            "this node is copying archived events that it lacks from its peers, so stop no other node yet; the metric "
                + "hypha_archive_missing_entries shows the progress"
        case .copyingBlobs:
            "this node is copying blobs that it lacks from its peers, so stop no other node yet; the metric "
                + "hypha_blobs_missing shows the progress. If there is none, check the free space on this node's disk"
        case .diskFull:
            "the disk of this node is full; free some space there, or delete data (`hypha usage` shows it). If a deletion "
                + "at another node does not help, repeat it at this one, after `hypha login URL --data DIR` on its machine"
        case .diskStuck: "the disk of this node has not completed a write for 10 seconds; check the device"
        case .farBehind: "this node is far behind its peers in applying entries; check its disk and its network"
        case .lagging:
            "this node applies the cluster's writes seconds later than its peers; check its processor, memory and network, or "
                + "move clients and other programs off its machine"
        case .notReplicating:
            "no peer applies the writes of this node, or no link to a peer opens; check that TCP packets of all sizes "
                + "pass between the nodes, and the logs of the peers"
        case .keyOnTrial:
            "this node was started with a key that differs from its stored ones, and the cluster has not accepted it; "
                + "correct HYPHA_KEY or --key-file, and restart. If the key is right, start a member that has stored it, "
                + "or start this node once with --replace-keys"
        case .tenantFailed:
            "this node could not start a tenant, for example because a key for its data is missing; the log gives the "
                + "cause after \"cannot serve the tenant\". Fix it, and restart this node"
        }
    }

    /// Whether this problem should make other nodes take over as coordinators from this node. Brief conditions, such as
    /// leaving or catching up, do not.
    var impairs: Bool {
        ![.leaving, .catchingUp, .syncing, .returning, .comparing, .copyingMissed, .copyingBlobs].contains(self)
    }
}
