import CRDT
import Engine
import Events
import Gossip
import JSON
import ServiceKit

/// Loading and storing groups. Each group is one document with the fields `options`, `since/<log>` for its starting
/// point, `p/<log>/<node>` for each node's progress in each log, `s/<log>/<sequence>` for its spilled entries,
/// `w/<log>` for the delays of nacks, and `d/<node>` for the drops that a node has counted.
extension Queues {
    static let storedOptions = Stored<GroupOptions>(.group, "options", .record)

    /// Reads the groups whose documents have changed.
    mutating func readGroups(_ tx: inout Transaction) {
        var (keys, isEverything) = stale.take()
        if isEverything {
            let prefix = DocumentKind.group.prefix
            let stored = tx.documents.newest(Self.maximumGroups, prefix: prefix).compactMap {
                $0.dropping(prefix: prefix)
            }
            keys = Set((stored + table.groups.keys).map { Name($0) }).sorted()
            (watch.seenMembers, watch.seenLogs) = (-1, -1)
            // The state was replaced, for example by a snapshot. Its events were never offered to the groups, so rescan
            // the log.
            for name in table.groups.keys.sorted() {
                table.groups[name]?.backlog = 0
                touched.insert(name)
            }
        }
        for key in keys {
            readGroup(key.text, mayHaveSkipped: isEverything, &tx)
            findSponsor(of: key.text, &tx)
        }
        tx.retention.confirmHolds()
    }

    /// Pass `mayHaveSkipped` if the log may have skipped entries for a snapshot since the last call.
    mutating func readGroup(_ name: String, mayHaveSkipped: Bool = false, _ tx: inout Transaction) {
        guard GroupName.isValid(name) else { return }
        guard case (var options, let filter)? = Self.options(of: name, tx) else { return drop(name, &tx) }
        let sponsorship = sponsorship(of: name, options, filter, tx)
        if sponsorship == .lapsed { options.whenFull = .drop }
        let (since, progress, spilled) = Self.positions(in: tx.documents.fields(of: GroupTable.document(name)))
        // A group that was deleted and re-created keeps none of its earlier state.
        if let known = table.groups[name]?.since, !known.contains(where: { since[$0.key]?.read == $0.value.read }) {
            drop(name, &tx)
        }
        if table.groups[name] == nil {
            guard table.groups.count < Self.maximumGroups else { return counters.ignored += 1 }
            add(name, options, filter, &tx)
        } else if let old = table.groups[name]?.filter, old != filter {
            table.index.remove(old, name)
            table.index.insert(filter, name)
            followedEvents.insert(EventKinds(filter.kind))
        }
        let hasNewStart = table.groups[name]?.since != since
        let hasNewFilter = table.groups[name]?.filter != filter
        table.groups[name]?.since = since
        table.groups[name]?.decider.spilled = spilled
        let pagesMore = table.updatePaged(name, hasUncheckedEntries: mayHaveSkipped || hasNewStart || hasNewFilter, tx)
        let isNewer =
            hasNewStart || pagesMore || hasNewFilter && table.groups[name]?.decider.paged.entries.isEmpty == false
        if pagesMore { watch.seenLogs = -1 }
        table.groups[name]?.filter = filter
        table.groups[name]?.options = options
        table.groups[name]?.sponsorship = sponsorship
        table.groups[name]?.owner = Self.owner(of: name, tx)
        table.groups[name]?.decider.options = options
        table.readDelays(of: name, tx)
        let logs = Set(progress.keys).union(table.groups[name]?.decider.written.keys.map { $0 } ?? [])
        for log in logs.sorted() { decide(name, .progress(log, progress[log] ?? [:]), &tx) }
        table.renewHold(of: name, &tx)
        tx.retention.setPagedLogs(table.groups[name]?.decider.unfinishedPagedLogs ?? [], of: name)
        guard isNewer else { return }
        // Earlier entries may now belong to the group, or the buffered ones have left the memory. Discard them, and scan the log again.
        table.groups[name]?.decider.startOver()
        decide(name, .clusterChanged(watch.view), &tx)
    }

