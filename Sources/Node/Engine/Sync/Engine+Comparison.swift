import CRDT
import Gossip

/// Compares states. Peers with equal logs must have the same documents and signals. They can differ after a write that
/// arrived once its tombstone was collected, after data loss on a disk, or because of a bug. Each then merges the
/// other's snapshot.
///
/// A frame is a byte, 0 for hashes and 1 for "they differ". Hashes are 8 bytes of digest, 8 of the documents' hash, 8
/// of the packed time up to which the sender has folded operations, a varint of the number of minutes, and for each a
/// varint of the minute since the Unix epoch and 8 bytes of the hash of its operations.
extension Engine {
    /// Sends the hashes of this node's state to a peer whose logs are equal.
    mutating func compareState(with link: LinkID, _ reaction: inout Reaction) {
        guard !isCatchingUp else { return }
        applyNewEntries(&reaction)
        let digest = cluster.log.digest
        var folded = signals.foldedThrough
        var minutes = signals.hashes(after: folded)
        if minutes.count > Self.maximumMinutes {
            // Only the newest minutes are compared. Both peers skip the others.
            minutes.removeFirst(minutes.count - Self.maximumMinutes)
            folded = max(folded, minutes[0].minute * Signal.tickMs << 16 - 1)
        }
        let hash = documents.hash
        cluster.sendState(.stateHashes, on: link, now: reaction.now, into: &clusterEffects, &reaction.bytes) { out in
            out.append(0)
            out.append(littleEndian: digest)
            out.append(littleEndian: hash)
            out.append(littleEndian: folded)
            out.append(varint: UInt64(minutes.count))
            for minute in minutes {
                out.append(varint: minute.minute)
                out.append(littleEndian: minute.hash)
            }
        }
    }

    /// Compares a peer's hashes with the state here, or learns that the peer has found a difference.
    mutating func receiveHashes(_ link: LinkID, _ bytes: RawSpan, _ reaction: inout Reaction) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        guard try cursor.u8(bytes) == 0 else { return requestState(on: link, reaction) }
        // If the logs have diverged since, the states are expected to differ.
        guard try cursor.u64(bytes) == cluster.log.digest, !isCatchingUp else { return }
        let isSame = try cursor.u64(bytes) == documents.hash
        let minutes = try differingMinutes(&cursor, bytes)
        counters.comparisons += 1
        guard !isSame || !minutes.isEmpty else { return }
        counters.mismatches += 1
        reaction.log(
            .warning,
            "this node and a peer have equal logs but different states, so they merge their states (documents differ: "
                + "\(!isSame), differing minutes of signal operations: \(minutes.count))")
        requestState(on: link, reaction)
        cluster.sendState(.stateHashes, on: link, now: reaction.now, into: &clusterEffects, &reaction.bytes) {
            $0.append(1)
        }
    }

    /// Requests a peer's state. The delay grows exponentially with the number of recent merges, in case merging does
    /// not help.
    private mutating func requestState(on link: LinkID, _ reaction: borrowing Reaction) {
        let (merges, delayMs) = (cluster.replication.counters.adoptions, settings.profile.repairDelayMs)
        if reaction.now.milliseconds(since: transfers.mismatches.last) > delayMs << (Self.maximumDoublings + 1) {
            transfers.mismatches.mergesBefore = merges
        }
        transfers.mismatches.last = reaction.now
        let doublings = min(UInt64(merges - transfers.mismatches.mergesBefore) / 4, Self.maximumDoublings)
        let due = reaction.now.advanced(milliseconds: delayMs << doublings - delayMs)
        cluster.requestState(on: link, at: due, into: &clusterEffects)
    }

    private static let maximumDoublings: UInt64 = 9
    /// The most minutes of operations that are compared. This far exceeds the window for late operations.
    private static let maximumMinutes = 4_096

    /// The minutes in which a peer's operations differ from the local ones, among those that neither has folded.
    private func differingMinutes(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) -> [UInt64] {
        let folded = max(try cursor.u64(bytes), signals.foldedThrough)
        var theirs: [UInt64: UInt64] = [:]
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumMinutes)) {
            let minute = try cursor.varint(bytes)
            theirs[minute] = try cursor.u64(bytes)
        }
        var mine: [UInt64: UInt64] = [:]
        for entry in signals.hashes(after: folded) { mine[entry.minute] = entry.hash }
        // A minute that straddles the horizon of either is left out by both.
        let first = folded >> 16 / Signal.tickMs + 1
        return Set(mine.keys).union(theirs.keys).filter { $0 >= first && mine[$0] != theirs[$0] }.sorted()
    }
}
