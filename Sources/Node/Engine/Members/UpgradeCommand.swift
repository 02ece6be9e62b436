import CRDT
import Gossip
import JSON

extension NodeSettings {
    /// The version with which a node starts. A founder has no earlier release to go back to, and any other empty node
    /// must be able to join a cluster whose upgrade is unfinished. That includes a first node whose cluster from an earlier
    /// release is still running. A tenant's core follows its host.
    func startingVersion(stored: UInt8? = nil, isFounder: Bool) -> UInt8 {
        if let hosts { return max(stored ?? 0, hosts.clusterVersion) }
        let isNewest = isFounder && versionOfFormerCluster ?? .max >= supportedVersions.upperBound
        return isNewest ? supportedVersions.upperBound : stored ?? supportedVersions.lowerBound
    }
}

extension StoreError {
    /// The refusal of a file or directory that needs a later release.
    package init(_ subject: String, needs version: some BinaryInteger, newest: UInt8) {
        self.init(
            .newerFormat,
            "\(subject) needs a newer release of Hypha: it has cluster version \(version), and this release supports up to "
                + "\(newest); run the newer release, or restore a backup from before the upgrade was finished")
    }
}

/// Finishes upgrades (docs/internals/versions.md).
package enum UpgradeCommand {
    /// Begins to finish an upgrade. Returns false if there is none, or if that has begun already.
    package static func finish(_ kernel: inout Kernel, _ reaction: inout Reaction) throws(NodeError) -> Bool {
        if let tenant = kernel.settings.tenant {
            throw .forbidden(
                "tenant \(tenant) has the cluster's version; ask the cluster's operator to finish the upgrade")
        }
        try kernel.checkWritable()
        let upgrade = kernel.cluster.upgrade
        switch upgrade.state {
        case .finished, .finishing: return false
        case .waiting:
            let reasons = upgrade.awaited.prefix(10).map {
                $0.state == .alive ? "\($0.name.shown) runs Hypha \($0.release)" : "\($0.name.shown) is unreachable"
            }
            throw .conflict(
                "every member must run a release that supports cluster version \(upgrade.target), but "
                    + reasons.joined(separator: ", ")
                    + "; upgrade and start each member, or remove it with `hypha member remove`")
        case .ready:
            kernel.adopt(
                version: ClusterVersion(active: kernel.cluster.version.active, required: upgrade.target), &reaction)
            return true
        }
    }
}
