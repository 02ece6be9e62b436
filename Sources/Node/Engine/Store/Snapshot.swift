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

    init(_ kernel: borrowing Kernel, _ learning: Learning, for base: VersionVector?) {
        (documents, signals) = ((kernel.documents, DocumentMap.Walk()), (learning.signals.map, SignalMap.Walk()))
        signalGrowth = learning.signals.growth.rows
        rankings = learning.rankings.isEmpty ? nil : (learning.rankings, RankingTable.Walk())
        (heads, self.base) = (kernel.cluster.log.heads, base)
        log = base == nil ? kernel.cluster.log.withoutServedBodies : kernel.cluster.log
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
