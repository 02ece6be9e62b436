import CRDT
import Gossip
import JSON

/// A part of a snapshot. Parts come in the order of their kinds. The snapshot's causal context (`Heads`) follows them.
///
/// | part | bytes after its number |
/// |---|---|
/// | 0 begin | nothing |
/// | 1 documents | a chunk of `DocumentMap.encodeChunk` |
/// | 2 signals | a chunk of `SignalMap.encodeChunk` |
/// | 3 ids | per event whose entry is not sent: `EventKey` (24), log (8), sequence number (varint), hybrid timestamp (8) |
/// | 4 unserved | held events below their log's floor, such as pinned ones, in the format of `entries` |
/// | 5 entries | the stored entries that the receiver lacks, as `EntryWriter` writes them |
/// | 6 signal growth | per `SignalGrowth.Row`: window (varint), owner (varint length and UTF-8), bytes (varint) |
/// | 7 rankings | a chunk of `RankingTable.encodeChunk` |
struct SnapshotPart: Sendable {
    enum Kind: UInt8, Sendable { case begin, documents, signals, ids, unserved, entries, signalGrowth, rankings }

    /// The target size of a part, in bytes.
    static let byteCount = 64 << 10

    let kind: Kind
    let bytes: [UInt8]
}

extension SnapshotPart {
    init(_ encoded: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(encoded)
        guard let kind = Kind(rawValue: try cursor.u8(encoded)) else { throw .badValue(field: "part of a snapshot") }
        self.init(kind: kind, bytes: encoded.extracting(1..<encoded.byteCount).array)
    }

    func encode(into out: inout [UInt8]) {
        out.append(kind.rawValue)
        out += bytes
    }

    /// The logs of which these parts have events below the floor.
    static func unservedLogs(in parts: [SnapshotPart]) -> Set<ReplicaID> {
        var logs: Set<ReplicaID> = []
        for part in parts where part.kind == .unserved {
            let bytes = part.bytes
            var (reader, cursor) = (EntryReader(), ByteCursor(bytes.span.bytes))
            while let entry = try? reader.next(&cursor, bytes.span.bytes) { logs.insert(entry.replica) }
        }
        return logs
    }
}

/// A copy of the state and its causal context, taken between two requests and encoded part by part.
///
/// Walking the live state instead would mix writes from before and after the context. The copies share their memory
/// with the live state, so a snapshot costs only the chunks that are written while it exists.
struct Snapshot: Sendable {
    let heads: Heads
    private var documents: (map: DocumentMap, walk: DocumentMap.Walk)?
    private var signals: (map: SignalMap, walk: SignalMap.Walk)?
    private var signalGrowth: [SignalGrowth.Row]
    private var rankings: (table: RankingTable, walk: RankingTable.Walk)?
    private let log: ReplicatedLog
    /// The next positions to scan for ids, for unserved events and for entries.
    private var next: (id: Int, unserved: Int, entry: Int)
    /// The receiver's version vector; nil for a snapshot on the disk, whose segments already hold the entries.
    private let base: VersionVector?

    init(_ engine: borrowing Engine, for base: VersionVector?) {
        (documents, signals) = ((engine.documents, DocumentMap.Walk()), (engine.signals.map, SignalMap.Walk()))
        signalGrowth = engine.signals.growth.rows
        rankings = engine.rankings.isEmpty ? nil : (engine.rankings, RankingTable.Walk())
        (heads, self.base) = (engine.cluster.log.heads, base)
        log = base == nil ? engine.cluster.log.withoutServedBodies : engine.cluster.log
        next = (log.remembered, log.nextStored(from: 0), base == nil ? log.end : log.start)
    }

    /// The maximum number of log positions that are scanned for one part.
    private static let positionsPerPart = 65_536

