import CRDT
import Gossip
import JSON

extension History {
    /// The entries after `covered` that are neither in the log nor in the archive. Nil while some may still turn up: the
    /// archive is opening, storing, being repaired or being copied.
    func lostEntries(after covered: VersionVector, _ kernel: borrowing Kernel) -> EntrySet? {
        let evicted = EntrySet(kernel.cluster.log.gaps(behind: covered))
        guard !evicted.isEmpty else { return evicted }
        guard let archive = self.archive, let contents = archive.contents, !contents.needsRepair,
            archive.storedThrough >= kernel.cluster.log.unorderedEnd,
            !archive.copying.isActive || evicted.subtracting(contents.covered).isEmpty
        else { return nil }
        return evicted.subtracting(contents.intact)
    }

    /// The sequence number up to which the archive has every entry of a log that is still in memory.
    func archivedHead(of log: ReplicaID, _ kernel: borrowing Kernel) -> UInt64 {
        kernel.cluster.log.head(of: log, through: max(archive?.storedThrough ?? 0, kernel.cluster.log.start) - 1)
    }
}
