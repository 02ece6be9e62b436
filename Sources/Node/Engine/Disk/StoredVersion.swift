import Gossip

/// Finds the active cluster version of a data directory, which is the highest that any of its files states.
///
/// A version counts even in a commit that is torn or damaged, because it is written only after the cluster has reached it.
struct StoredVersion {
    let supported: Versions
    /// Nil for an empty directory.
    private(set) var active: UInt8?

    init(supported: Versions) { self.supported = supported }

    /// Throws unless this release can read the records that follow.
    mutating func note(_ stated: Record.Preamble, in file: DataFile) throws(StoreError) {
        guard case .version(let version) = stated else { return }
        guard version <= supported.upperBound else {
            throw StoreError("\(file)", needs: version, newest: supported.upperBound)
        }
        guard version >= ClusterVersion.first else {
            throw StoreError(
                .olderFormat,
                "\(file) was written by an earlier Hypha, whose format this version cannot read; start the node with an "
                    + "empty --data directory, or run that version to copy the data out through its API")
        }
        active = max(active ?? 0, UInt8(version))
    }

    /// Moves data from before the supported range to its start. That needs no migration, because every release reads
    /// all earlier formats.
    mutating func raiseToSupported() {
        if let stored = active { active = max(stored, supported.lowerBound) }
    }

    /// Throws for a member of a cluster that began before release 0.3.0 and has not finished that upgrade.
    func checkIsUpgraded() throws(StoreError) {
        guard let active, active == ClusterVersion.first, !supported.contains(active) else { return }
        throw StoreError(
            .olderFormat,
            "the data directory has cluster version \(active), and this release needs at least \(active + 1); "
                + "first run Hypha 0.3.0 on it, and finish the upgrade with `hypha upgrade finish`")
    }
}