    /// `progress` is by log and node.
    private typealias Positions = (
        since: [ReplicaID: QueueGroup.Since], progress: [ReplicaID: [ReplicaID: Settled]], spilled: VersionVector
    )

    private static func positions(in fields: [DocumentMap.Field]) -> Positions {
        var since: [ReplicaID: QueueGroup.Since] = [:]
        var progress: [ReplicaID: [ReplicaID: Settled]] = [:]
        var spilled = VersionVector()
        for field in fields {
            let parts = field.name.split(separator: "/")
            if parts.count >= 2, parts[0] == "since", let maker = ReplicaID(text: parts[1]) {
                var cursor = ByteCursor(field.value.span.bytes)
                guard let read = try? VersionVector(&cursor, field.value.span.bytes) else { continue }
                // An import by release 0.3.0 may have added the original stamp to the name.
                let original = parts.count > 2 ? HybridTimestamp(text: String(parts[2])) : nil
                since[maker] = QueueGroup.Since(read: read, stamp: original ?? field.stamp)
            } else if parts.count >= 3, parts[0] == "p", let log = ReplicaID(text: parts[1]),
                let writer = ReplicaID(text: parts[2]), let settled = try? Settled(field.value.span.bytes)
            {
                progress[log, default: [:]][writer, default: Settled()].merge(settled)
            } else if let last = Self.spilledEntry(parts) {
                spilled.advance(last.log, to: last.sequence)
            }
        }
        return (since, progress, spilled)
    }

    /// Nil if there is no such group, or its options are unreadable.
    private static func options(of name: String, _ tx: borrowing Transaction) -> (GroupOptions, Filter)? {
        do throws(NodeError) {
            guard let options = try storedOptions.value(of: Name(name), tx) else { return nil }
            guard let filter = try? Filter(JSONValue(options.filter)), !filter.kind.isPrivate else {
                throw .unreadable("options of a group", "no group can have this filter")
            }
            return (options, filter)
        } catch {
            tx.report(error, while: "group \(name)")
            return nil
        }
    }

    private mutating func add(
        _ name: String, _ options: GroupOptions, _ filter: Filter, _ tx: inout Transaction
    ) {
        // The cluster view is not maintained while there are no groups, so force an update.
        if table.groups.isEmpty { watch.seenLogs = -1 }
        table.groups[name] = QueueGroup(name: name, options: options, filter: filter, view: watch.view)
        table.index.insert(filter, name)
        followedEvents.insert(EventKinds(filter.kind))
        if isTemporary(name), idleDue == nil {
            idleDue = tx.now.advanced(milliseconds: Self.idleCheckMs)
        }
        for (node, peer) in tx.clients.presence.peers.sorted(by: { $0.key < $1.key }) where !peer.isLinked {
            decide(name, .linked(node, false), &tx)
        }
        for (consumer, limit) in tx.clients.presence.consumers(of: name) {
            decide(name, .joined(consumer, limit: limit), &tx)
        }
    }

    private mutating func drop(_ name: String, _ tx: inout Transaction) {
        guard let group = table.groups.removeValue(forKey: name) else { return }
        table.index.remove(group.filter, name)
        followedEvents = table.groups.values.reduce(into: []) { $0.insert(EventKinds($1.filter.kind)) }
        counters.past.add(group.decider.counters)
        touched.remove(name)
        dropCount += 1
        received[name] = nil
        tx.retention.setHold(nil, of: name)
        tx.retention.setPagedLogs([], of: name)
        for (session, consumer) in group.consumers.consumers.sorted(by: { $0.key < $1.key }) {
            tx.clients.presence.leave(session, name)
            // Tell the client that the group was deleted, unless it consumes through a protocol adapter, which rejoins
            // the group by itself.
            guard consumer.acks != .byAdapter else { continue }
            tx.clients.send("left", to: session) { out in
                out.append(member: "group", canonical: JSONText.canonical(name))
                out.append(constant: ",\"message\":\"the group was deleted\"")
            }
        }
    }

