import CRDT
import Gossip

/// When a node without data may found a cluster. No rule lets it do so because its peers are silent.
///
/// With each of them, `NodeSettings.clusterSize` such nodes found one together, if that is more than one.
package enum Founding: Equatable, Sendable {
    /// On a network, it takes an operator's request (`hypha init`).
    case onRequest
    /// For development on one machine. A node without seeds founds at once. Nodes with seeds found together if all their
    /// seeds respond, and are empty too.
    case local
    /// Like `local`, for a core that knows its cluster's id beforehand, as a tenant's does.
    case shared(ClusterID, isFounder: Bool)
}

/// The cluster that a starting node belongs to, and its standing there. docs/internals/replication.md has the reasons.
struct Affiliation: Equatable, Sendable {
    /// The facts about a data directory that decide the affiliation.
    struct Stored {
        var id: ClusterID?
        /// Nil if the node's own member record is missing.
        var admission: Admission?
        var hasEntries = true
        var source = Engine.Opening.Source.own
        var isDamaged = false
        /// Whether the directory names other members.
        var hasPeers = true
        /// Whether the node that wrote the directory had another name or address.
        var hasMoved = false

        /// Whether this is the backup of a node without peers in its old place, even if a start on it was interrupted.
        var isLoneBackup: Bool {
            guard id != nil, !hasPeers, !hasMoved else { return false }
            return admission == .founding || source == .restored && admission?.hasState == true
        }
    }

    var id: ClusterID?
    var admission: Admission
    /// Whether the members that the node has stored belong to this cluster.
    var keepsRoster = false
    /// Set if the node only assumes that it is the sole member. It becomes `joining` if another member connects.
    var isProvisional = false

    init(_ id: ClusterID?, _ admission: Admission, keepsRoster: Bool = false, isProvisional: Bool = false) {
        (self.id, self.admission, self.keepsRoster, self.isProvisional) = (id, admission, keepsRoster, isProvisional)
    }

    /// The affiliation of a node without data.
    init(_ settings: NodeSettings) {
        switch settings.founding {
        case .shared(let id, let isFounder): self.init(id, isFounder ? .voter : .joining)
        case .local where settings.standsAlone:
            // The id depends only on the node's place, so a first node that restarts without data finds its cluster again.
            let place = Array("\(settings.machine) \(settings.name) \(settings.advertise)".utf8)
            self.init(ClusterID(origin: XXH64.hash(place.span.bytes)), .voter, isProvisional: true)
        case .local, .onRequest: self.init(nil, .joining)
        }
    }

    /// The affiliation of a node with a data directory. `nowMs` and `random` are used if it founds a cluster.
    init(_ settings: NodeSettings, _ stored: Stored, nowMs: UInt64, random: UInt64) {
        var (sharedID, isFounder): (ClusterID?, Bool) = (nil, false)
        if case .shared(let id, let founds) = settings.founding { (sharedID, isFounder) = (id, founds) }
        let successor = sharedID ?? stored.id?.successor(nowMs: nowMs, random: random) ?? ClusterID(origin: random)
        // Damage can destroy the member record of a node that had the state.
        let admission = stored.admission ?? (stored.isDamaged ? .pending : .joining)
        let isRenewed = stored.source != .own || stored.isDamaged
        if stored.source == .newCluster {
            self.init(successor, .voter)
        } else if !stored.hasEntries, !admission.hasState {
            // Nothing binds the node yet, so it can recover from a wrong --join.
            self.init(settings)
        } else if settings.founding == .onRequest, settings.standsAlone, stored.isLoneBackup {
            // The cluster may have grown since the backup. Its members then call this address soon.
            self.init(stored.id, .founding, isProvisional: true)
        } else if isRenewed, admission.hasState, !stored.hasPeers,
            settings.standsAlone
        {
            // The original of a copy that runs elsewhere may still be running.
            self.init(sharedID ?? (stored.hasMoved ? nil : stored.id) ?? successor, .voter, isProvisional: true)
        } else if isFounder, stored.source == .restored || !admission.hasState {
            self.init(successor, .voter)
        } else if let sharedID, sharedID != stored.id {
            self.init(sharedID, .joining)
        } else if stored.id == nil || stored.source == .restored || !admission.hasState {
            // The members in a backup may have been replaced by another generation, so --join goes before them.
            self.init(stored.id, .joining, keepsRoster: stored.source != .restored || !settings.joins)
        } else {
            self.init(stored.id, isRenewed && admission == .voter ? .pending : admission, keepsRoster: true)
        }
    }
}

extension NodeSettings {
    /// Whether nothing in these settings says that the node has peers.
    fileprivate var standsAlone: Bool { !joins && clusterSize == 1 }
}
