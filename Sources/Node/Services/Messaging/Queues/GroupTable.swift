import Access
import CRDT
import Engine
import Events
import Gossip
import JSON
import ServiceKit

/// The groups that this node has loaded, with their pending events.
package struct GroupTable: ~Copyable, Sendable {
    /// The groups that an event belongs to, whether or not they have finished it.
    package func groups(of event: EventView, _ json: RawSpan, at position: Int, _ tx: borrowing Transaction) -> [String]
    {
        var names: [String] = []
        _ = index.match(event, json, into: &names)
        let (key, timeMs) = (tx.events.entryKey(at: position), tx.events.stamp(at: position).milliseconds)
        return names.filter { groups[$0]?.includes(key, timeMs: timeMs) == true }
    }

    /// The groups by name. All keys satisfy `GroupName.isValid`.
    var groups: [String: QueueGroup] = [:]

    /// Finds the groups whose filters match an event.
    var index = FilterIndex<String>()

    static let spilledPrefix = "s/"

    static func document(_ name: String) -> String { DocumentKind.group.name(Name(name)) }

    package func exists(_ name: String) -> Bool { groups[name] != nil }

    func group(_ name: String) throws(NodeError) -> QueueGroup {
        guard GroupName.isValid(name), let group = groups[name] else { throw Self.unknown(name) }
        return group
    }

    /// Throws unless the caller may settle the group's events or delete the group. Both take events away from
    /// consumers, so they need the same grants as joining.
    func checkMayChange(_ name: String, _ tx: borrowing Transaction) throws(NodeError) {
        try tx.check(.write, .group, Name(name))
        if let group = groups[name] { try tx.events.checkMayRead(all: group.filter) }
    }

    static func unknown(_ name: String) -> NodeError {
        .notFound(
            "no queue group \(name.prefix(128)) is known at this node; a group is created by its first subscriber")
    }

    /// Whether the filter of some group can match events at this address.
    package func mayAwait(_ kind: EventKind, _ address: RawSpan) -> Bool {
        groups.values.contains { $0.filter.kind == kind && $0.filter.address?.matches(address) != false }
    }

    /// Whether a group has yet to finish an event that belongs to it.
    package func awaits(_ position: Int, in name: String, _ tx: borrowing Transaction) -> Bool {
        let key = tx.events.entryKey(at: position)
        return groups[name]?.awaits(key, timeMs: tx.events.stamp(at: position).milliseconds) == true
            && tx.events.index.isCanonicalOrStandIn(position)
            && !Receipts.isExpired(key.log, key.sequence, tx)
    }

    /// The filter of a group whose backlog may hold up publishers; nil for a group that drops.
    package func blockingFilter(of name: String) -> Filter? {
        groups[name]?.options.whenFull == .refuse ? groups[name]?.filter : nil
    }

    /// The name of the first group on bus events whose pattern satisfies a condition.
    package func firstGroup(where isWanted: (AddressPattern) -> Bool) -> String? {
        groups.filter { $0.value.filter.kind == .bus && isWanted($0.value.filter.address ?? .everything) }.keys.min()
    }

    /// The owner to whom a group's backlog is charged.
    package func owner(of name: String) -> Owner { groups[name]?.owner ?? .operator }

    /// Whether a group's events may be kept in the archive alone. A group that drops could fill the disk.
    package func maySpill(_ name: String) -> Bool { groups[name]?.options.whenFull == .refuse }

    package func isSpilled(_ position: Int, in name: String, _ tx: borrowing Transaction) -> Bool {
        let key = tx.events.entryKey(at: position)
        return key.sequence <= groups[name]?.decider.spilled[key.log] ?? 0
    }

    /// Whether this node needs an event in memory, because it is being delivered.
    package func isDelivering(_ position: Int, in name: String, _ tx: borrowing Transaction) -> Bool {
        let key = tx.events.entryKey(at: position)
        return groups[name]?.decider.items[key].map { $0.wasTried && $0.position != nil } == true
            || groups[name]?.consumers.deliveries[key] != nil
    }

    static func removingMarks(of log: ReplicaID, in name: String, _ tx: borrowing Transaction) -> [DocumentMap
        .Change]
    {
        tx.documents.fields(of: document(name), prefix: "\(spilledPrefix)\(log)/").prefix(NodeFields.maximumRemoved).map
        {
            .unset(field: $0.name)
        }
    }

    /// Removes the marks of the logs whose spilled entries are finished. Call it after writing the progress.
    func removeFinishedMarks(_ name: String, _ tx: inout Transaction) {
        guard let decider = groups[name]?.decider else { return }
        for log in decider.spilled.entries.map(\.replica)
        where !decider.dirty.contains(log) && decider.hasSettledSpilled(of: log) {
            _ = try? tx.put(Self.document(name), Self.removingMarks(of: log, in: name, tx))
        }
    }

    /// Tells the archive which events a group still needs.
    func renewHold(of name: String, _ tx: inout Transaction) {
        guard let group = groups[name],
            maySpill(name) && tx.retention.archivedThrough != nil || !group.decider.spilled.entries.isEmpty
        else { return tx.retention.setHold(nil, of: name) }
        var settled = EntrySet()
        for log in Set(
            tx.events.nonEmptyLogs + (group.decider.spilled.entries + group.unchecked.entries).map(\.replica))
        {
            let (progress, first) = (group.decider.joined(log), group.decider.first(of: log))
            if progress.through > 0 { settled.insert(log, 1...progress.through) }
            for range in progress.unreached.dropLast() { settled.remove(log, range) }
            for entry in progress.open { settled.remove(log, entry.sequence...entry.sequence) }
            if first > 1 { settled.insert(log, 1...first - 1) }
        }
        tx.retention.setHold(
            BacklogHold(
                group.filter, settled: settled, spilled: group.decider.spilled, whenFull: group.options.whenFull),
            of: name)
    }

    /// Computes which of a group's entries are read in pages. Returns whether there are more than before.
    ///
    /// With `hasUncheckedEntries`, all entries that have left the log become unchecked, provided that some archive could have them.
    mutating func updatePaged(_ name: String, hasUncheckedEntries: Bool, _ tx: borrowing Transaction) -> Bool {
        guard let spilled = groups[name]?.decider.spilled, var unchecked = groups[name]?.unchecked else { return false }
        let hasArchive = tx.retention.archivedThrough != nil
        if hasUncheckedEntries, hasArchive || !spilled.entries.isEmpty || !tx.cluster.durablePeers.isEmpty {
            for last in tx.events.lastDropped { unchecked.advance(last.log, to: last.sequence) }
            for (last, stampMs) in tx.events.lastOfFreedLogs
            where groups[name]?.includes(EntryKey(last), timeMs: stampMs) == true {
                unchecked.advance(last.log, to: last.sequence)
            }
        }
        // A node without an archive releases no pending event, so it lacks spilled ones only if it has never had them.
        var paged = hasArchive ? spilled : VersionVector()
        for last in spilled.entries + unchecked.entries where tx.events.firstHeldSequence(of: last.replica) == nil {
            // An expired log has no receipts, and none of its events is delivered.
            if Receipts.isExpired(last.replica, last.sequence, tx) { unchecked.remove(last.replica) }
            if spilled[last.replica] > 0 { paged.advance(last.replica, to: spilled[last.replica]) }
        }
        paged.merge(unchecked)
        let isMore = groups[name]?.decider.paged.covers(paged) == false
        groups[name]?.unchecked = unchecked
        groups[name]?.decider.paged = paged
        return isMore
    }

    /// The event to send ahead of an assignment; nil if the consumer's node is expected to have it.
    func eventToSend(_ key: EntryKey, of name: String, _ tx: borrowing Transaction) -> ArchivedEvent? {
        guard let item = groups[name]?.decider.items[key] else { return nil }
        guard let position = item.position else { return item.paged?.event }
        guard tx.events.holds(position), item.isSentAlong || isSpilled(position, in: name, tx) else { return nil }
        return tx.retention.copy(at: position)
    }

    /// The entries of those ids that only the archive knows. It throws to wait for the disk, so call it before any write.
    func archivedKeys(of ids: [UUID], in name: String, _ tx: borrowing Transaction) throws(NodeError) -> [UUID:
        EntryKey]
    {
        guard groups[name]?.decider.paged.entries.isEmpty == false else { return [:] }
        let rest = Set(ids.filter { groups[name]?.consumers.key(of: $0) == nil && tx.events.uses(of: $0).isEmpty })
        guard !rest.isEmpty else { return [:] }
        let found = try tx.archived(ArchiveQuery(.ids(rest), before: nil, most: 2 * rest.count)).events.filter {
            event in
            let json = event.json
            return groups[name]?.filter.matches(event.view, json.span.bytes) == true
        }
        return Dictionary(grouping: found, by: \.view.id).compactMapValues { events in
            Set(events.map(\.key)).count == 1 ? events.last.map { EntryKey($0.name) } : nil
        }
    }

    func confirmSubscription(_ session: SessionID, _ name: String, _ tx: inout Transaction) {
        guard let whenFull = groups[name]?.options.whenFull else { return }
        tx.clients.send("subscribed", to: session, ref: tx.call.ref) { out in
            out.append(member: "group", canonical: JSONText.canonical(name))
            out.append(member: "when_full", canonical: Array(whenFull.rawValue.utf8))
        }
    }

    /// The entry that an id names in a group. Nil if several of the group's topics may use the id: only the consumer's
    /// node can then tell which event is meant.
    func entry(withID id: UUID, in name: String, _ tx: borrowing Transaction) -> EntryKey? {
        var uses = tx.events.uses(of: id)
        if uses.count > 1, let filter = groups[name]?.filter {
            uses.removeAll { position in
                tx.events.read(at: position, for: .node) { json in EventView(json).map { filter.matches($0, json) } }
                    == false
            }
        }
        return uses.count == 1 ? tx.events.entryKey(at: uses[0]) : nil
    }

    mutating func readDelays(of name: String, _ tx: borrowing Transaction) {
        for field in tx.documents.fields(of: Self.document(name), prefix: RetryDelays.prefix) {
            let ageMs = tx.nowMs - min(field.wallMs, tx.nowMs)
            try? groups[name]?.decider.retryDelays.merge(field.value.span.bytes, ageMs: ageMs, now: tx.now)
        }
        groups[name]?.decider.pruneDelays(now: tx.now)
    }

    /// The changes that replace the records of delays with one that includes them, or remove them once all delays are over.
    mutating func takeDelays(of name: String, _ tx: borrowing Transaction) -> [DocumentMap.Change] {
        readDelays(of: name, tx)
        let records = NodeFields(in: Self.document(name), prefix: RetryDelays.prefix)
        guard groups[name]?.decider.retryDelays.isEmpty == false else { return records.expiring(allBut: "", tx) }
        guard groups[name]?.decider.retryDelays.isUnwritten == true,
            let record = groups[name]?.decider.retryDelays.takeRecord(now: tx.now)
        else { return [] }
        let own = "\(RetryDelays.prefix)\(tx.cluster.myLog)"
        return [.set(field: own, value: record)] + records.expiring(allBut: own, tx)
    }
}
