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

    fileprivate var sharedID: ClusterID? { if case .shared(let id, _) = self { id } else { nil } }
}

/// The cluster that a starting node belongs to, and its standing there. docs/internals/replication.md has the reasons.
struct Affiliation: Equatable, Sendable {
    /// The facts about a data directory that decide the affiliation.
    struct Stored {
        var id: ClusterID?
        /// Nil if the node's own member record is missing.
        var admission: Admission?
        var hasEntries = true
        var source = DataOpening.Source.own
        var isDamaged = false
        /// Whether the directory names other members.
        var hasPeers = true
        /// Whether the node that wrote the directory had another name or address.
        var hasMoved = false

        /// The stage that the node had reached. Damage can destroy the member record of a node that had the state.
        var stage: Admission { admission ?? (isDamaged ? .pending : .joining) }

        var isEmpty: Bool { !hasEntries && !stage.hasState }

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
            let version = settings.versionOfFormerCluster ?? settings.supportedVersions.upperBound
            // An older cluster may not have finished its upgrade. It would follow a voter, but refuses a joining node.
            let isSupported = version >= settings.supportedVersions.lowerBound
            self.init(settings.localID(foundedAt: version), isSupported ? .voter : .joining, isProvisional: isSupported)
        case .local, .onRequest: self.init(nil, .joining)
        }
    }

    /// The affiliation of a node with a data directory. `nowMs` and `random` are used if it founds a cluster.
    init(_ settings: NodeSettings, _ stored: Stored, nowMs: UInt64, random: UInt64) {
        let sharedID = settings.founding.sharedID
        let successor = sharedID ?? stored.id?.successor(nowMs: nowMs, random: random) ?? ClusterID(origin: random)
        switch Start(settings, stored) {
        case .newGeneration: self.init(successor, .voter)
        case .unbound: self.init(settings)
        case .loneBackup: self.init(stored.id, .founding, isProvisional: true)
        case .loneRecovery:
            // The original of a copy that runs elsewhere may still be running.
            self.init(sharedID ?? (stored.hasMoved ? nil : stored.id) ?? successor, .voter, isProvisional: true)
        case .outdatedTenant: self.init(sharedID, .joining)
        // The members in a backup may have been replaced by another generation, so --join goes before them.
        case .backup: self.init(stored.id, .joining, keepsRoster: !settings.joins)
        case .interruptedJoin, .lostRoster: self.init(stored.id, .joining, keepsRoster: true)
        case .damaged: self.init(stored.id, stored.stage == .voter ? .pending : stored.stage, keepsRoster: true)
        case .restart: self.init(stored.id, stored.stage, keepsRoster: true)
        }
    }

    /// The situation of a node that starts with a data directory.
    private enum Start {
        /// An operator has restored it with `--new-cluster`, or it is a tenant's core at the node that founds the tenant.
        case newGeneration
        /// It has received no data, so nothing binds it yet, and it can recover from a wrong `--join`.
        case unbound
        /// The backup of a node without peers, on a network. If the cluster has grown since, its members call soon.
        case loneBackup
        /// Any other restored or damaged directory of a node that has no peers to join.
        case loneRecovery
        /// A tenant's core whose node has moved to another generation of the cluster.
        case outdatedTenant
        case backup
        case interruptedJoin
        /// Damage may have destroyed the records of its peers. With only itself on the roster, it would take any empty
        /// node for the rest of the cluster.
        case lostRoster
        /// The node takes a new id, which a majority has yet to admit.
        case damaged
        case restart

        init(_ settings: NodeSettings, _ stored: Stored) {
            if stored.source == .newCluster {
                self = .newGeneration
            } else if stored.isEmpty {
                self = .unbound
            } else {
                self =
                    Self.alone(settings, stored) ?? Self.ofTenant(settings.founding, stored) ?? Self.amongPeers(stored)
            }
        }

        private static func alone(_ settings: NodeSettings, _ stored: Stored) -> Start? {
            guard settings.standsAlone, !stored.hasPeers else { return nil }
            if settings.founding == .onRequest, stored.isLoneBackup { return .loneBackup }
            guard stored.stage.hasState else { return nil }
            return stored.source == .restored || stored.isDamaged ? .loneRecovery : nil
        }

        private static func ofTenant(_ founding: Founding, _ stored: Stored) -> Start? {
            guard case .shared(let id, let isFounder) = founding else { return nil }
            if isFounder, stored.source == .restored || !stored.stage.hasState { return .newGeneration }
            return id == stored.id ? nil : .outdatedTenant
        }

        private static func amongPeers(_ stored: Stored) -> Start {
            if stored.source == .restored { return .backup }
            guard stored.id != nil, stored.stage.hasState else { return .interruptedJoin }
            guard stored.isDamaged else { return .restart }
            return stored.hasPeers ? .damaged : .lostRoster
        }
    }
}

extension NodeSettings {
    /// Whether nothing in these settings says that the node has peers.
    fileprivate var standsAlone: Bool { !joins && clusterSize == 1 }

    /// The id depends on the node's place, so a first node that restarts without data finds its cluster again. It also
    /// depends on the version, because a founder writes the newest formats, which an older cluster must not get.
    fileprivate func localID(foundedAt version: UInt8) -> ClusterID {
        let place = Array("\(machine) \(name) \(advertise) \(version)".utf8)
        return ClusterID(origin: XXH64.hash(place.span.bytes))
    }

    /// The version at which any release has founded a cluster in this node's place; nil unless that is still running.
    var versionOfFormerCluster: UInt8? {
        guard founding == .local, !runningClusters.isEmpty else { return nil }
        return (ClusterVersion.first...UInt8.max).last { runningClusters.contains(localID(foundedAt: $0).description) }
    }
}
