import CRDT

/// Anti-entropy: detects missing entries and fetches them from any peer that has them.
extension Replication {
    /// Whether a peer's version vector lists entries that this node must fetch. Entries that are already in the reorder
    /// buffer without a gap do not count, unless one of their dependencies is missing.
    mutating func lacks(_ vector: VersionVector) -> Bool {
        // Fast path.
        if log.vector.covers(vector) { return false }
        var isWaiting = false
        for entry in vector.entries where !log.hasRead(entry.replica, entry.sequence) {
            guard hasWaiting(entry.replica, through: entry.sequence) else { return true }
            isWaiting = true
        }
        return isWaiting && lacksDependency()
    }

    /// Whether all unapplied entries of a log up to `sequence` are in the reorder buffer.
    private mutating func hasWaiting(_ replica: ReplicaID, through sequence: UInt64) -> Bool {
        guard !reorderBuffer.isEmpty, let slot = log.knownSlot(of: replica) else { return false }
        return reorderBuffer.contiguous(slot: slot, after: log.head(of: slot)) >= sequence
    }

    /// Whether a buffered entry has a dependency that is neither applied nor buffered. Comparing version vectors may
    /// not reveal this, because they omit logs that have ended.
    private mutating func lacksDependency() -> Bool {
        for slot in reorderBuffer.slots {
            for cause in missingDependencies(slot) where !hasWaiting(cause.replica, through: cause.sequence) {
                return true
            }
        }
        return false
    }

    /// The unmet dependencies of a log's next buffered request.
    private func missingDependencies(_ slot: Int) -> [VersionVector.Entry] {
        var missing: [VersionVector.Entry] = []
        for number in reorderBuffer.request(slot: slot, after: log.head(of: slot)) {
            guard let entry = reorderBuffer.entry(slot: slot, sequence: number),
                let header = try? LogEntry(entry.span.bytes)
            else { continue }
            missing += header.dependencies(in: entry.span.bytes).filter { !log.hasRead($0.replica, $0.sequence) }
        }
        return missing
    }

    /// Drops buffered entries that can never be applied, because their writer is gone and no linked peer has their
    /// predecessors or dependencies. If a peer has them after all, a repair fetches them again.
    mutating func forgetOrphans(known: [ReplicaID], now: Instant) {
        guard !reorderBuffer.isEmpty else { return orphanedSince.removeAll() }
        var orphaned: [Int: Instant] = [:]
        for slot in reorderBuffer.slots {
            let replica = log.replica(in: slot)
            let isGone = !known.contains(log.node(of: replica)) && !isHeldByPeer(replica, log.head(of: slot) + 1)
            let isOrphan = isGone && (hasUnavailableDependency(slot) ?? true)
            guard isOrphan else { continue }
            let since = orphanedSince[slot] ?? now
            orphaned[slot] = since
            guard now.milliseconds(since: since) >= profile.repairDelayMs * Self.orphanDelays else { continue }
            reorderBuffer.forget(slot: slot)
            orphaned[slot] = nil
        }
        orphanedSince = orphaned
    }

    /// Whether a linked peer has applied an entry of a log.
    func isHeldByPeer(_ replica: ReplicaID, _ sequence: UInt64) -> Bool {
        links.contains { log.head(of: replica, in: $0.vector) >= sequence }
    }

    /// Whether the next entry of a log has a dependency that no linked peer has; nil if that entry is not buffered.
    private func hasUnavailableDependency(_ slot: Int) -> Bool? {
        guard reorderBuffer.entry(slot: slot, sequence: log.head(of: slot) + 1) != nil else { return nil }
        return missingDependencies(slot).contains { !isHeldByPeer($0.replica, $0.sequence) }
    }

    /// Records that a peer is ahead of this node. Entries in flight then have one repair delay to arrive before a
    /// repair starts.
    mutating func noteAhead(_ i: Int, now: Instant) {
        if let ahead = links[i].ahead, lacks(ahead.vector) { return }
        guard lacks(links[i].vector) else { return links[i].ahead = nil }
        var missing = VersionVector()
        for entry in links[i].vector.entries where !log.hasRead(entry.replica, entry.sequence) {
            missing.advance(entry.replica, to: entry.sequence)
        }
        links[i].ahead = (missing, now)
    }

