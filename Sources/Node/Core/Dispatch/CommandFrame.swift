import CRDT
import Engine
import JSON

/// What nodes send each other about commands that one of them decides, in frames of the type that the command names.
///
/// | frame | bytes |
/// |---|---|
/// | 0 ask | number, the request, the caller with its grants, the body, what the node that decides must have read: a vector |
/// | 1 answer | number, status, the body, 1 and the stamp of the put (2 if it is an entity tag, too) or 0, the head of the sender's log and, unless that is 0, the log's id |
/// | 2 not now | number: it does not decide that, or has not read so far; ask again, or somebody else |
///
/// Numbers are varints, texts and bodies have their length before them. An ask is answered by the node that gets it and
/// never passed on, so requests cannot go in circles.
package enum CommandFrame<Command: ForwardableCommand>: Sendable {
    case ask(UInt64, Command, Caller, body: [UInt8], read: VersionVector)
    case answer(UInt64, Decision, head: EntryName?)
    case notNow(UInt64)

    /// The longest body of a request or an answer, in bytes: more than a client may send, and than a document can hold.
    package static var maximumBodyBytes: Int { 4 << 20 }

    package func encode(into out: inout [UInt8]) {
        func append(_ bytes: [UInt8]) {
            out.append(varint: UInt64(bytes.count))
            out += bytes
        }
        switch self {
        case .ask(let number, let request, let caller, let body, let read):
            out.append(0)
            out.append(varint: number)
            request.encode(into: &out)
            caller.encode(into: &out)
            append(body)
            read.encode(into: &out)
        case .answer(let number, let decision, let head):
            out.append(1)
            out.append(varint: number)
            out.append(littleEndian: decision.status)
            append(decision.body)
            out.append(decision.stamp == nil ? 0 : decision.isTag ? 2 : 1)
            if let stamp = decision.stamp {
                out.append(littleEndian: stamp.time)
                out.append(replica: stamp.replica)
            }
            out.append(varint: head?.sequence ?? 0)
            if let head { out.append(replica: head.log) }
        case .notNow(let number):
            out.append(2)
            out.append(varint: number)
        }
    }

    /// Nil for a frame of a later version.
    package init?(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let kind = try cursor.u8(bytes)
        guard kind <= 2 else { return nil }
        let number = try cursor.varint(bytes)
        func body() throws(DecodeError) -> [UInt8] {
            let range = try cursor.block(bytes, limit: Self.maximumBodyBytes)
            return bytes.extracting(range).withUnsafeBytes { Array($0) }
        }
        switch kind {
        case 0:
            guard let request = try Command(&cursor, bytes) else { return nil }
            let caller = try Caller(&cursor, bytes)
            let body = try body()
            self = .ask(number, request, caller, body: body, read: try VersionVector(&cursor, bytes))
        case 1:
            let status = try cursor.u16(bytes)
            guard (200..<600).contains(status) else { throw .badValue(field: "status") }
            let body = try body()
            var stamp: HybridTimestamp?
            let kind = try cursor.u8(bytes)
            guard kind <= 2 else { throw .badValue(field: "flag") }
            if kind > 0 { stamp = HybridTimestamp(time: try cursor.u64(bytes), replica: try cursor.replica(bytes)) }
            let sequence = try cursor.varint(bytes)
            guard sequence == 0 || VersionVector.sequences.contains(sequence) else { throw .badValue(field: "head") }
            let head = sequence == 0 ? nil : EntryName(log: try cursor.replica(bytes), sequence: sequence)
            self = .answer(number, Decision(status: status, body: body, stamp: stamp, isTag: kind == 2), head: head)
        default: self = .notNow(number)
        }
        guard cursor.remaining == 0 else { throw .badValue(field: "end of the frame") }
    }
}
