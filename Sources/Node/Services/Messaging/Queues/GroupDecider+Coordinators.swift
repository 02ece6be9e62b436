import CRDT
import Gossip

/// Choosing the coordinator of an entry, and merging the progress of other nodes.
extension GroupDecider {
    var knownLogs: [ReplicaID] {
        coordinated.union(mine.keys).union(written.keys).union(items.keys.map(\.log)).union(view.present)
            .union(view.orphans).union(view.writers.keys).sorted()
    }

    /// Whether any node has recorded an entry as *settled*: it needs no further delivery, for example because it was
    /// acknowledged.
    func isSettled(_ key: EntryKey) -> Bool {
        mine[key.log]?.isSettled(key.sequence) == true || others[key.log]?.isSettled(key.sequence) == true
    }

    /// The highest attempt number that any node has recorded for an unsettled entry; nil if it has no record.
    func attempt(of key: EntryKey) -> UInt32? {
        let own = mine[key.log]?.attempt(of: key.sequence)
        guard let theirs = others[key.log]?.attempt(of: key.sequence) else { return own }
        return max(own ?? 0, theirs)
    }

    /// The group's progress in a log: this node's record merged with those of all other nodes.
    func joined(_ log: ReplicaID) -> Settled {
        var joined = mine[log] ?? Settled()
        if let theirs = others[log] { joined.merge(theirs) }
        return joined
    }

    /// The node that is responsible for the first delivery of a log's entries: the log's writer, or the node that took
    /// over from it. Nil if there is currently none.
    mutating func coordinator(ofLog log: ReplicaID) -> ReplicaID? {
        if let known = coordinators[log] { return known }
        let found = findCoordinator(of: log)
        coordinators[log] = .some(found)
        return found
    }

    private func findCoordinator(of log: ReplicaID) -> ReplicaID? {
        if view.present.contains(view.writer(of: log)) { return view.writer(of: log) }
        guard view.orphans.contains(log) else { return nil }
        switch options.takeover {
        // A node that has left the roster will not return.
        case .never where view.roster.contains(view.writer(of: log)) || !view.hasMajority: return nil
        case .majorityOnly where !view.hasMajority: return nil
        case .never, .majorityOnly, .afterDead: break
        }
        let weight = weights(for: log)
        return view.present.max { (weight($0), $0) < (weight($1), $1) }
    }

    /// Returns a function that gives each node a weight for this group and log. The node with the highest weight takes
    /// over the log. This is rendezvous hashing: when a member joins or leaves, no log moves between two other members.
    private func weights(for log: ReplicaID) -> (ReplicaID) -> UInt64 {
        let name = XXH64.hash(Array(group.utf8).span.bytes)
        return { XXH64.avalanche(name ^ XXH64.avalanche(log.rawValue ^ XXH64.avalanche($0.rawValue))) }
    }

    /// Returns the attempt number from which this node continues counting when it takes over an entry.
    ///
    /// The result is a multiple of `takeoverStep` above `attempt`. Like ballot numbers in Paxos, the multiples are
    /// divided among the members, here in takeover order with the log's writer last. Two nodes that take over at the
    /// same time therefore never use the same attempt number.
    mutating func takeoverBase(of log: ReplicaID, after attempt: UInt32) -> UInt32 {
        let members = UInt32(view.roster.count + (view.roster.contains(view.me) ? 0 : 1))
        if ranks[log] == nil {
            let (weight, writer) = (weights(for: log), view.writer(of: log))
            func precedence(_ node: ReplicaID) -> (UInt64, ReplicaID) { (node == writer ? 0 : weight(node), node) }
            ranks[log] = UInt32(view.roster.count { precedence($0) > precedence(view.me) })
        }
        let taken = attempt / Self.takeoverStep
        let step = taken + 1 + (ranks[log, default: 0] + members - taken % members) % members
        return min(step, .max / Self.takeoverStep - 1) * Self.takeoverStep
    }

    /// Returns the coordinator of one entry. Among the present nodes that have delivered it, the one with the latest
    /// takeover keeps it. If there is none, the coordinator of the entry's log is responsible.
    mutating func coordinator(of key: EntryKey) -> ReplicaID? {
        var best: (takeovers: UInt32, isWriter: Int, node: ReplicaID)?
        func consider(_ node: ReplicaID, _ attempt: UInt32?) {
            guard let attempt, attempt > 0, view.present.contains(node) else { return }
            let candidate = (attempt / Self.takeoverStep, node == view.writer(of: key.log) ? 1 : 0, node)
            if let best, candidate < best { return }
            best = candidate
        }
        for (writer, progress) in written[key.log] ?? [:] { consider(writer, progress.attempt(of: key.sequence)) }
        consider(view.me, mine[key.log]?.attempt(of: key.sequence))
        return best?.node ?? coordinator(ofLog: key.log)
    }

