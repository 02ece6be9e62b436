import CRDT
import Engine
import Gossip
import JSON

/// The frames in which a node forwards requests to their coordinators.
///
/// A frame starts with a byte for its kind and the request's number. The kinds are:
/// - 0, request: the route's key; the path, query and header parameters; the caller with its grants; the body; the
///   attachment; and a version vector.
/// - 1, decision: the status; flags (1 proposal, 2 stamp, 4 entity tag); the stamp; the tag; the body; the head of the
///   sender's log; and, unless that is 0, the log's id.
/// - 2, not now: the sender is not the coordinator, or has not caught up.
/// - 3, withdrawal: the request has ended without using its proposal.
///
/// Numbers and counts are varints. Texts and bodies follow their length. The receiver of a request never passes it on,
/// so requests cannot loop.
enum ForwardFrame: Sendable {
    struct Forwarded: Sendable {
        let key: String
        let parameters: RequestParameters
        let caller: Caller
        let body: [UInt8]
        /// `Coordinator.attachment` as JSON; empty if there is none.
        let attachment: [UInt8]
        /// The log entries that the coordinator must have applied before it decides the request.
        let read: VersionVector
    }

    case request(UInt64, Forwarded)
    case decision(UInt64, Decision, head: EntryName?)
    case notNow(UInt64)
    case withdrawal(UInt64)

    /// The size limit of a body in a frame. It exceeds that of any client request or document.
    static let maximumBodyBytes = 4 << 20
    /// The size limit of a parameter: three times the limit of an HTTP request's head, because an invalid UTF-8 byte is
    /// decoded as the three bytes of U+FFFD.
    private static let maximumParameterBytes = 48 << 10

    func encode(into out: inout [UInt8]) {
        func begin(_ kind: UInt8, _ number: UInt64) {
            out.append(kind)
            out.append(varint: number)
        }
        func append(_ bytes: [UInt8]) {
            out.append(varint: UInt64(bytes.count))
            out += bytes
        }
        switch self {
        case .request(let number, let request):
            begin(0, number)
            out.append(text: request.key)
            for place in RequestParameters.Place.allCases {
                out.append(varint: UInt64(request.parameters[place].entries.count))
                for (name, value) in request.parameters[place].entries {
                    out.append(text: name)
                    out.append(text: value)
                }
            }
            request.caller.encode(into: &out)
            append(request.body)
            append(request.attachment)
            request.read.encode(into: &out)
        case .decision(let number, let decision, let head):
            let (stamp, tag) = (decision.head.stamp, decision.head.tag)
            begin(1, number)
            out.append(littleEndian: decision.head.status)
            out.append((decision.isProposal ? 1 : 0) | (stamp == nil ? 0 : 2) | (tag == nil ? 0 : 4))
            for case let stamp? in [stamp, tag] {
                out.append(littleEndian: stamp.time)
                out.append(replica: stamp.replica)
            }
            append(decision.body)
            out.append(varint: head?.sequence ?? 0)
            if let head { out.append(replica: head.log) }
        case .notNow(let number): begin(2, number)
        case .withdrawal(let number): begin(3, number)
        }
    }

    /// Decodes a frame. Returns nil for an unknown kind, which a later version may send.
    init?(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        let kind = try cursor.u8(bytes)
        guard kind <= 3 else { return nil }
        let number = try cursor.varint(bytes)
        func block() throws(DecodeError) -> [UInt8] {
            bytes.extracting(try cursor.block(bytes, limit: Self.maximumBodyBytes)).array
        }
        func text() throws(DecodeError) -> String { try cursor.text(bytes, limit: Self.maximumParameterBytes) }
        func stamp(if isThere: Bool) throws(DecodeError) -> HybridTimestamp? {
            isThere ? HybridTimestamp(time: try cursor.u64(bytes), replica: try cursor.replica(bytes)) : nil
        }
        switch kind {
        case 0:
            var (key, parameters) = (try text(), RequestParameters())
            for place in RequestParameters.Place.allCases {
                for _ in 0..<(try cursor.count(bytes, limit: 64)) {
                    let name = try text()
                    parameters[place][name] = try text()
                }
            }
            let request = Forwarded(
                key: key, parameters: parameters, caller: try Caller(&cursor, bytes), body: try block(),
                attachment: try block(), read: try VersionVector(&cursor, bytes))
            self = .request(number, request)
        case 1:
            let (status, flags) = (try cursor.u16(bytes), try cursor.u8(bytes))
            guard (200..<600).contains(status), flags < 8 else { throw .badValue(field: "status") }
            let reply = Reply(status: status, stamp: try stamp(if: flags & 2 != 0), tag: try stamp(if: flags & 4 != 0))
            let decision = Decision(reply, body: try block(), isProposal: flags & 1 != 0)
            let sequence = try cursor.varint(bytes)
            guard sequence == 0 || VersionVector.sequences.contains(sequence) else { throw .badValue(field: "head") }
            let head = sequence == 0 ? nil : EntryName(log: try cursor.replica(bytes), sequence: sequence)
            self = .decision(number, decision, head: head)
        case 2: self = .notNow(number)
        default: self = .withdrawal(number)
        }
        guard cursor.remaining == 0 else { throw .badValue(field: "end of the frame") }
    }
}
