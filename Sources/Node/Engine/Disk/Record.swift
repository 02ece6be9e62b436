import CRDT
import Gossip

/// The file format of a data directory: a preamble, followed by records.
///
/// | preamble | bytes | |
/// |---|---|---|
/// | magic | 8 | `HYPHALOG` or `HYPHASNP` |
/// | version | 4 | `ClusterVersion.active` when the file was begun |
/// | checksum | 4 | CRC-32C over these 12 bytes |
///
/// | record | bytes | |
/// |---|---|---|
/// | length | 4 | of type and body; zero marks the end of the written data |
/// | checksum | 4 | CRC-32C over type and body |
/// | head checksum | 4 | CRC-32C over the file's number, the record's offset, and the previous 8 bytes |
/// | type | 1 | `Record.Kind` |
/// | body | the rest | depends on the type |
package enum Record {
    /// The type of a record. Adding a kind requires a new cluster version.
    package enum Kind: UInt8, CaseIterable {
        /// The first record of a segment: `SegmentHead`.
        case head = 1
        /// A log entry: 8 bytes of replica id, a varint sequence number, and the entry.
        case entry
        /// Atomically commits all records since the previous commit: `Commit`.
        case commit
        /// One `SnapshotPart`. In a segment it is a part of a peer's snapshot, and takes effect only if a `merged`
        /// record follows.
        case part
        /// Completes the snapshot whose parts precede it: a varint with the number of parts, then `Heads`. A node
        /// that is recovering adds its version vector. The log entries that the snapshot covers (its history) follow.
        case merged
        /// Marks that the history of a snapshot is complete, and that any damage that the node had found at its
        /// start was repaired or accepted: the node's version vector.
        case settled = 7
        /// A log is forked: 8 bytes of its id.
        case forked
        /// The node keeps its data and continues under a new id: 8 bytes of that id.
        case renewed
        /// The node continues in a later epoch: a varint.
        case epoch
        /// The replaced members and the roster: `Cluster.encodeStoredMembers`.
        case members
        /// Ends a snapshot: a varint of how many records came before it.
        case snapshotEnd
        /// An encrypted record: `RecordSeal`.
        case sealed
        /// The node has founded or found its cluster: a `ClusterID`.
        case cluster
        /// The records after this one may have the formats of a later `ClusterVersion`: one byte.
        case version
    }

    static let preambleBytes = 16
    package static let headBytes = 12
    /// The size limit of a record. The largest item that is stored in one record is a peer's frame.
    package static let maximumBytes = 32 << 20

    private static func magic(_ kind: DataFile.Kind) -> StaticString { kind == .segment ? "HYPHALOG" : "HYPHASNP" }

    static func appendPreamble(_ kind: DataFile.Kind, version: UInt8, into out: inout [UInt8]) {
        let start = out.count
        out.append(constant: magic(kind))
        out.append(littleEndian: UInt32(version))
        let sum = CRC32C.sum(out.span.bytes.extracting(start..<out.count))
        out.append(littleEndian: sum)
    }

    /// The result of checking a preamble.
    enum Preamble: Equatable {
        case version(UInt32)
        case damaged
    }

    static func preamble(_ bytes: RawSpan, _ kind: DataFile.Kind) -> Preamble {
        guard bytes.byteCount >= preambleBytes else { return .damaged }
        var cursor = ByteCursor(bytes)
        let magic = magic(kind)
        for i in 0..<8 where (try? cursor.u8(bytes)) != magic.utf8Start[i] { return .damaged }
        guard let version = try? cursor.u32(bytes), let sum = try? cursor.u32(bytes),
            sum == CRC32C.sum(bytes.extracting(0..<12))
        else { return .damaged }
        return .version(version)
    }

    /// Starts a record and returns its index in `out`. The caller appends the body and then calls `end`.
    package static func begin(_ kind: Kind, into out: inout [UInt8]) -> Int {
        let start = out.count
        out.append(littleEndian: UInt64(0))
        out.append(littleEndian: UInt32(0))
        out.append(kind.rawValue)
        return start
    }

    /// Fills in the head of a record. `base` is the file offset of the first byte of `out`. The head checksum covers
    /// the file number and offset, so a record is valid only where it was written.
    package static func end(_ start: Int, of file: UInt64, base: UInt64, into out: inout [UInt8]) {
        let body = start + headBytes
        let length = UInt32(out.count - body)
        let sum = CRC32C.sum(out.span.bytes.extracting(body..<out.count))
        let check = headSum(length: length, sum: sum, file: file, offset: base + UInt64(start))
        var record = out.mutableSpan
        var head = record.mutableBytes
        head.storeBytes(of: length.littleEndian, toByteOffset: start, as: UInt32.self)
        head.storeBytes(of: sum.littleEndian, toByteOffset: start + 4, as: UInt32.self)
        head.storeBytes(of: check.littleEndian, toByteOffset: start + 8, as: UInt32.self)
    }

    /// The length of the body of a record that was just written.
    package static func length(_ bytes: RawSpan, at start: Int) -> Int {
        Int(UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: start, as: UInt32.self)))
    }

    static func headSum(length: UInt32, sum: UInt32, file: UInt64, offset: UInt64) -> UInt32 {
        var head = (file.littleEndian, offset.littleEndian, (UInt64(sum) << 32 | UInt64(length)).littleEndian)
        return withUnsafeBytes(of: &head) { CRC32C.sum(RawSpan(_unsafeBytes: $0)) }
    }

    /// Parses a record's head; nil unless it was written at this offset of this file.
    package static func head(_ bytes: RawSpan, at start: Int, file: UInt64, offset: UInt64) -> (
        length: Int, sum: UInt32
    )? {
        let length = UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: start, as: UInt32.self))
        let sum = UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: start + 4, as: UInt32.self))
        let check = UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: start + 8, as: UInt32.self))
        guard length >= 1, length <= UInt32(maximumBytes),
            check == headSum(length: length, sum: sum, file: file, offset: offset)
        else { return nil }
        return (Int(length), sum)
    }
}