    /// Encodes the next part; nil at the end. `index` is the engine's event index.
    mutating func nextPart(_ index: borrowing EventIndex) -> SnapshotPart? {
        var out: [UInt8] = []
        if let (map, start) = documents.take() {
            var walk = start
            if map.encodeChunk(&walk, atMost: SnapshotPart.byteCount, into: &out) { documents = (map, walk) }
            return SnapshotPart(kind: .documents, bytes: out)
        }
        if let (map, start) = signals.take() {
            var walk = start
            if map.encodeChunk(&walk, atMost: SnapshotPart.byteCount, into: &out) { signals = (map, walk) }
            return SnapshotPart(kind: .signals, bytes: out)
        }
        if next.id < log.end {
            appendIDs(index, into: &out)
            return SnapshotPart(kind: .ids, bytes: out)
        }
        if next.unserved < max(log.start, log.unorderedEnd) {
            appendUnserved(index, into: &out)
            return SnapshotPart(kind: .unserved, bytes: out)
        }
        if next.entry < log.end {
            appendEntries(into: &out)
            return SnapshotPart(kind: .entries, bytes: out)
        }
        while out.count < SnapshotPart.byteCount, let row = signalGrowth.popLast() { row.encode(into: &out) }
        if !out.isEmpty { return SnapshotPart(kind: .signalGrowth, bytes: out) }
        guard let (table, start) = rankings.take() else { return nil }
        var walk = start
        if table.encodeChunk(&walk, atMost: SnapshotPart.byteCount, into: &out) { rankings = (table, walk) }
        return SnapshotPart(kind: .rankings, bytes: out)
    }

    private func isNew(_ position: Int) -> Bool {
        let record = log.record(at: position)
        return record.sequence > base?[log.replica(in: Int(record.slot))] ?? 0
    }

    /// Appends the ids of events whose entries are no longer sent to peers, so that the receiver recognizes duplicates.
    private mutating func appendIDs(_ index: borrowing EventIndex, into out: inout [UInt8]) {
        let end = min(log.end, next.id + Self.positionsPerPart)
        while next.id < end, out.count < SnapshotPart.byteCount {
            let position = next.id
            next.id += 1
            guard !log.isServed(position), isNew(position), let key = index.key(at: position) else { continue }
            let record = log.record(at: position)
            out.append(littleEndian: key.id.high)
            out.append(littleEndian: key.id.low)
            out.append(littleEndian: key.addressHash)
            out.append(replica: log.replica(in: Int(record.slot)))
            out.append(varint: record.sequence)
            out.append(littleEndian: record.time)
        }
    }

    private mutating func appendUnserved(_ index: borrowing EventIndex, into out: inout [UInt8]) {
        var writer = EntryWriter()
        for _ in 0..<Self.positionsPerPart
        where next.unserved < max(log.start, log.unorderedEnd) && out.count < SnapshotPart.byteCount {
            let position = next.unserved
            next.unserved = log.nextStored(from: position + 1)
            guard log.holds(position), !log.isServed(position), isNew(position), !index.isDeleted(position),
                log.read(position, { (try? LogEntry($0)).flatMap { EventKind($0.kind) } }) != nil
            else { continue }
            writer.append(position, of: log, into: &out)
        }
    }

    private mutating func appendEntries(into out: inout [UInt8]) {
        var writer = EntryWriter()
        let end = min(log.end, next.entry + Self.positionsPerPart)
        while next.entry < end, out.count < SnapshotPart.byteCount {
            if log.isServed(next.entry), isNew(next.entry) { writer.append(next.entry, of: log, into: &out) }
            next.entry += 1
        }
    }
}

/// Sends snapshots to peers, and collects the parts of one that arrives. `Merge` applies it.
extension Engine {
    /// A snapshot that is being received. It changes nothing until it is complete.
    struct IncomingSnapshot: Sendable {
        let link: LinkID
        /// Whether this node's log was empty when the transfer began, so that it has no state to serve meanwhile.
        let isFirst: Bool
        var parts: [SnapshotPart] = []
    }

    /// Whether requests wait for a merge to end. They are refused instead if a full disk has stopped it.
    package var postponesClients: Bool {
        transfers.isMergingIntoState && wal?.hasCapacity ?? true && store.level != .exhausted
    }

    // MARK: - Sending

