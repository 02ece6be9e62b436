import Gossip
import JSON

extension ClusterState {
    /// Whether this node has been away for so long that it may not have read a revocation yet.
    package var mayLackRevocations: Bool { engine.mayLackRevocations }

    /// The cluster's keys; nil if it has none.
    package var keyRing: KeyRing? { engine.cluster.secrets?.ring }

    /// The number of members that count towards a majority.
    package var voterCount: Int { engine.cluster.roster.electorate.count }

    /// Replaces the keys that this node trusts from one source, and returns the previous ones.
    package mutating func trust(_ signers: Set<String>, from source: SignerSource) -> Set<String> {
        engine.settings.signers.updateValue(signers, forKey: source) ?? []
    }

    /// Tells the server for which tenants it has to run a core.
    package mutating func serve(_ tenants: [TenantIdentity]) { reaction.effects.append(.tenants(tenants)) }
}
