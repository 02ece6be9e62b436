import CRDT

/// Passes entries on from node to node in a large cluster, where no node is linked to all others.
///
/// This is Plumtree (Leitão, Pereira, Rodrigues: "Epidemic Broadcast Trees", SRDS 2007), with a tree for each log:
///
/// - **Eager push.** A new entry goes to every neighbour that may lack it.
/// - **Prune.** Whoever gets an entry a second time says so, and that link carries no more entries of this log. What stays is
///   a tree, in which each node gets an entry once, by the way that was fastest.
/// - **Lazy push.** Over all links, nodes report how far they have read (`have`), as they do in small clusters.
/// - **Graft.** A node that lacks what a peer has reported asks for it after a while (`want`). From then on the link
///   carries entries of these logs again.
///
/// Entries are named by log and number, so a report of a few bytes for each log that has changed takes the place of the
/// paper's list of message ids.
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
                // The entries of a request lie behind each other.
                repeat {
                    writer.append(position, of: log, into: &out)
                    position += 1
                } while position < log.end && log.isServed(position) && log.joinsPrevious(position)
            }
            if writer.isEmpty { out.removeSubrange(start...) } else { finish(start, i, into: &effects, &out) }
        }
        links[i].relayed = position
    }

    /// Whether a neighbour gets the entry at a position from this node.
    private func mayLack(_ i: Int, _ position: Int) -> Bool {
        let record = log.record(at: position)
        let slot = Int(record.slot)
        return !links[i].lazy.contains(slot) && log.isServed(position)
            && links[i].vector[log.replica(in: slot)] < record.sequence
    }

    /// Passes on what was applied since the last call.
    mutating func relayNews(into effects: inout [Effect], _ out: inout [UInt8]) {
        guard isRelaying, relayed < log.end else { return }
        relayed = log.end
        for i in links.indices { relay(i, into: &effects, &out) }
    }

    /// A neighbour has sent an entry that this node had already. From now on it only reports what it has of that log.
    mutating func noteDuplicate(_ slot: Int, from i: Int) {
        // A repair brings entries that are on their way, too.
        guard isRelaying, links[i].isNeighbour, !isRepairing, links[i].lazy.insert(slot) else { return }
        counters.pruned += 1
        pruned.append(log.replica(in: slot))
    }

    /// Tells a neighbour from which logs it need not send entries.
    mutating func sendPruned(_ i: Int, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !pruned.isEmpty else { return }
        let start = Frame.begin(.prune, into: &out)
        for replica in pruned { out.append(replica: replica) }
        finish(start, i, into: &effects, &out)
        pruned.removeAll(keepingCapacity: true)
    }

    mutating func receivePruned(_ cursor: inout ByteCursor, _ bytes: RawSpan, of i: Int) throws(DecodeError) {
        while cursor.remaining > 0 {
            // Who sends its own entries only sends them to everybody.
            if let slot = log.knownSlot(of: try cursor.replica(bytes)), isRelaying { links[i].lazy.insert(slot) }
        }
    }

    /// Passes entries on from now on, or only sends its own again.
    mutating func setRelaying(_ isRelaying: Bool) {
        guard isRelaying != self.isRelaying else { return }
        self.isRelaying = isRelaying
        relayed = log.end
        for i in links.indices {
            // What is on its way to whom then, repairs find out.
            (links[i].relayed, links[i].pushed) = (log.end, log.head(of: log.mine))
            links[i].lazy = SlotSet()
        }
    }

    /// Both ends of a link say whether it is one between neighbours.
    mutating func setNeighbour(_ id: LinkID, _ isNeighbour: Bool) {
        guard let i = index(of: id), links[i].isNeighbour != isNeighbour else { return }
        links[i].isNeighbour = isNeighbour
        links[i].relayed = log.end
    }
}
