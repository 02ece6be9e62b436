import CRDT
import Gossip

extension Cluster.Settings {
    /// The settings of a node's cluster layer. `nonce` identifies this start of the node.
    init(_ settings: NodeSettings, _ affiliation: Affiliation, nonce: UInt64, remembered: [Member] = []) {
        var me = Member(
            replica: settings.replica, name: settings.name, gossip: settings.advertise, http: settings.httpAddress,
            incarnation: Incarnation(epoch: settings.epoch), isDurable: settings.isDurable, nonce: nonce,
            protocols: settings.supportedVersions)
        (me.version, me.release) = (settings.version, settings.release)
        (me.admission, me.isImpaired) = (
            affiliation.admission, !affiliation.admission.isComplete || settings.isSafeMode
        )
        self.init(
            me: me, name: settings.cluster, seeds: settings.seeds, profile: settings.profile,
            replication: settings.replication, limits: settings.limits)
        (id, joins, self.remembered) = (affiliation.id, settings.joins, remembered)
        (secrets, searchesNetwork) = (settings.secrets, settings.searchesNetwork)
        // A tenant's majorities must also hold for its hosts, so the operator decides only once, for the cluster.
        keepsSeats = settings.tenant == nil
        // A tenant runs on all nodes that the cluster has admitted.
        if settings.tenant != nil { limits.roster = .max }
    }
}
