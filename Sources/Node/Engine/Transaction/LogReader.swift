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

    /// Lends the JSON of an event. Returns nil if the log has dropped it, or if the reader's grants hide it.
    @discardableResult
    package func read<Result>(at position: Int, for reader: Caller, _ body: (RawSpan) -> Result?) -> Result? {
        engine.readEvent(at: position, for: reader, body)
    }

    package func isReadable(_ position: Int, for reader: Caller) -> Bool { engine.isReadable(position, for: reader) }

    package func mayRead(_ event: EventView, _ json: RawSpan, for reader: Caller) -> Bool {
        engine.mayRead(event, json, for: reader)
    }

    /// Whether a reader may see the event in the `data` of a dead letter.
    package func mayRead(enclosed event: EnclosedEvent, in data: RawSpan, for reader: Caller) -> Bool {
        engine.mayRead(enclosed: event, in: data, for: reader)
    }

    /// Refuses a filter that can match an address that the caller may not read.
    package func checkMayRead(all filter: Filter) throws(NodeError) { try engine.checkMayRead(all: filter) }

    // MARK: - Finding

    /// Finds positions by kind, address, trace and id.
    package var index: EventIndex { _read { yield engine.index } }

    /// The position of the event with an id; nil if it is not remembered.
    package func position(of id: UUID) -> Int? { engine.index.newest(id, log: engine.cluster.log) }

    /// The newest of the candidates that match and that the caller may see. Candidates from the index can fail to match,
    /// because they may only share a hash with the wanted text.
    package func page(
        _ candidates: [Int], before: HybridTimestamp?, most: Int, where matches: (EventView, RawSpan) -> Bool
    ) -> EventPage { engine.page(candidates, before: before, most: most, where: matches) }

    /// Parses the parameter `before`: an event's id, a stamp, or a time.
    package func stamp(before text: String?) throws(NodeError) -> HybridTimestamp? { try engine.stamp(before: text) }

    /// The other copies of an event, which nodes have accepted under the same id within ten minutes.
    package func copies(of position: Int) -> [Int] { engine.copies(of: position) }

    // MARK: - Entries

    /// The positions that are held.
    package var positions: Range<Int> { engine.cluster.log.start..<engine.cluster.log.end }

    package func holds(_ position: Int) -> Bool { engine.cluster.log.holds(position) }

    package func stamp(at position: Int) -> HybridTimestamp { engine.cluster.log.stamp(at: position) }

    package func name(ofEntryAt position: Int) -> EntryName { engine.name(ofEntryAt: position) }

    package func byteCount(at position: Int) -> Int { Int(engine.cluster.log.record(at: position).length) }

    /// How far this node has read each log.
    package var vector: VersionVector { engine.cluster.log.vector }

    package func hasRead(_ entry: EntryName) -> Bool { engine.cluster.log.hasRead(entry.log, entry.sequence) }

    package func hasRead(_ vector: VersionVector) -> Bool { engine.cluster.log.hasRead(vector) }

    /// The last sequence number of a log that this node has read.
    package func head(of log: ReplicaID) -> UInt64 { engine.cluster.log.head(of: log) }

    /// Whether a log has ended for good.
    package func isRetired(_ log: ReplicaID) -> Bool { engine.cluster.log.isRetired(log) }

    /// Whether a log has ended, and none of its entries is held.
    package func isFreed(_ log: ReplicaID) -> Bool { engine.cluster.log.isFreed(log) }

    package var hasFreedLogs: Bool { engine.cluster.log.hasFreedLogs }

    // MARK: - Signals

    package var signals: SignalMap { _read { yield engine.signals } }
}

/// Accepts events on behalf of the caller, whose grants are checked.
package struct EventWriter: ~Copyable, EngineView {
    let scope: Transaction.Scope

    /// Accepts one SEMP or bus event.
    ///
    /// - Returns: 201 and the event, or 200 and the event as it was first stored if its id is known.
    package mutating func post(_ json: RawSpan) throws(NodeError) -> (status: UInt16, event: [UInt8]) {
        taking(try engine.postEvent(json, &reaction))
    }

    /// The same for an event of any kind, whose draft was read from `json`.
    package mutating func post(
        _ draft: some EventDraft, _ json: RawSpan
    ) throws(NodeError) -> (status: UInt16, event: [UInt8]) { taking(try engine.post(draft, json, &reaction)) }

    private func taking(_ posted: (status: UInt16, body: Range<Int>)) -> (status: UInt16, event: [UInt8]) {
        let event = Array(reaction.bytes[posted.body])
        reaction.bytes.removeLast(event.count)
        return (posted.status, event)
    }

    /// Accepts one SEMP or bus event and responds with it, without copying it.
    package mutating func post(_ json: RawSpan, respondingTo id: RequestID) throws(NodeError) {
        let posted = try engine.postEvent(json, &reaction)
        reaction.reply(id, posted: posted)
    }

    /// Stages a SEMP or bus event within `Transaction.staged`. Returns the status that `post` would, and its id.
    package mutating func stage(_ json: RawSpan) throws(NodeError) -> (status: UInt16, id: UUID?) {
        try engine.stage(event: json, &reaction)
    }

    /// Refuses a topic on which the caller may not publish.
    package func checkMayPublish(on topic: String) throws(NodeError) { try engine.checkMayPublish(on: topic) }

    /// Whether only nodes publish on a topic, given as canonical text.
    package func isReserved(topic: RawSpan) -> Bool { engine.isReserved(topic: topic) }

    /// Strengthens a signal in the node's name, or weakens it if `amount` is negative. `trace` names the cause.
    package mutating func adjustSignal(
        _ pattern: String, in scope: String, by amount: Double, trace: String
    ) throws(NodeError) { try engine.judge(pattern, in: scope, by: amount, trace: trace, &reaction) }
}
