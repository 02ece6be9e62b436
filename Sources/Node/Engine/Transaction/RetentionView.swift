import CRDT
import Gossip
import JSON

/// The retention rules, and control over the events in memory (`History`).
package struct RetentionView: ~Copyable, EngineView {
    let scope: Transaction.Scope

    package var rules: RetentionRules { _read { yield engine.retained.rules } }

    /// The policy to enforce for each rule. In a mode that forbids deleting, they have no limits.
    package var enforcedPolicies: [RetentionPolicy] { engine.retained.enforcedRules(engine.kernel).all.map(\.policy) }

    package func policy(_ kind: EventKind, _ address: RawSpan) -> RetentionPolicy {
        engine.retained.rules.all[engine.retained.rules.index(kind, address)].policy
    }

    /// Calls `body` with the kind and address of an event in memory, without parsing it. Nil for any other entry.
    @inline(__always) package func withAddress<Result>(at position: Int, _ body: (EventKind, RawSpan) -> Result)
        -> Result?
    {
        engine.kernel.withAddress(at: position, body)
    }

    /// The result of `compute` for the kind and address of an event in memory, cached by address. Nil for any other entry.
    /// It is not generic, because it runs for every evicted event and generic code is slow across modules.
    package func classify(_ position: Int, _ cache: inout AddressCache<Int>, _ compute: (EventKind, RawSpan) -> Int)
        -> Int?
    {
        engine.kernel.withAddress(at: position) { kind, address in cache.value(kind, address) { compute(kind, address) }
        }
    }

    /// The positions of the events in memory that match a pattern. Scans all events.
    package func positions(matching pattern: TopicPattern) -> [Int] {
        engine.retained.positions(matching: pattern, engine.kernel)
    }

    /// Whether only nodes publish on a topic, which is canonical text.
    package func isReserved(_ topic: RawSpan) -> Bool { engine.kernel.declarations.isReserved(topic) }

    /// Whether a caller's backlog may refuse the publishers of a filter's events. Only a publisher's may.
    package func mayRefuse(_ filter: Filter, for caller: Caller) -> Bool {
        engine.kernel.mayPublish(all: filter, caller)
    }

    /// Entries before this position are in the archive; nil for a node without one.
    package var archivedThrough: Int? { engine.history.archive?.storedThrough }

    /// The current size limits of the log and the archive, in bytes. A full disk lowers them.
    package var logLimit: Int { logs.retention.bytes }
    package var archiveLimit: Int { engine.kernel.archiveLimit }

    /// The number of events that are in memory although the log has evicted them.
    package var keptCount: Int { logs.keptCount }

    /// The positions of the block that the log must evict now; nil if there is none.
    package var evictableBlock: Range<Int>? { engine.evictableBlock }

    /// Evicts `evictableBlock`, except the events at these ascending positions. They stay readable until `release`.
    package mutating func evictBlock(keeping positions: [Int]) {
        engine.retained.evictBlock(keeping: positions, &engine.blobs, &engine.kernel)
    }

    /// Drops kept events from memory.
    package mutating func release(_ positions: [Int]) {
        engine.retained.release(positions, &engine.blobs, &engine.kernel)
    }

    /// Deletes events at this node. Their ids stay known, so that a retry is still a duplicate.
    package mutating func delete(_ positions: [Int]) {
        engine.retained.delete(positions, freesIDs: false, &engine.blobs, &engine.kernel)
    }

    /// Deletes events at every node, and the `dropped` ones among them also in the archives. It does nothing in a mode that
    /// forbids writes.
    package mutating func recordDeletion(of positions: [Int], dropped: Set<Int>) {
        let held = positions.sorted().filter { engine.kernel.holds($0) }
        record(held.map { (engine.kernel.entryName(at: $0), dropped.contains($0)) }, freesIDs: false)
    }

    /// Like `recordDeletion`, for events in memory or in the archives. With `freesIDs`, they can be imported again at once.
    package mutating func deleteEverywhere(_ events: [EntryName], freesIDs: Bool = false) {
        record(events.map { ($0, true) }, freesIDs: freesIDs)
    }

    private func record(_ events: [(name: EntryName, isDropped: Bool)], freesIDs: Bool) {
        guard engine.kernel.allows(.write) else { return }
        for body in RetainedEvents.deletionRecords(of: events, freesIDs: freesIDs) {
            engine.append(.deletion, body, &reaction)
        }
    }

    /// Sets the backlogs for which new events are refused.
    package mutating func refuse(_ backlogs: [FullBacklog]) { engine.retained.refuse(backlogs) }

    /// Sets the usage of each rule.
    package mutating func report(_ usage: [RuleUsage]) { engine.retained.report(usage) }

    /// Whether this node has an archive, or a member of the roster may have one.
    package var hasArchives: Bool {
        engine.history.archive != nil || engine.kernel.cluster.roster.members.contains(where: \.isDurable)
    }

    /// Whether `search` may find an event from a hybrid time on that is not in memory.
    package func mayFind(from time: UInt64) -> Bool { engine.history.mayFindArchived(from: time, engine.kernel) }

    /// Starts a search for background work, without checking any grant. It reads this node's archive, or else those of its
    /// peers. The result is an `Occurrence.archiveSearched` with the returned ticket. Read the memory after it has arrived,
    /// or an event that is archived meanwhile would be in neither.
    package mutating func search(_ query: ArchiveQuery) -> Int {
        engine.history.startSearch(query, engine.retained, &engine.kernel, &reaction)
    }

    // MARK: - Backlogs in the archive

    /// Sets or removes a queue group's hold.
    package mutating func setHold(_ hold: BacklogHold?, of group: String) { engine.retained.setHold(hold, of: group) }

    /// Names the logs in which a queue group may have unfinished events that this node has not pinned. None of them expires.
    package mutating func setPagedLogs(_ logs: Set<ReplicaID>, of group: String) {
        engine.retained.setPagedLogs(logs, of: group)
    }

    /// The entries that a queue group's hold protects as spilled; nil if it has no hold.
    package func spilled(inHoldOf group: String) -> VersionVector? { engine.retained.holds[group]?.spilled }

    /// Declares that the holds of all queue groups are set. Until then, the archive applies no policy.
    package mutating func confirmHolds() { engine.retained.confirmHolds() }

    /// The size of the events that each queue group holds in this node's archive, by rule. It lags by about a second.
    package var heldBytes: [String: [Int: Int]] { engine.history.archive?.contents?.heldBytes ?? [:] }

    /// The most bytes that `heldBytes` may lack, because the archive has not examined them yet.
    package var untalliedBytes: Int {
        engine.history.archive?.contents?.untalliedBytes ?? engine.kernel.settings.archiveBytes
    }

    /// Whether this node has all of these entries, in its log or in its archive.
    package func hasAll(_ entries: EntrySet) -> Bool {
        engine.history.unreadableEntries(among: entries, engine.kernel).isEmpty
    }

    /// Starts reading a page with the oldest of these entries. The result is an `Occurrence.backlogRead`.
    package func readBacklog(_ entries: EntrySet, for reader: BacklogReader) {
        engine.history.readBacklog(entries, for: reader, engine.retained, &engine.kernel, &reaction)
    }

    /// A page with the oldest kept events among these entries. It covers them, and the `abandoned` entries between them.
    package func keptPage(_ entries: EntrySet, abandoning abandoned: EntrySet, _ filter: Filter) -> BacklogPage {
        engine.history.keptPage(entries, abandoning: abandoned, filter, engine.kernel)
    }

    /// Brings a peer's page up to date with this node's events in memory, purges and erasures.
    package func complete(_ page: inout BacklogPage, _ filter: Filter) {
        engine.history.complete(page: &page, filter, engine.retained, engine.kernel)
    }

    /// Starts checking which events the archive holds. The result is an `Occurrence.archiveConfirmed`. Call it only if the node has an
    /// archive.
    package func confirmArchived(_ entries: EntrySet) {
        engine.history.submit(.confirm(entries), for: .confirm, engine.retained, &engine.kernel, &reaction)
    }

    /// A copy of an event in memory.
    package func copy(at position: Int) -> ArchivedEvent? { ArchivedEvent(at: position, in: engine.kernel) }

    // MARK: - Reporting

    /// Counts a refusal, and returns its error.
    package func refusal(_ message: String) -> NodeError {
        engine.retained.countRefusal()
        return NodeError(.backlogFull, message)
    }

    /// Announces that pending events of a consumer were dropped. `kind` is `group`, `mailbox` or `execution`.
    package mutating func announceDrop(of count: Int, kind: String, name: Name) throws(NodeError) {
        try engine.publish(
            topic: SystemTopic.cluster, "events.dropped", source: engine.kernel.settings.name,
            data: (["kind": .string(kind), "name": .name(name), "count": .number(count)] as JSONValue).encoded(),
            &reaction)
        engine.kernel.counters.pendingDropped += count
    }
}

extension RetentionView {
    /// Refuses a use of a topic or a pattern that could never get a stored event from a client.
    package func checkIsStored(_ pattern: AddressPattern, for use: String) throws(NodeError) {
        guard rules.isLive(all: pattern) else { return }
        throw .live(
            String(decoding: pattern.text, as: UTF8.self), so: use,
            advice: "use a topic without a live retention policy")
    }
}
