import CRDT
import Gossip
import JSON

/// Anti-entropy for derived state. Peers with equal logs must have the same documents, signals and rankings. They can differ
/// after a write that arrived once its tombstone was collected, after data loss on a disk, or because of a bug. Peers
/// therefore exchange hashes, and on a mismatch each merges the other's snapshot.
///
/// A frame starts with one byte. 1 reports a mismatch. 0 is followed by the digest of the logs (8 bytes), the hash of
/// the documents (8 bytes), a `SignalDigest`, and the hash of the rankings (8 bytes).
extension SnapshotTransfers {
    private static let maximumDoublings: UInt64 = 9

    /// Sends the hashes of this node's state to a peer whose logs are equal.
    func compareState(with link: LinkID, _ learning: inout Learning, _ kernel: inout Kernel, _ reaction: inout Reaction)
    {
        let digest = kernel.cluster.log.digest
        let signalDigest = SignalDigest(learning.signals.map)
        let (hash, rankingDigest) = (kernel.documents.hash, learning.rankingDigest())
        kernel.cluster.sendState(
            .stateHashes, on: link, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes
        ) { out in
            out.append(0)
            out.append(littleEndian: digest)
            out.append(littleEndian: hash)
            signalDigest.encode(into: &out)
            out.append(littleEndian: rankingDigest)
        }
    }

    /// Handles a comparison frame: either a peer's hashes, or its report of a mismatch.
    mutating func receiveHashes(
        _ link: LinkID, _ bytes: RawSpan, _ learning: inout Learning, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        guard try cursor.u8(bytes) == 0 else { return requestState(on: link, &kernel, reaction) }
        // If the logs have diverged since, the states are expected to differ.
        guard try cursor.u64(bytes) == kernel.cluster.log.digest, kernel.allows(.read) else { return }
        let isSame = try cursor.u64(bytes) == kernel.documents.hash
        let minutes = try SignalDigest(&cursor, bytes).minutes(differingFrom: learning.signals.map)
        let rankingsDiffer = try cursor.u64(bytes) != learning.rankingDigest()
        kernel.counters.comparisons += 1
        guard !isSame || !minutes.isEmpty || rankingsDiffer else { return }
        kernel.counters.mismatches += 1
        reaction.log(
            .warning,
            "this node and a peer have equal logs but different states, so they merge their states (documents differ: "
                + "\(!isSame), rankings differ: \(rankingsDiffer), differing minutes of signal operations: \(minutes.count))"
        )
        requestState(on: link, &kernel, reaction)
        kernel.cluster.sendState(
            .stateHashes, on: link, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes
        ) {
            $0.append(1)
        }
    }

    /// Requests a peer's state. The delay grows exponentially with the number of recent merges, in case merging does
    /// not help.
    private mutating func requestState(on link: LinkID, _ kernel: inout Kernel, _ reaction: borrowing Reaction) {
        let (merges, delayMs) = (kernel.cluster.replication.counters.adoptions, kernel.settings.profile.repairDelayMs)
        if reaction.now.milliseconds(since: mismatches.last) > delayMs << (Self.maximumDoublings + 1) {
            mismatches.mergesBefore = merges
        }
        mismatches.last = reaction.now
        let doublings = min(UInt64(merges - mismatches.mergesBefore) / 4, Self.maximumDoublings)
        let due = reaction.now.advanced(milliseconds: delayMs << doublings - delayMs)
        kernel.cluster.requestState(on: link, at: due, into: &kernel.clusterEffects)
    }
}