    mutating func want(_ i: Int, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        counters.repairs += 1
        incoming = .entries(links[i].id, progress: now)
        links[i].ahead = nil
        // List the buffered entries in a separate vector, so that the peer does not resend them. They cannot go in the
        // main vector: if one of them declares a log ended, the peer would conclude that this node has all of that log.
        var waiting = VersionVector()
        for slot in reorderBuffer.slots {
            waiting.advance(log.replica(in: slot), to: reorderBuffer.contiguous(slot: slot, after: log.head(of: slot)))
        }
        let wantsState = links[i].stateDue.map { $0 <= now } ?? false
        // Request the snapshot again later if it does not arrive.
        if wantsState {
            links[i].stateDue = now.advanced(milliseconds: profile.repairDelayMs * Self.snapshotTimeoutDelays)
        }
        let start = Frame.begin(.want, into: &out)
        out.append(wantsState ? 1 : 0)
        log.vector(forPeerAt: links[i].vector).encode(into: &out)
        waiting.encode(into: &out)
        finish(start, i, into: &effects, &out)
    }

    mutating func startRepair(
        _ i: Int, from theirs: VersionVector, waiting: VersionVector, wantsState: Bool, now: Instant,
        into effects: inout [Effect], _ out: inout [UInt8]
    ) {
        guard !links[i].phase.needsSnapshot else { return }
        let read = log.expanded(theirs)
        let next = (0..<log.slotCount).map { max(read[log.replica(in: $0)], waiting[log.replica(in: $0)]) + 1 }
        guard !wantsState, next.indices.allSatisfy({ next[$0] >= log.firstUnbroken(of: $0) }),
            log.ended.allSatisfy({ max(read[$0.key], waiting[$0.key]) >= $0.value.sequence })
        else { return beginSnapshot(i, for: read, now: now, into: &effects) }
        links[i].phase = .repairing(next: next)
        continueRepair(i, now: now, into: &effects, &out)
    }

    /// Sends the entries that the peer lacks, in the order in which this node applied them, which preserves causal
    /// order. It merges the logs by always taking the next missing entry with the lowest position.
    mutating func continueRepair(_ i: Int, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        // Send nothing while a request is open, because its entries must share a frame.
        guard openRequests == 0, case .repairing(var next) = links[i].phase else { return }
        while next.count < log.slotCount { next.append(log.floor(of: next.count)) }
        while links[i].unsentBytes < Self.unsentLimitBytes {
            // The logs that have entries left to send.
            var lacking = next.indices.filter { next[$0] <= log.head(of: $0) }
            if lacking.contains(where: { next[$0] < log.firstUnbroken(of: $0) }) {
                // The next entry to send is no longer stored, so send a snapshot instead.
                var theirs = VersionVector()
                for slot in next.indices { theirs.advance(log.replica(in: slot), to: next[slot] - 1) }
                return beginSnapshot(i, for: theirs, now: now, into: &effects)
            }
            let start = Frame.begin(.entries, into: &out)
            var writer = EntryWriter()
            while out.count - start < Self.repairFrameBytes {
                var lowest: (position: Int, slot: Int)?
                for slot in lacking {
                    guard let position = log.position(slot: slot, sequence: next[slot]) else { continue }
                    if lowest.map({ position < $0.position }) ?? true { lowest = (position, slot) }
                }
                guard let slot = lowest?.slot else { break }
                next[slot] = writer.append(requestAt: next[slot], slot: slot, of: log, into: &out) + 1
                if next[slot] > log.head(of: slot) { lacking.removeAll { $0 == slot } }
            }
            if writer.isEmpty { out.removeSubrange(start...) } else { finish(start, i, into: &effects, &out) }
            if writer.isEmpty || !next.indices.contains(where: { next[$0] <= log.head(of: $0) }) {
                links[i].phase = .streaming
                links[i].pushed = log.head(of: log.mine)
                let start = Frame.begin(.done, into: &out)
                log.vector.encode(into: &out)
                finish(start, i, into: &effects, &out)
                return
            }
        }
        links[i].phase = .repairing(next: next)
    }
}