    /// Sends the next part over a link that has capacity.
    mutating func sendChunk(_ link: LinkID, _ reaction: inout Reaction) {
        var part: SnapshotPart?
        if transfers.outgoing[link] != nil {
            part = transfers.outgoing[link]?.nextPart(index)
        } else if transfers.merge == nil, let base = cluster.snapshotBase(link) {
            applyNewEntries(&reaction)
            transfers.outgoing[link] = Snapshot(self, for: base)
            part = SnapshotPart(kind: .begin, bytes: [])
        }
        if let part {
            meter.charge(bytes: 8 * part.bytes.count)
            cluster.sendState(.snapshot, on: link, now: reaction.now, into: &clusterEffects, &reaction.bytes) {
                part.encode(into: &$0)
            }
        } else if let heads = transfers.outgoing[link]?.heads {
            cluster.finishSnapshot(link, heads, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        }
    }

    // MARK: - Receiving

    /// Keeps a part of a peer's snapshot. Throws if it is malformed.
    mutating func receivePart(_ link: LinkID, _ bytes: RawSpan, _ reaction: inout Reaction) throws(DecodeError) {
        let part = try SnapshotPart(bytes)
        if part.kind == .begin {
            // There is no frame to decline a snapshot, so close the link to stop the sender.
            guard cluster.acceptSnapshot(on: link, now: reaction.now) else { return close(link, &reaction) }
            transfers.incoming = IncomingSnapshot(link: link, isFirst: cluster.log.vector.entries.isEmpty)
            reaction.log(
                .info, "merging state: a peer is sending a snapshot because it no longer holds the missing entries")
        }
        guard transfers.incoming?.link == link else { return }
        guard part.kind.rawValue >= transfers.incoming?.parts.last?.kind.rawValue ?? 0 else {
            throw .badValue(field: "order of parts")
        }
        // Parts can arrive faster than the disk stores them, and a commit that does not fit would hold back every response.
        let overflows = wal?.unsyncedBytes ?? 0 > store.budget?.roomForCommit ?? .max
        guard storesEntries, !overflows else {
            if isDiskFull || overflows, let parts = transfers.incoming?.parts, !parts.isEmpty {
                let recorded = parts.reduce(0) { $1.kind == .entries ? $0 : $0 + $1.bytes.count }
                store.unfitSnapshot = UnfitSnapshot(receivedBytes: recorded, now: reaction.now)
            }
            return close(link, &reaction)
        }
        // Validate each chunk on arrival. A merge treats data that the snapshot lacks as deleted, so skipping a
        // malformed chunk later would delete its contents.
        if part.kind == .documents { try DocumentMap.check(chunk: part.bytes.span.bytes) }
        if part.kind == .signals { try signals.map.check(chunk: part.bytes.span.bytes) }
        notePart(part)
        transfers.incoming?.parts.append(part)
    }

    /// Records a part of a peer's snapshot. Its entries are recorded later, when they are appended.
    mutating func notePart(_ part: SnapshotPart) {
        if part.kind == .unserved {
            wal?.note(.part, sealedBy: &store.recordSeal) { part.encode(into: &$0) }
        } else if part.kind != .entries {
            wal?.note(.part) { part.encode(into: &$0) }
        }
    }

    /// Starts merging a received snapshot. `heads`, its causal context, is the last part to arrive.
    mutating func snapshotArrived(on link: LinkID, _ heads: Heads, _ reaction: inout Reaction) {
        guard transfers.incoming?.link == link,
            let (isFirst, parts) = transfers.incoming.take().map({ ($0.isFirst, $0.parts) })
        else {
            return cluster.endMerge(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        }
        startMerge(parts, heads, &reaction)
        transfers.isMergingIntoState = !isFirst && recovering == nil
    }

    /// Starts merging a snapshot whose parts are in the write-ahead log.
    mutating func startMerge(_ parts: [SnapshotPart], _ heads: Heads, _ reaction: inout Reaction) {
        applyNewEntries(&reaction)
        let base: VersionVector? = recovering == nil ? nil : cluster.log.vector
        wal?.note(.merged) { out in
            out.append(varint: UInt64(parts.count { $0.kind != .entries }))
            heads.encode(into: &out)
            base?.encode(into: &out)
        }
        transfers.merge = Merge(parts, heads, into: cluster.log)
    }

    /// Handles a repair that timed out. Only closing the link stops a snapshot that may still be in transit.
    mutating func gaveUp(_ link: LinkID, _ reaction: inout Reaction) {
        if transfers.incoming?.link == link { close(link, &reaction) }
    }

    /// Discards the transfers of a closed link. The parts received so far have changed nothing.
    mutating func lost(_ link: LinkID, _ reaction: inout Reaction) {
        transfers.outgoing[link] = nil
        guard transfers.incoming?.link == link else { return }
        transfers.incoming = nil
        reaction.log(
            .warning, "the snapshot transfer was interrupted; this node keeps its state and requests another snapshot")
    }
}
