import CRDT

/// The typed part of a datagram. Rumors can be piggybacked after any message.
enum Message: Equatable, Sendable {
    /// A direct probe. `target` names the expected member, because another node may have taken over the address.
    /// `table` is the sender's `Membership.tableHash`.
    case ping(sequence: UInt32, target: ReplicaID, table: UInt32, Membership.Summary)
    /// The response to a ping. `of` is the member that responded: the sender itself, or the target of an indirect
    /// probe.
    case ack(sequence: UInt32, of: ReplicaID, table: UInt32, Membership.Summary)
    /// Requests an indirect probe of a member (SWIM's ping-req).
    case pingRequest(sequence: UInt32, target: ReplicaID, at: Address)
    /// The response to a ping request whose target did not respond. It shows that the sender is reachable (Lifeguard,
    /// IV-A).
    case nack(sequence: UInt32)
    /// Introduces the sender. `you` is the address to which the datagram was sent. `wantsTable` requests the receiver's
    /// member table.
    case announce(you: Address, wantsTable: Bool, Membership.Summary)
    /// The response to `announce`, or to a ping that was meant for another node. `you` is the source address of that
    /// datagram.
    case welcome(you: Address, Membership.Summary)
    /// Carries rumors only.
    case gossip
}

/// One datagram, at most 1,400 bytes so that it crosses an Ethernet without fragments. Little-endian:
///
/// | bytes    | field                                                                                          |
/// |----------|------------------------------------------------------------------------------------------------|
/// | 4        | checksum: the low half of XXH64 (seed 0) over all that follows                                 |
/// | 2        | magic: 0x48 0x79, "Hy"                                                                         |
/// | 1        | version in which the datagram is written                                                       |
/// | 2        | the lowest and the highest version that the sender supports                                    |
/// | varint   | the sender's epoch (the persisted number of its start)                                         |
/// | 8        | cluster: XXH64 of its name                                                                     |
/// | 8        | sender                                                                                         |
/// | 8        | nonce of the sender's start                                                                    |
/// | 8        | cookie: the receiver's `Membership.cookie` if the sender knows it, else the sender's `echo`    |
/// | 1        | type                                                                                           |
/// | 1 + ≤255 | length, then the message's fields; a newer version may append more fields                      |
/// | …        | rumors to the end, each as described at `Rumor`                                                |
///
/// The layout is the same in every version up to the nonce of the sender's start. So a node that cannot read the rest
/// still knows the sender and the versions that the sender supports.
///
/// | type | name     | fields                                                                                   |
/// |------|----------|------------------------------------------------------------------------------------------|
/// | 1    | ping     | sequence (4), target (8), table hash (4), summary                                        |
/// | 2    | ack      | sequence (4), of (8), table hash (4), summary                                            |
/// | 3    | ping-req | sequence (4), target (8), its address (18)                                               |
/// | 4    | nack     | sequence (4)                                                                             |
/// | 5    | announce | the receiver's address as the sender sees it (18), flags (1; bit 0: wants table), summary   |
/// | 6    | welcome  | the receiver's address as the sender sees it (18), summary                               |
/// | 7    | gossip   | none                                                                                     |
///
/// A summary is the digest of the logs (8) and the wall clock in milliseconds (varint).
struct Datagram: Equatable, Sendable {
    static let sizeLimit = 1_400
    /// The maximum size of everything before the rumors, allowing ten bytes for each varint.
    static let headLimit = 99
    static let checksumSize = 4
    /// "Hy" as a little-endian number.
    static let magic: UInt16 = 0x7948

    /// The result of reading an intact datagram.
    enum Reading: Equatable {
        case datagram(Datagram)
        /// The datagram uses a version that this node does not support. Carries the sender's range of versions.
        case foreignVersion(from: ReplicaID, Versions)
        /// The datagram belongs to a cluster with another name.
        case foreignCluster
        /// The message type is unknown, so the sender runs a newer release.
        case unknownType(UInt8)
    }

    var sender: ReplicaID
    /// The sender's restart count (`Incarnation.epoch`).
    var epoch: UInt64
    /// The sender's `Member.nonce`, which identifies its current process.
    var start: UInt64
    /// The secret token that authenticates this datagram to its receiver (`Membership.cookie`). If the sender does not
    /// know it, it sends its own `Membership.echo` instead.
    var cookie: UInt64 = 0
    /// The versions that the sender supports.
    var protocols = Frame.protocols
    var message: Message
    var rumors: [Rumor] = []

    /// Appends everything before the rumors, with a placeholder for the checksum that `seal` fills in. `version`
    /// defaults to the sender's lowest.
    static func open(
        _ message: Message, from sender: Member, cluster: UInt64, version: UInt8? = nil,
        cookie: UInt64 = 0, into out: inout [UInt8]
    ) {
        out.append(littleEndian: UInt32(0))
        out.append(constant: "Hy")
        out.append(version ?? sender.protocols.lowerBound)
        out.append(versions: sender.protocols)
        out.append(varint: sender.incarnation.epoch)
        out.append(littleEndian: cluster)
        out.append(replica: sender.replica)
        out.append(littleEndian: sender.nonce)
        out.append(littleEndian: cookie)
        out.append(message.type)
        let length = out.count
        out.append(0)
        message.encodeFields(into: &out)
        out[length] = UInt8(out.count - length - 1)
    }