/// The first record of a segment.
struct SegmentHead: Equatable {
    /// The node's id from here on.
    var replica: ReplicaID
    /// How many times the node has started.
    var epoch: UInt64
    /// The number of commits before this segment. Commits with higher numbers in earlier segments are void.
    var follows: UInt64
    /// The highest hybrid clock value that the node has issued or seen.
    var lastTime: UInt64
    /// The cluster's name.
    var cluster: String
    /// Nil if the node belongs to no cluster yet.
    var clusterID: ClusterID?

    func encode(into out: inout [UInt8]) {
        out.append(replica: replica)
        out.append(varint: epoch)
        out.append(varint: follows)
        out.append(littleEndian: lastTime)
        out.append(text: cluster)
        ClusterID.encode(clusterID, into: &out)
    }

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        replica = try cursor.replica(bytes)
        epoch = try cursor.varint(bytes)
        follows = try cursor.varint(bytes)
        lastTime = try cursor.u64(bytes)
        cluster = try cursor.text(bytes, limit: 256)
        clusterID = try ClusterID.decode(&cursor, bytes)
    }

    /// The head for the node's current state. `follows` is the number of commits so far.
    init(_ settings: NodeSettings, _ cluster: borrowing Cluster, follows: UInt64) {
        replica = settings.replica
        epoch = settings.epoch
        self.follows = follows
        lastTime = cluster.hybrid.last
        (self.cluster, clusterID) = (settings.cluster, cluster.id)
    }
}

/// The record that ends a batch.
struct Commit: Equatable {
    /// The maximum encoded size, which is smaller than any entry.
    static let maximumBytes = 18

    /// Commits are numbered from 1, across all segments.
    var number: UInt64
    /// The highest hybrid clock value that the node had issued or seen when the commit was written.
    var lastTime: UInt64

    func encode(into out: inout [UInt8]) {
        out.append(varint: number)
        out.append(littleEndian: lastTime)
    }

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        number = try cursor.varint(bytes)
        lastTime = try cursor.u64(bytes)
    }

    init(number: UInt64, lastTime: UInt64) {
        self.number = number
        self.lastTime = lastTime
    }
}