    // MARK: - Progress

    /// Records in this node's progress that it has made this delivery attempt for an entry.
    mutating func note(_ key: EntryKey, _ attempt: UInt32) {
        adopt(key.log)
        let start = passedStart(of: key)
        mine[key.log, default: Settled()].tried(key.sequence, attempt: attempt, from: start)
        dirty.insert(key.log)
    }

    /// Merges the other nodes' progress in a log into this node's record if they are further ahead. Their attempt
    /// numbers are not copied, so this node does not claim their unsettled entries.
    mutating func adopt(_ log: ReplicaID) {
        guard let theirs = others[log], theirs.through > (mine[log]?.through ?? 0) else { return }
        mine[log, default: Settled()].merge(theirs.untried)
    }

    /// Reads the progress written by other nodes, or by this node before a restart.
    mutating func read(_ records: [ReplicaID: Settled], of log: ReplicaID, into effects: inout [Effect]) {
        var records = records
        var isNews = false
        if let own = records.removeValue(forKey: view.me) {
            isNews = mine[log] == nil
            mine[log, default: Settled()].merge(own)
        }
        if records != written[log, default: [:]] {
            isNews = true
            written[log] = records
            let joined = records.values.reduce(into: Settled()) { $0.merge($1) }
            others[log] = joined
            if mine[log]?.prune(joined) == true || isObsolete(log) { dirty.insert(log) }
        }
        if isNews { reconsider(log, into: &effects) }
    }

    /// Re-evaluates a log after the progress or the cluster has changed. Drops the items that are now settled or
    /// coordinated elsewhere, and requests a scan for entries that this node has become responsible for.
    mutating func reconsider(_ log: ReplicaID, into effects: inout [Effect]) {
        let freshBefore = freshCount
        for key in items.keys.filter({ $0.log == log }).sorted() where isSettled(key) || coordinator(of: key) != view.me
        {
            revoke(key, into: &effects)
            remove(key)
        }
        // Remove dropped entries from the queue. If one were found again and kept its old position, it could be
        // delivered before an earlier entry of its log, which would then wrongly count as settled.
        if freshCount < freshBefore { fresh = fresh.filter { items[$0] != nil } }
        // An item in a gap must not settle an earlier entry that another node has handed out since.
        let hasGap = mine[log].map { $0.next(from: first(of: log)) <= $0.through } ?? false
        if let theirs = others[log], paged[log] > 0 || hasGap, coordinator(ofLog: log) == view.me {
            mine[log, default: Settled()].merge(theirs.untried)
        }
        var lowest: UInt64?
        for entry in (mine[log]?.open ?? []) + (others[log]?.open ?? []) {
            let key = EntryKey(log: log, sequence: entry.sequence)
            guard entry.sequence < lowest ?? .max, items[key] == nil, !isSettled(key), coordinator(of: key) == view.me
            else { continue }
            lowest = entry.sequence
        }
        if coordinator(ofLog: log) != view.me {
            coordinated.remove(log)
        } else if coordinated.insert(log).inserted {
            lowest = min(lowest ?? .max, joined(log).next(from: first(of: log)))
        }
        if let lowest { effects.append(.look(EntryKey(log: log, sequence: lowest))) }
    }

    /// Clears the buffer of undelivered entries, so that the next scan refills it in log order.
    ///
    /// This is needed when earlier entries may have joined the group. Progress is a high-water mark, so delivering a
    /// buffered entry first would mark those earlier entries as settled.
    mutating func startOver() {
        for (key, item) in items where !item.wasTried { remove(key) }
        fresh = ChunkedQueue()
        coordinated.removeAll()
    }

    /// The progress to write, sorted by log. Nil means that the log's record can be removed.
    mutating func takeProgress() -> [(log: ReplicaID, progress: Settled?)] {
        isUrgent = false
        let logs = dirty.sorted()
        dirty.removeAll()
        return logs.map { log in
            if isObsolete(log) { mine[log] = nil }
            return (log, mine[log])
        }
    }

    /// Whether this node's progress record for a log is redundant: it coordinates none of the entries, and another
    /// node's record includes its own. Of two equal records, the one of the log's writer is kept, or else the one with
    /// the higher node id. Without that rule, both nodes could remove theirs at the same time.
    private mutating func isObsolete(_ log: ReplicaID) -> Bool {
        guard view.writer(of: log) != view.me, coordinator(ofLog: log) != view.me, let own = mine[log]?.untried,
            mine[log]?.open.contains(where: { $0.attempt > 0 }) == false
        else { return false }
        return written[log, default: [:]].contains { node, record in
            var (theirs, mine) = (record.untried, own)
            return !theirs.merge(own) && (node == view.writer(of: log) || node > view.me || mine.merge(theirs))
        }
    }
}