    /// Fills in the checksum of the datagram that begins at `start` and ends with the buffer.
    static func seal(from start: Int, _ out: inout [UInt8]) {
        let sum = checksum(out.span.bytes, start..<out.count)
        for i in 0..<checksumSize { out[start + i] = UInt8(truncatingIfNeeded: sum >> UInt32(8 * i)) }
    }

    static func checksum(_ bytes: RawSpan, _ range: Range<Int>) -> UInt32 {
        UInt32(truncatingIfNeeded: XXH64.hash(bytes.extracting(range.lowerBound + checksumSize..<range.upperBound)))
    }

    /// Decodes a complete datagram before any part of it takes effect. Throws if it is corrupt or malformed.
    static func read(
        _ bytes: RawSpan, cluster: UInt64, speaking mine: Versions = Frame.protocols
    ) throws(DecodeError) -> Reading {
        guard bytes.byteCount <= sizeLimit else { throw .tooLong(limit: sizeLimit) }
        var cursor = ByteCursor(bytes)
        guard try cursor.u32(bytes) == checksum(bytes, 0..<bytes.byteCount) else { throw .badChecksum }
        guard try cursor.u16(bytes) == magic else { throw .badValue(field: "magic") }
        let version = try cursor.u8(bytes)
        let protocols = try cursor.versions(bytes)
        guard protocols.contains(version) else { throw .badValue(field: "version") }
        let epoch = try cursor.varint(bytes)
        guard try cursor.u64(bytes) == cluster else { return .foreignCluster }
        let sender = try cursor.replica(bytes)
        let start = try cursor.u64(bytes)
        // An unknown peer gets the sender's lowest version, which may precede this node's range.
        guard version <= mine.upperBound, protocols.overlaps(mine) else {
            return .foreignVersion(from: sender, protocols)
        }
        let cookie = try cursor.u64(bytes)
        let type = try cursor.u8(bytes)
        var fields = ByteCursor(try cursor.take(Int(try cursor.u8(bytes))))
        guard let message = try Message(type: type, &fields, bytes) else { return .unknownType(type) }
        var rumors: [Rumor] = []
        while cursor.remaining > 0 { rumors.append(try Rumor(&cursor, bytes)) }
        return .datagram(
            Datagram(
                sender: sender, epoch: epoch, start: start, cookie: cookie, protocols: protocols,
                message: message,
                rumors: rumors))
    }
}

extension Message {
    fileprivate var type: UInt8 {
        switch self {
        case .ping: 1
        case .ack: 2
        case .pingRequest: 3
        case .nack: 4
        case .announce: 5
        case .welcome: 6
        case .gossip: 7
        }
    }

    fileprivate func encodeFields(into out: inout [UInt8]) {
        switch self {
        case .ping(let sequence, let replica, let table, let summary),
            .ack(let sequence, let replica, let table, let summary):
            out.append(littleEndian: sequence)
            out.append(replica: replica)
            out.append(littleEndian: table)
            summary.encode(into: &out)
        case .pingRequest(let sequence, let target, let address):
            out.append(littleEndian: sequence)
            out.append(replica: target)
            address.encode(into: &out)
        case .nack(let sequence):
            out.append(littleEndian: sequence)
        case .announce(let you, let wantsTable, let summary):
            you.encode(into: &out)
            out.append(wantsTable ? 1 : 0)
            summary.encode(into: &out)
        case .welcome(let you, let summary):
            you.encode(into: &out)
            summary.encode(into: &out)
        case .gossip:
            break
        }
    }

    /// Reads the fields of a type; nil if the type is unknown. Bytes left over are fields of a newer version, and
    /// ignored.
    fileprivate init?(type: UInt8, _ fields: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        switch type {
        case 1:
            self = .ping(
                sequence: try fields.u32(bytes), target: try fields.replica(bytes), table: try fields.u32(bytes),
                try .init(&fields, bytes))
        case 2:
            self = .ack(
                sequence: try fields.u32(bytes), of: try fields.replica(bytes), table: try fields.u32(bytes),
                try .init(&fields, bytes))
        case 3:
            self = .pingRequest(
                sequence: try fields.u32(bytes), target: try fields.replica(bytes), at: try Address(&fields, bytes))
        case 4: self = .nack(sequence: try fields.u32(bytes))
        case 5:
            self = .announce(
                you: try Address(&fields, bytes), wantsTable: try fields.u8(bytes) & 1 != 0,
                try .init(&fields, bytes))
        case 6: self = .welcome(you: try Address(&fields, bytes), try .init(&fields, bytes))
        case 7: self = .gossip
        default: return nil
        }
    }
}

extension Membership.Summary {
    fileprivate func encode(into out: inout [UInt8]) {
        out.append(littleEndian: digest)
        out.append(varint: clockMs)
    }

    fileprivate init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        self.init(
            digest: try cursor.u64(bytes), clockMs: try cursor.varint(bytes))
    }
}