    // MARK: - Temporary groups

    /// The interval between checks of temporary groups, and the idle time after which they are deleted.
    private static let idleCheckMs: UInt64 = 60_000
    private static let longestIdleMs: UInt64 = 3_600_000

    /// Deletes temporary groups that had no consumer for an hour.
    mutating func deleteIdleGroups(_ tx: inout Transaction) {
        let idle = idleGroups(tx)
        let areThereMore = table.groups.keys.contains { isTemporary($0) }
        idleDue = areThereMore ? tx.now.advanced(milliseconds: Self.idleCheckMs) : nil
        for (since, name) in idle where since.advanced(milliseconds: Self.longestIdleMs) <= tx.now {
            guard tx.cluster.coordinator(of: GroupTable.document(name), preferred: nil) == tx.cluster.me else {
                continue
            }
            delete(name, &tx)
        }
    }

    /// Deletes the temporary group that has been idle the longest.
    mutating func deleteIdlestGroup(_ tx: inout Transaction) {
        // The backlog of another owner's group is not the caller's to delete.
        let owner = tx.caller.owner
        let idlest = idleGroups(tx).first { Owner(tx.documents.owner(of: GroupTable.document($0.name))) == owner }
        if let idlest { delete(idlest.name, &tx) }
    }

    /// The temporary groups without a consumer, longest idle first. A newly created group comes last, because its
    /// consumer is about to join. No group is idle while a member is unreachable, because it may have consumers there.
    private mutating func idleGroups(_ tx: borrowing Transaction) -> [(since: Instant, name: String)] {
        var idle: [(since: Instant, created: HybridTimestamp, name: String)] = []
        let (now, isMemberMissing) = (tx.now, tx.cluster.isMemberMissing)
        for name in table.groups.keys.sorted() where isTemporary(name) {
            let isIdle = !isMemberMissing && table.groups[name]?.decider.consumers.isEmpty == true
            let since = isIdle ? table.groups[name]?.idleSince ?? now : nil
            table.groups[name]?.idleSince = since
            if let since, let created = table.groups[name]?.created { idle.append((since, created, name)) }
        }
        return idle.sorted { ($0.since, $0.created) < ($1.since, $1.created) }.map { ($0.since, $0.name) }
    }

    private mutating func delete(_ name: String, _ tx: inout Transaction) {
        guard (try? tx.put(GroupTable.document(name), [.remove])) != nil else { return }
        expiredCount += 1
        drop(name, &tx)
    }

    // MARK: - Progress

    /// Writes this node's progress in a group, if a write is due.
    mutating func writeProgress(_ name: String, _ tx: inout Transaction) {
        guard let due = table.groups[name]?.writeDue, due <= tx.now else { return }
        table.groups[name]?.mayWrite = tx.now.advanced(milliseconds: QueueGroup.writeMs)
        let (document, receipts) = (GroupTable.document(name), Receipts(in: GroupTable.document(name), prefix: "p/"))
        let expired = receipts.expire(&tx)
        for log in expired.logs { table.groups[name]?.decider.mine[log] = nil }
        guard let progress = table.groups[name]?.decider.takeProgress() else { return }
        let most = (DocumentMap.maximumChanges - NodeFields.maximumRemoved) / (1 + NodeFields.maximumReplaced) - 1
        for (log, _) in progress.dropFirst(most) { table.groups[name]?.decider.dirty.insert(log) }
        let changes = progress.prefix(most).flatMap { receipts.changes(storing: $1, for: $0, tx) } + expired.changes
        let delays = table.takeDelays(of: name, tx)
        guard (try? tx.put(document, changes + delays)) != nil else { return }
        let bytes = tx.events.lastPutBytes
        counters.progressWrites += 1
        counters.progressBytes += bytes
        let pauseMs = max(QueueGroup.writeMs, UInt64(bytes / QueueGroup.writeBytesPerMs))
        table.groups[name]?.mayWrite = tx.now.advanced(milliseconds: pauseMs)
        table.removeFinishedMarks(name, &tx)
    }
}
