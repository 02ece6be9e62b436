import CRDT

/// Relays entries between neighbours in a large cluster, which has no full mesh.
///
/// This is Plumtree (Leitão, Pereira, Rodrigues: "Epidemic Broadcast Trees", SRDS 2007), with one tree per log:
///
/// - **Eager push.** A new entry is sent to every neighbour that may lack it.
/// - **Prune.** A node that receives a duplicate notifies the sender, and that link stops carrying the log. The
///   remaining links form a tree of the fastest paths.
/// - **Lazy push.** Nodes report their version vectors (`have`) over all links, as in a small cluster.
/// - **Graft.** A node that lacks reported entries requests them after a delay (`want`). The link then carries these
///   logs again.
///
/// Entries are identified by log and sequence number, so a few bytes per changed log replace the paper's list of
/// message ids.
extension Replication {
    /// Sends a neighbour the entries that it may lack, in the order in which this node applied them.
    mutating func relay(_ i: Int, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard openRequests == 0, links[i].isNeighbour, !links[i].phase.isRepairing else { return }
        var position = max(links[i].relayed, log.start)
        while position < log.end, links[i].unsentBytes < Self.unsentLimitBytes {
            let start = Frame.begin(.entries, into: &out)
            var writer = EntryWriter()
            while position < log.end, out.count - start < Self.repairFrameBytes {
                guard mayLack(i, position) else {
                    position += 1
                    continue
                }
                // Send an atomic request as a whole. Its entries have consecutive positions.
                repeat {
                    writer.append(position, of: log, into: &out)
                    position += 1
                } while position < log.end && log.isServed(position) && log.joinsPrevious(position)
            }
            if writer.isEmpty { out.removeSubrange(start...) } else { finish(start, i, into: &effects, &out) }
        }
        links[i].relayed = position
    }

    /// Whether to push the entry at a position to a neighbour.
    private func mayLack(_ i: Int, _ position: Int) -> Bool {
        let record = log.record(at: position)
        let slot = Int(record.slot)
        return !links[i].lazy.contains(slot) && log.isServed(position)
            && links[i].vector[log.replica(in: slot)] < record.sequence
    }

    /// Relays the entries that were applied since the last call.
    mutating func relayNewEntries(into effects: inout [Effect], _ out: inout [UInt8]) {
        guard isRelaying, relayed < log.end else { return }
        relayed = log.end
        for i in links.indices { relay(i, into: &effects, &out) }
    }

    /// Stops relaying a log over a link that has delivered a duplicate of one of its entries (Plumtree's PRUNE).
    mutating func noteDuplicate(_ slot: Int, from i: Int) {
        // Do not prune during anti-entropy. Duplicates are expected then, because it also fetches entries that are
        // already in flight.
        guard isRelaying, links[i].isNeighbour, !isRepairing, links[i].lazy.insert(slot) else { return }
        counters.pruned += 1
        pruned.append(log.replica(in: slot))
    }

    /// Sends a neighbour the list of logs that it should stop pushing to this node.
    mutating func sendPruned(_ i: Int, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !pruned.isEmpty else { return }
        let start = Frame.begin(.prune, into: &out)
        for replica in pruned { out.append(replica: replica) }
        finish(start, i, into: &effects, &out)
        pruned.removeAll(keepingCapacity: true)
    }

    mutating func receivePruned(_ cursor: inout ByteCursor, _ bytes: RawSpan, of i: Int) throws(DecodeError) {
        while cursor.remaining > 0 {
            // In a full mesh, a node must push its entries to every peer, so it ignores prunes.
            if let slot = log.knownSlot(of: try cursor.replica(bytes)), isRelaying { links[i].lazy.insert(slot) }
        }
    }

    /// Entries that a peer has and a request waits for.
    struct Urgent: Sendable {
        /// The entries to fetch if they have not arrived by `due`.
        let first: VersionVector
        let due: Instant
        /// The entries of the most recent request. Their delay starts when `first` has arrived.
        var latest: VersionVector
    }

    /// Entries that a request waits for are fetched after `Profile.repairDelayMs` divided by this.
    static let urgentDivisor: UInt64 = 10

    /// Notes that a request waits for entries that a peer has. A broken tree is noticed only when it fails to deliver,
    /// and the usual repair takes longer than a request may wait.
    mutating func hurry(_ wanted: VersionVector, over i: Int, now: Instant) {
        guard isRelaying, !log.hasRead(wanted) else { return }
        if let urgent = links[i].urgent, !log.hasRead(urgent.first) {
            links[i].urgent?.latest = wanted
        } else {
            let due = now.advanced(milliseconds: max(1, profile.repairDelayMs / Self.urgentDivisor))
            links[i].urgent = Urgent(first: wanted, due: due, latest: wanted)
        }
    }

    /// Requests the entries that a request waits for, if the tree has not delivered them in time.
    mutating func fetchUrgent(_ i: Int, now: Instant, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard canRequestRepair, let urgent = links[i].urgent, urgent.due <= now else { return }
        links[i].urgent = nil
        if log.hasRead(urgent.first) {
            hurry(urgent.latest, over: i, now: now)
        } else {
            want(i, now: now, into: &effects, &out)
        }
    }

    /// Switches between relaying all logs and pushing only this node's own.
    mutating func setRelaying(_ isRelaying: Bool) {
        guard isRelaying != self.isRelaying else { return }
        self.isRelaying = isRelaying
        relayed = log.end
        for i in links.indices {
            // Start pushing from the current end of the logs. Anti-entropy delivers any entries that this skips.
            (links[i].relayed, links[i].pushed) = (log.end, log.head(of: log.mine))
            links[i].lazy = SlotSet()
        }
    }

    /// Sets whether a link connects neighbours, which is the case if either end declares it.
    mutating func setNeighbour(_ id: LinkID, _ isNeighbour: Bool) {
        guard let i = index(of: id), links[i].isNeighbour != isNeighbour else { return }
        links[i].isNeighbour = isNeighbour
        links[i].relayed = log.end
    }
}
