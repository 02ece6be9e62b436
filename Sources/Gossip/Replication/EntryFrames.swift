import CRDT

/// Writes the body of an `entries` frame: entries of several logs, each log's in order.
///
/// | tag | contents |
/// |---|---|
/// | 0 | a log's id (8 bytes) and a sequence number (varint), which identify the next entry |
/// | 1 | an entry with its length (varint); without another tag 0, the next one continues the same log |
///
/// A frame never ends inside a request, because the receiver treats the part of a request that is in one frame as
/// complete.
package struct EntryWriter {
    /// Two tags, an id and two varints.
    private static let maximumOverhead = 30

    private var replica: ReplicaID?
    private var next: UInt64 = 0

    package init() {}

    var isEmpty: Bool { replica == nil }

    /// Appends a stored entry and the following entries of the same request. Returns the last sequence number written.
    mutating func append(
        requestAt first: UInt64, slot: Int, of log: ReplicatedLog, into out: inout [UInt8]
    ) -> UInt64 {
        let start = out.count
        var sequence = first
        while let position = log.position(slot: slot, sequence: sequence),
            sequence == first || log.joinsPrevious(position) && out.count - start < Cluster.maximumRequestBytes
        {
            append(position, of: log, into: &out)
            sequence += 1
        }
        return sequence - 1
    }

    /// Appends the entry at a position, which must still be stored.
    package mutating func append(_ position: Int, of log: ReplicatedLog, into out: inout [UInt8]) {
        let record = log.record(at: position)
        let writer = log.replica(in: Int(record.slot))
        log.read(position) { append(writer, record.sequence, $0, into: &out) }
    }

    /// Appends an entry of a log.
    package mutating func append(_ writer: ReplicaID, _ sequence: UInt64, _ entry: RawSpan, into out: inout [UInt8]) {
        let continuesLog = writer == replica && sequence == next
        (replica, next) = (writer, sequence + 1)
        out.append(atMost: Self.maximumOverhead + entry.byteCount) { out in
            if !continuesLog {
                out.append(0)
                out.append(littleEndian: writer.rawValue)
                out.append(varint: sequence)
            }
            out.append(1)
            out.append(varint: UInt64(entry.byteCount))
            out.append(copying: entry)
        }
    }
}

/// Decodes the output of `EntryWriter`.
package struct EntryReader {
    private var replica: ReplicaID?
    private var next: UInt64 = 0

    package init() {}

    /// Returns the next entry and its range; nil at the end.
    package mutating func next(
        _ cursor: inout ByteCursor, _ bytes: RawSpan
    ) throws(DecodeError) -> (replica: ReplicaID, sequence: UInt64, range: Range<Int>)? {
        while cursor.remaining > 0 {
            switch try cursor.u8(bytes) {
            case 0:
                replica = try cursor.replica(bytes)
                next = try cursor.varint(bytes)
                guard VersionVector.sequences.contains(next) else { throw .badValue(field: "sequence") }
            case 1:
                guard let replica else { throw .badValue(field: "replica") }
                let range = try cursor.block(bytes, limit: LogEntry.maximumBytes)
                defer { next += 1 }
                return (replica, next, range)
            default: throw .badValue(field: "item")
            }
        }
        return nil
    }

    /// Whether the next item is an entry that belongs to the same request as the entry just read.
    func isInRequest(_ cursor: ByteCursor, _ bytes: RawSpan) -> Bool {
        var ahead = cursor
        guard (try? ahead.u8(bytes)) == 1, let range = try? ahead.block(bytes, limit: LogEntry.maximumBytes) else {
            return false
        }
        return LogEntry.joinsPrevious(bytes.extracting(range))
    }
}
