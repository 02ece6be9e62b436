import CRDT
import Gossip
import JSON

/// Appends entries to the log, and looks up entries, events and documents. Some lookups are never inlined, because through
/// `LogReader.engine` the compiler would copy the whole `Cluster` for each call.
extension Kernel {
    /// The fixed cost in work units (`Meter` steps) of writing, applying and sending an entry. Its bytes are charged
    /// separately.
    private static let stepsPerEntry = 16

    /// Appends a local entry whose body is `scratch`, with a stamp that was just issued. Returns its position.
    package mutating func write(_ kind: EntryKind, time: UInt64, _ reaction: inout Reaction) -> Int {
        let body = scratch
        return write(kind, time: time, body: body.span.bytes, by: nil, &reaction)
    }

    /// The entry records `writer`, or else the caller's name.
    @inline(__always) mutating func write(
        _ kind: EntryKind, time: UInt64, body: RawSpan, by writer: String?, _ reaction: inout Reaction
    ) -> Int {
        precondition(dryRun == nil, "a dry run writes nothing")
        meter.charge(steps: Self.stepsPerEntry, bytes: 4 * body.byteCount)
        trafficBytes &+= body.byteCount
        let position = cluster.write(
            kind, time: time, body: body, by: writer ?? currentRequest.caller.rights.account,
            now: reaction.now, into: &clusterEffects, &reaction.bytes)
        // Record the entry before the next write can evict it.
        noteEntries()
        trimIndex()
        forward(&reaction)
        return position
    }

    /// Removes from the event index the entries that retention has evicted from the log. Call it before reading the
    /// index after a write.
    mutating func trimIndex() { index.drop(held: cluster.log.start, remembered: cluster.log.remembered) }

    /// The kind of an entry and the range of its body.
    func head(of position: Int) -> (kind: EntryKind, body: Range<Int>) {
        cluster.log.read(position) { entry in
            guard let header = try? LogEntry(entry) else { return (EntryKind(rawValue: 0), 0..<0) }
            return header.content(in: entry)
        }
    }

    /// Whether a snapshot has already added the entry's effect to the state.
    func isInSnapshot(_ position: Int) -> Bool {
        let record = cluster.log.record(at: position)
        return cluster.log.isHistory(cluster.log.replica(in: Int(record.slot)), record.sequence)
    }

    /// Returns the stamp for this node's next entry.
    mutating func nextStamp(now: Instant) -> HybridTimestamp {
        let end = cluster.log.end
        let stamp = cluster.nextStamp(now: now)
        guard cluster.log.end > end else { return stamp }
        // The cluster layer has appended entries of its own while issuing the timestamp. They contain only log metadata
        // and no events, so the event index skips them.
        for position in end..<cluster.log.end where index.end == position { index.skip() }
        documents.leads = cluster.log.leads
        return stamp
    }

    /// The time that the writer's wall clock showed at a stamp, in milliseconds since the Unix epoch.
    package func wallMs(of stamp: HybridTimestamp) -> UInt64 { cluster.log.leads.wallMs(of: stamp) }

    /// The node that wrote a stamp.
    func writer(of stamp: HybridTimestamp) -> ReplicaID { cluster.log.node(of: stamp.replica) }

    /// Starts an atomic group: every node applies either all entries written until `endRequest`, or none.
    package mutating func beginRequest() { cluster.beginRequest() }

