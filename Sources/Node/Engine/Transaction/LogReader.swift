import CRDT
import Gossip
import JSON

/// Reads events and signals. An event's JSON is available only on behalf of a caller, whose grants may hide it.
///
/// A *position* numbers the entries in the order in which this node has read them, and means nothing to other nodes,
/// which know an entry by its `EntryName`. Retention drops the oldest positions, so each read may find nothing.
package struct LogReader: ~Copyable, EngineView {
    let scope: Transaction.Scope

    // MARK: - Events

    /// Calls `body` with the JSON of an event. Returns nil if the log has dropped the event, if the reader's grants
    /// hide it, or if it is an `ImportedEvent`.
    @discardableResult
    package func read<Result>(at position: Int, for reader: Caller, _ body: (RawSpan) -> Result?) -> Result? {
        engine.kernel.isImported(position) ? nil : readHistory(at: position, for: reader, body)
    }

    /// Like `read(at:for:_:)`, for a search result.
    package func read<Result>(_ event: FoundEvent, for reader: Caller, _ body: (RawSpan) -> Result?) -> Result? {
        switch event.source {
        case .memory(let position): read(at: position, for: reader, body)
        case .archive(let archived): archived.view.isImported ? nil : readHistory(event, for: reader, body)
        }
    }

    /// Like `read`, and includes imported events. Use it to show an event, and never to act on one.
    @discardableResult
    package func readHistory<Result>(at position: Int, for reader: Caller, _ body: (RawSpan) -> Result?) -> Result? {
        engine.kernel.readEvent(at: position, for: reader, body)
    }

    package func readHistory<Result>(_ event: FoundEvent, for reader: Caller, _ body: (RawSpan) -> Result?) -> Result? {
        switch event.source {
        case .memory(let position): return readHistory(at: position, for: reader, body)
        case .archive(let archived):
            let json = archived.json
            engine.kernel.meter.charge(steps: 4, bytes: 2 * json.count)
            return mayRead(archived.view, json.span.bytes, for: reader) ? body(json.span.bytes) : nil
        }
    }

    package func isReadable(_ position: Int, for reader: Caller) -> Bool {
        engine.kernel.isReadable(position, for: reader)
    }

    package func isReadable(_ event: FoundEvent, for reader: Caller) -> Bool {
        if case .memory(let position) = event.source { return isReadable(position, for: reader) }
        return readHistory(event, for: reader) { _ in true } ?? false
    }

    package func mayRead(_ event: EventView, _ json: RawSpan, for reader: Caller) -> Bool {
        engine.kernel.mayRead(event, json, for: reader)
    }

    /// Whether a reader may see the event in the `data` of a dead letter.
    package func mayRead(enclosed event: EnclosedEvent, in data: RawSpan, for reader: Caller) -> Bool {
        engine.kernel.mayRead(enclosed: event, in: data, for: reader)
    }

    /// Refuses a filter that can match an address that the caller may not read.
    package func checkMayRead(all filter: Filter) throws(NodeError) { try engine.kernel.checkMayRead(all: filter) }

    /// The grant that a reader lacks for the resource on which a topic reports (`Report`); nil if none is missing.
    package func missingGrant(toRead topic: Name, _ reader: Caller) -> String? {
        engine.kernel.missingGrant(toRead: topic.text, reader)
    }

    // MARK: - Finding

    /// Finds positions by kind, address, trace and id.
    package var index: EventIndex { _read { yield engine.kernel.index } }

    /// The position of an event; nil if its key is unknown. The entry itself may have been dropped.
    package func position(of key: EventKey) -> Int? { engine.kernel.index.newest(key, log: logs) }

    /// Like `position(of:)`, for each address at which an id is used. The oldest event is first.
    package func uses(of id: UUID) -> [Int] {
        let found = engine.kernel.index.uses(of: id, log: logs)
        engine.kernel.meter.charge(steps: 4 * found.count)
        return found
    }

    /// Like `position(of:)`, but nil if a new event with this id would not be a duplicate.
    package func original(of key: EventKey) -> Int? {
        position(of: key).flatMap { engine.kernel.isInWindow($0, reaction) ? $0 : nil }
    }

    /// The local position of the event with this sequence number in a log; nil if this node has not applied it yet, or
    /// retention has dropped it.
    package func eventPosition(log: ReplicaID, sequence: UInt64) -> Int? {
        guard let position = engine.kernel.heldPosition(of: log, sequence), position < engine.kernel.index.end,
            holds(position), engine.kernel.index.jsonOffset(at: position) != nil
        else { return nil }
        return position
    }

    /// The position of an entry of any kind.
    package func entryPosition(log: ReplicaID, sequence: UInt64) -> Int? {
        logs.knownSlot(of: log).flatMap { logs.position(slot: $0, sequence: sequence) }
    }

    /// The other copies of an event, which nodes have accepted under the same id within ten minutes.
    package func copies(of position: Int) -> [Int] { engine.kernel.copies(of: position) }

    // MARK: - Entries

    /// The positions of the log's blocks. Retention may have kept single events at earlier positions.
    package var positions: Range<Int> { logs.start..<logs.end }

    /// The first position from `position` on that may hold an entry.
    package func nextStored(from position: Int) -> Int { engine.kernel.nextStored(from: position) }

    /// Whether `stamp(at:)` and `name(ofEntryAt:)` work for a position. They do for a while after its entry is dropped.
    package func hasStamp(at position: Int) -> Bool {
        position >= logs.remembered || logs.isKept(position)
    }

    /// The number of entries that retention has not dropped.
    package var heldCount: Int { logs.heldEntries + logs.keptCount }

    /// Changes whenever events of a kind may have been dropped or deleted.
    package func removalCount(of kind: EventKind) -> Int { engine.retained.removals[Int(kind.rawValue)] }

    package func holds(_ position: Int) -> Bool { engine.kernel.holds(position) }

    package func stamp(at position: Int) -> HybridTimestamp { engine.kernel.stamp(at: position) }

    package func name(ofEntryAt position: Int) -> EntryName { engine.kernel.entryName(at: position) }

    package func name(of event: FoundEvent) -> EntryName {
        switch event.source {
        case .memory(let position): name(ofEntryAt: position)
        case .archive(let archived): archived.name
        }
    }

    package func byteCount(at position: Int) -> Int { engine.kernel.byteCount(at: position) }

    /// The owner whose request wrote a held entry.
    package func sender(at position: Int) -> Owner { engine.kernel.sender(at: position) }

    /// The encoded size in bytes of the latest document write. Valid only directly after that write.
    package var lastPutBytes: Int { engine.kernel.scratch.count }

    // MARK: - Logs

    /// This node's version vector: the last sequence number that it has applied from each log.
    package var vector: VersionVector { logs.vector }

    /// Like `vector`, but includes the logs that have ended and that this node still tracks.
    package var vectorWithEndedLogs: VersionVector {
        var read = vector
        for entry in logs.everKnown.entries where logs.knownSlot(of: entry.replica) != nil {
            read.advance(entry.replica, to: entry.sequence)
        }
        return read
    }

    package func hasRead(_ entry: EntryName) -> Bool { logs.hasRead(entry.log, entry.sequence) }

    /// Whether an entry after those of a cursor has left the log in memory.
    package func hasEvicted(after covered: VersionVector) -> Bool {
        !engine.kernel.cluster.log.gaps(behind: covered).isEmpty
    }

    /// The last sequence number of a log that this node has applied.
    package func head(of log: ReplicaID) -> UInt64 { logs.head(of: log) }

    /// The lowest sequence number from which all entries of a log are in memory; nil if this node does not track the log.
    package func firstHeldSequence(of log: ReplicaID) -> UInt64? {
        logs.knownSlot(of: log).map { logs.floor(of: $0) }
    }

    /// The sequence number of a log's first entry at or after a hybrid clock value (`HybridTimestamp.time`).
    package func firstSequence(of log: ReplicaID, from time: UInt64) -> UInt64 {
        logs.first(of: log, from: time)
    }

    /// The last dropped entry of each log from which retention has dropped any.
    package var lastDropped: [EntryName] {
        (0..<logs.slotCount).filter { logs.floor(of: $0) > 1 }.map {
            EntryName(log: logs.replica(in: $0), sequence: logs.floor(of: $0) - 1)
        }
    }

    /// The logs from which this node has applied at least one entry.
    package var nonEmptyLogs: [ReplicaID] { engine.kernel.nonEmptyLogs }

    /// Whether a log has ended for good.
    package func isRetired(_ log: ReplicaID) -> Bool { engine.kernel.isRetired(log) }

    /// The last entry of each log that has ended and left the memory, with its stamp in milliseconds.
    package var lastOfFreedLogs: [(name: EntryName, stampMs: UInt64)] {
        logs.freedLogs.map { (EntryName(log: $0.log, sequence: $0.sequence), $0.time >> 16) }
    }

    /// Whether a log has ended, retention has dropped all its entries, and no queue group may still need one of them.
    package func isFreed(_ log: ReplicaID) -> Bool {
        logs.isFreed(log) && engine.retained.hasHolds && !engine.retained.pagedLogs.values.contains { $0.contains(log) }
    }

    package var hasFreedLogs: Bool { logs.hasFreedLogs }

    /// Increases when logs begin or end.
    package var logChangeCount: Int { logs.logChanges }

    // MARK: - Cursors, with which a client resumes at any node

    /// The cursor that resumes after these entries. Pass nil for all entries that this node has applied.
    package func cursor(after entries: VersionVector?) -> String {
        var text: [UInt8] = []
        if let entries {
            CompactVector(entries).encode(into: &text)
        } else {
            text = engine.reading.currentText(&engine.kernel)
        }
        return String(decoding: text, as: UTF8.self)
    }

    /// Decodes a cursor into a version vector, omitting logs that this node does not know.
    package func vector(ofCursor cursor: String) throws(DecodeError) -> VersionVector {
        logs.known(of: try CompactVector(text: Array(cursor.utf8).span.bytes))
    }
}
