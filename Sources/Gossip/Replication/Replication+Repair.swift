import CRDT

/// Finds out which entries are missing, and gets them from any peer.
extension Replication {
    /// Whether a vector names entries that this node neither has read nor keeps in the reorder buffer without a gap.
    /// Asking for waiting entries would only bring them again.
    mutating func lacks(_ vector: VersionVector) -> Bool {
        // In most cases this is all.
        if log.vector.covers(vector) { return false }
        var isWaiting = false
        for entry in vector.entries where !log.hasRead(entry.replica, entry.sequence) {
            guard hasWaiting(entry.replica, through: entry.sequence) else { return true }
            isWaiting = true
        }
        return isWaiting && lacksCause()
    }

    /// Whether all entries of a log from its head up to this one wait here.
    private mutating func hasWaiting(_ replica: ReplicaID, through sequence: UInt64) -> Bool {
        guard !reorderBuffer.isEmpty, let slot = log.knownSlot(of: replica) else { return false }
        return reorderBuffer.contiguous(slot: slot, after: log.head(of: slot)) >= sequence
    }

    /// Whether a waiting entry depends on one that does not wait here. That one may be in a retired log, which no
    /// vector names.
    private mutating func lacksCause() -> Bool {
        for slot in reorderBuffer.slots {
            for cause in missingCauses(slot) where !hasWaiting(cause.replica, through: cause.sequence) { return true }
        }
        return false
    }

    /// The entries that the next waiting request of a log depends on and that this node has not read.
    private func missingCauses(_ slot: Int) -> [VersionVector.Entry] {
        var missing: [VersionVector.Entry] = []
        for number in reorderBuffer.request(slot: slot, after: log.head(of: slot)) {
            guard let entry = reorderBuffer.entry(slot: slot, sequence: number),
                let header = try? LogEntry(entry.span.bytes)
            else { continue }
            missing += header.dependencies(in: entry.span.bytes).filter { !log.hasRead($0.replica, $0.sequence) }
        }
        return missing
    }

    /// Drops waiting entries of logs whose writers are gone, if no linked peer has read on in the log. The entries they
    /// depend on are lost. If a peer has them after all, they are requested
    /// again.
    mutating func forgetOrphans(known: [ReplicaID], now: Instant) {
        guard !reorderBuffer.isEmpty else { return orphanedSince.removeAll() }
        var orphaned: [Int: Instant] = [:]
        for slot in reorderBuffer.slots {
            let replica = log.replica(in: slot)
            let isGone = !known.contains(log.node(of: replica)) && !isAnywhere(replica, log.head(of: slot) + 1)
            let isOrphan = isGone && (waitsForNothing(slot) ?? true)
            guard isOrphan else { continue }
            let since = orphanedSince[slot] ?? now
            orphaned[slot] = since
            guard now.milliseconds(since: since) >= profile.repairDelayMs * Self.orphanDelays else { continue }
            reorderBuffer.forget(slot: slot)
            orphaned[slot] = nil
        }
        orphanedSince = orphaned
    }

    /// Whether a linked peer has read an entry of a log.
    func isAnywhere(_ replica: ReplicaID, _ sequence: UInt64) -> Bool {
        links.contains { log.head(of: replica, in: $0.vector) >= sequence }
    }

    /// Whether the next entry of a log depends on one that no linked peer has. Nil if it does not wait here.
    private func waitsForNothing(_ slot: Int) -> Bool? {
        guard reorderBuffer.entry(slot: slot, sequence: log.head(of: slot) + 1) != nil else { return nil }
        return missingCauses(slot).contains { !isAnywhere($0.replica, $0.sequence) }
    }

    /// Notes what a peer has read and this node has not. Entries on their way have one repair delay to arrive.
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
        // From now on, it sends new entries of these logs.
        if isRelaying {
            for entry in links[i].vector.entries where !log.hasRead(entry.replica, entry.sequence) {
                if let slot = log.knownSlot(of: entry.replica) { links[i].lazy.remove(slot) }
            }
        }
        // Apart from what was read: a retirement that waits does not say that the retired log was read.
        var waiting = VersionVector()
        for slot in reorderBuffer.slots {
            waiting.advance(log.replica(in: slot), to: reorderBuffer.contiguous(slot: slot, after: log.head(of: slot)))
        }
        let wantsState = links[i].stateDue.map { $0 <= now } ?? false
        // If the state does not come, this node asks again.
        if wantsState { links[i].stateDue = now.advanced(milliseconds: profile.repairDelayMs * Self.snapshotPatience) }
        let start = Frame.begin(.want, into: &out)
        out.append(wantsState ? 1 : 0)
        log.vector.encode(into: &out)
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
        for slot in next.indices where next[slot] <= log.head(of: slot) { links[i].lazy.remove(slot) }
        continueRepair(i, now: now, into: &effects, &out)
    }

    /// Sends the entries that the peer lacks, in the order in which this node applied them. The peer lacks a suffix of
    /// each log, so the next entry to send is the first missing one with the lowest position.
    mutating func continueRepair(_ i: Int, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        // While a request is open, nothing is sent: its entries must leave together.
        guard openRequests == 0, case .repairing(var next) = links[i].phase else { return }
        while next.count < log.slotCount { next.append(log.floor(of: next.count)) }
        while links[i].unsentBytes < Self.unsentLimitBytes {
            // The slots with entries left to send.
            var lacking = next.indices.filter { next[$0] <= log.head(of: $0) }
            if lacking.contains(where: { next[$0] < log.firstUnbroken(of: $0) }) {
                // The log has dropped the next entry to send.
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
                links[i].relayed = log.end
                let start = Frame.begin(.done, into: &out)
                log.vector.encode(into: &out)
                finish(start, i, into: &effects, &out)
                return
            }
        }
        links[i].phase = .repairing(next: next)
    }
}