    /// Sends the request's entries to the peers.
    package mutating func endRequest(_ reaction: inout Reaction) {
        cluster.endRequest(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    /// Starts a burst: requests whose entries and confirmation requests are sent to the peers together, at `endBurst`.
    /// No input of a peer may be handled until then.
    package mutating func beginBurst() {
        cluster.beginBurst()
        trimIndex()
    }

    /// Records the entries that were applied since the last call.
    mutating func noteEntries() {
        guard let noted = wal?.noted else { return }
        for position in noted..<max(noted, cluster.log.end) where cluster.log.holds(position) {
            wal?.note(position, of: cluster.log, sealedBy: &recordSeal)
        }
        wal?.noted = cluster.log.end
    }

    /// Whether the version vector shows that this node has applied the writes that a token names. If not, `admit` decides.
    package func hasApplied(_ token: CompactVector) -> Bool { token.isCovered(by: cluster.log.vector) }

    /// The last sequence number of this node's own log.
    package var ownHead: UInt64 { cluster.log.head(of: cluster.log.mine) }

    /// The last entry of this node's current log; nil if it has written none.
    package var lastOwnEntry: EntryName? { ownHead == 0 ? nil : EntryName(log: cluster.log.me, sequence: ownHead) }

    /// Whether the entry at a position is in memory, and not deleted.
    @inline(__always) func holds(_ position: Int) -> Bool { cluster.log.holds(position) && !index.isDeleted(position) }

    /// The logs that have entries, except those that have ended and left the memory.
    var nonEmptyLogs: [ReplicaID] {
        (0..<cluster.log.slotCount).filter { cluster.log.head(of: $0) > 0 }.map { cluster.log.replica(in: $0) }
    }

    /// Calls `body` with the kind and address of a held event, without parsing it. Nil for any other entry.
    @inline(__always) func withAddress<Result>(at position: Int, _ body: (EventKind, RawSpan) -> Result) -> Result? {
        guard holds(position), index.jsonOffset(at: position) != nil else { return nil }
        return readEvent(at: position) { json in
            guard let start = index.addressOffset(at: position) ?? EventView(json)?.address.lowerBound else {
                return nil
            }
            var end = start
            while case let byte = json.unsafeLoad(fromByteOffset: end, as: UInt8.self), byte != UInt8(ascii: "\"") {
                end += byte == UInt8(ascii: "\\") ? 2 : 1
            }
            return body(index.kind(at: position), json.extracting(start..<end))
        }
    }

    /// Whether a new event with the id of the one at a position is its duplicate: while that is held, and for ten minutes in any
    /// case. The index may remember an id for much longer, for example while a member is away.
    func isInWindow(_ position: Int, _ reaction: borrowing Reaction) -> Bool {
        holds(position) || nowMs(reaction) <= cluster.log.stamp(at: position).milliseconds + EventIndex.sameEventMs
    }

    /// Calls `body` with the JSON of an event that is still in the log, without checking any grant. Services use
    /// `LogReader.read`, which checks grants.
    func readEvent<R>(at position: Int, _ body: (RawSpan) -> R) -> R {
        let offset = index.jsonOffset(at: position) ?? 0
        return cluster.log.read(position) { body($0.extracting(offset..<$0.byteCount)) }
    }

    func entryName(at position: Int) -> EntryName {
        let record = cluster.log.record(at: position)
        return EntryName(log: cluster.log.replica(in: Int(record.slot)), sequence: record.sequence)
    }

    /// The other copies of an event, which nodes have accepted under the same id within ten minutes.
    func copies(of position: Int) -> [Int] {
        guard let key = index.key(at: position) else { return [] }
        let copies = index.positions(of: key)
        guard copies.count > 1 else { return [] }
        let time = cluster.log.stamp(at: position).milliseconds
        return copies.filter { copy in
            guard copy != position, copy >= cluster.log.remembered || cluster.log.isKept(copy) else { return false }
            let other = cluster.log.stamp(at: copy).milliseconds
            return max(time, other) - min(time, other) <= EventIndex.sameEventMs
        }
    }

    /// The log and sequence number of an event.
    package func entry(of event: EventKey) -> (log: ReplicaID, sequence: UInt64)? {
        guard let position = index.newest(event, log: cluster.log) else { return nil }
        let record = cluster.log.record(at: position)
        return (cluster.log.replica(in: Int(record.slot)), record.sequence)
    }

    /// Not inlined, like `value(of:in:_:)`, because a caller that reaches the engine by a pointer would copy the map.
    @inline(never) func exists(_ kind: DocumentKind, _ key: Name) -> Bool { documents.exists(kind.name(key)) }

    @inline(never) func value(of field: String, in kind: DocumentKind, _ key: Name) -> [UInt8]? {
        documents.value(of: field, in: kind.name(key))
    }

    /// The keys of all documents of a kind.
    func keys(of kind: DocumentKind) -> [Name] {
        let keys = documents.names(prefix: kind.prefix).map { Name(bytes: $0) }
        meter.charge(steps: documents.count / 8 + 4 * keys.count)
        return keys
    }

    @inline(never) func stamp(at position: Int) -> HybridTimestamp { cluster.log.stamp(at: position) }

    @inline(never) func isImported(_ position: Int) -> Bool { index.isImported(position) }

    @inline(never) func byteCount(at position: Int) -> Int { Int(cluster.log.record(at: position).length) }

    @inline(never) func sender(at position: Int) -> Owner {
        let subject = cluster.log.read(position) { bytes in bytes.extracting((try? LogEntry(bytes))?.by ?? 0..<0).array
        }
        return Owner(subject: String(decoding: subject, as: UTF8.self), isAuthenticated: true)
    }

    @inline(never) func isRetired(_ log: ReplicaID) -> Bool { cluster.log.isRetired(log) }

    @inline(never) func nextStored(from position: Int) -> Int { cluster.log.nextStored(from: position) }

    @inline(never) func heldPosition(of log: ReplicaID, _ sequence: UInt64) -> Int? {
        cluster.log.heldPosition(of: log, sequence)
    }

    mutating func skipMalformedEvent() {
        index.skip()
        counters.malformedEvents += 1
    }

    /// Notifies the services about the document that a put has changed, and returns its kind.
    mutating func note(put: RawSpan) -> DocumentKind? {
        var cursor = ByteCursor(put)
        guard let range = try? cursor.block(put, limit: DocumentMap.maximumNameBytes),
            let (kind, key) = DocumentKind.split(put.extracting(range))
        else { return nil }
        skills.follow(.document(kind, key: key), documents)
        note(.document(kind, key: key))
        return kind
    }

    /// Starts a new log, because a clone of this process may continue the current one.
    mutating func beginLog(_ reaction: inout Reaction) {
        // Mix the clock into the new log's id. A clone of this process has the same random generator state, but is
        // unlikely to have the same clock reading.
        cluster.beginLog(ReplicaID(rng.next() ^ reaction.now.microseconds << 1 | 1))
        notifications.occurrences.append(.membersChanged)
    }
}
