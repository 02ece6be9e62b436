import CRDT

/// A report about a member. On the wire, little-endian:
///
/// | bytes      | field                                                                                      |
/// |------------|--------------------------------------------------------------------------------------------|
/// | 2          | length of the rest, at most 512                                                            |
/// | 8          | replica                                                                                    |
/// | varint     | incarnation: epoch                                                                         |
/// | varint     | incarnation: counter, at most 2³² − 1                                                      |
/// | 8          | nonce of that start                                                                        |
/// | 1          | bits 0–2 state (alive, suspect, dead, left, removed); bit 3 durable; bit 4 with cookie;    |
/// |            | bit 5 pending; bit 6 impaired; bit 7 with version                                          |
/// | 1          | `Admission`; only with bit 5                                                               |
/// | 2          | the lowest and the highest protocol version it supports                                    |
/// | 18         | address for datagrams and links                                                            |
/// | 1 + ≤ 64   | name                                                                                       |
/// | 1–2 + ≤128 | HTTP address                                                                               |
/// | 8          | accuser; unless alive                                                                      |
/// | varint     | milliseconds since it is dead, left or removed; only then                                  |
/// | 8          | cookie: the member's `Membership.cookie`; only with bit 4                                  |
/// | 3 + ≤ 32   | the active and the required `ClusterVersion`, and the release; only with bit 7             |
/// | ≤ 128      | fields of a newer version, which are forwarded unchanged                                   |
///
/// The age lets all nodes forget a dead member at about the same time, so that none learns of it again from another.
struct Rumor: Equatable, Sendable {
    static let sizeLimit = 512
    /// The encoded size of a rumor with empty strings and no optional fields.
    static let minimumSize = 43

    var member: Member
    /// The member that reports the state. Distinct accusers confirm a suspicion (Lifeguard, IV-B).
    var accuser: ReplicaID
    /// Milliseconds since the member died or left; zero if it is present.
    var ageMs: UInt64 = 0
    /// The secret token that datagrams to the member must carry (`Membership.cookie`); 0 if the sender does not know it
    /// or withholds it.
    var cookie: UInt64 = 0

    func encode(into out: inout [UInt8]) {
        let start = out.count
        out.append(littleEndian: UInt16(0))
        out.append(replica: member.replica)
        out.append(varint: member.incarnation.epoch)
        out.append(varint: UInt64(member.incarnation.counter))
        out.append(littleEndian: member.nonce)
        let standing: UInt8 =
            (member.isPending ? 32 : 0) | (member.isImpaired ? 64 : 0) | (member.statesVersion ? 128 : 0)
        out.append(member.state.rawValue | (member.isDurable ? 8 : 0) | (cookie != 0 ? 16 : 0) | standing)
        if member.isPending { out.append(member.admission.byte) }
        out.append(versions: member.protocols)
        member.gossip.encode(into: &out)
        out.append(text: member.name)
        out.append(text: member.http)
        if member.state != .alive { out.append(replica: accuser) }
        if member.state >= .dead { out.append(varint: ageMs) }
        if cookie != 0 { out.append(littleEndian: cookie) }
        if member.statesVersion { member.encodeVersion(into: &out) }
        out.append(contentsOf: member.extra)
        let length = out.count - start - 2
        assert(length <= Self.sizeLimit, "a rumor of \(length) bytes exceeds the size limit")
        out[start] = UInt8(truncatingIfNeeded: length)
        out[start + 1] = UInt8(truncatingIfNeeded: length >> 8)
    }

    init(member: Member, accuser: ReplicaID, ageMs: UInt64 = 0, cookie: UInt64 = 0) {
        self.member = member
        self.accuser = accuser
        self.ageMs = ageMs
        self.cookie = cookie
    }

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let length = Int(try cursor.u16(bytes))
        guard length <= Self.sizeLimit else { throw .tooLong(limit: Self.sizeLimit) }
        var inner = ByteCursor(try cursor.take(length))
        let replica = try inner.replica(bytes)
        let epoch = try inner.varint(bytes)
        let counter = try inner.count(bytes, limit: Int(UInt32.max))
        let nonce = try inner.u64(bytes)
        let flags = try inner.u8(bytes)
        guard let state = MemberState(rawValue: flags & 7) else { throw .badValue(field: "state") }
        let admission = flags & 32 == 0 ? .voter : try Admission(byte: try inner.u8(bytes))
        let protocols = try inner.versions(bytes)
        let gossip = try Address(&inner, bytes)
        let name = try inner.text(bytes, limit: Member.nameLimit)
        let http = try inner.text(bytes, limit: Member.httpLimit)
        accuser = state == .alive ? replica : try inner.replica(bytes)
        ageMs = state < .dead ? 0 : try inner.varint(bytes)
        cookie = flags & 16 == 0 ? 0 : try inner.u64(bytes)
        member = Member(
            replica: replica, name: name, gossip: gossip, http: http,
            incarnation: Incarnation(epoch: epoch, counter: UInt32(counter)), state: state, isDurable: flags & 8 != 0,
            nonce: nonce, protocols: protocols)
        (member.admission, member.isImpaired) = (admission, flags & 64 != 0)
        if flags & 128 != 0 { try member.decodeVersion(&inner, bytes) }
        guard inner.remaining <= Member.extraLimit else { throw .tooLong(limit: Member.extraLimit) }
        member.extra = bytes.extracting(inner.offset..<inner.end).withUnsafeBytes { Array($0) }
    }
}
