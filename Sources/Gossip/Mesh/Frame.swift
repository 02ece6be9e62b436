import CRDT

/// One message on a TCP link between two peers. The transport puts a 4-byte length before it.
///
/// | field | bytes | |
/// |---|---|---|
/// | checksum | 4 | low half of XXH64 over everything after it  |
/// | type | 1 | `FrameType`; unknown types are counted and ignored |
/// | body | the rest | |
package enum Frame {
    /// The cluster versions that this release supports, on links, in datagrams and on the disk (`ClusterVersion`).
    package static let protocols: Versions = 12...13
    /// The maximum frame size. A larger frame closes the link.
    package static let maximumBytes = 16 << 20

    /// Starts a frame and returns its offset. The caller appends the body next.
    static func begin(_ type: FrameType, into out: inout [UInt8]) -> Int {
        let start = out.count
        out.append(atMost: 5) { header in
            header.append(littleEndian: UInt32(0))
            header.append(type.rawValue)
        }
        return start
    }

    /// Ends a frame: fills in the checksum and returns the range of the frame.
    static func end(_ start: Int, into out: inout [UInt8]) -> Range<Int> {
        out.withUnsafeMutableBytes { bytes in
            let sum = XXH64.hash(UnsafeRawBufferPointer(rebasing: bytes[(start + 4)...]), seed: 0)
            bytes.storeBytes(of: UInt32(truncatingIfNeeded: sum).littleEndian, toByteOffset: start, as: UInt32.self)
        }
        return start..<out.count
    }

    /// Checks a frame, and returns its type, or nil for an unknown one, and a cursor at its body.
    static func open(_ bytes: RawSpan) throws(DecodeError) -> (FrameType?, ByteCursor) {
        var cursor = ByteCursor(bytes)
        let sum = try cursor.u32(bytes)
        guard UInt32(truncatingIfNeeded: XXH64.hash(bytes.extracting(4..<bytes.byteCount))) == sum else {
            throw .badChecksum
        }
        let type = FrameType(rawValue: try cursor.u8(bytes))
        return (type, cursor)
    }
}

/// The first frame on a link, from both sides.
///
/// It holds the running hash of each log, so that both sides notice a fork before they exchange entries. Fields that a
/// newer version appends are skipped. Magic, protocol range, cluster and replica come first in every version. If the
/// peer shares no version with this node, nothing else is read.
package struct Hello: Sendable {
    /// "HYPH" as a little-endian number.
    static let magic: UInt32 = 0x4850_5948

    /// The name of the sender's cluster.
    package var cluster: String
    /// Nil if the sender belongs to no cluster yet.
    package var clusterID: ClusterID?
    /// The sender: replica, versions, addresses, incarnation, nonce, and admission, and whether it is durable or impaired.
    package var member: Member
    /// The secret token that datagrams to the sender must carry (`Membership.cookie`).
    package var cookie: UInt64 = 0
    /// The sender's wall clock, in milliseconds.
    package var clockMs: UInt64 = 0
    /// The highest hybrid timestamp that the sender has issued or seen.
    package var lastTime: UInt64 = 0
    /// The sender's connection counter. It lets both ends agree on which of two connections is newer.
    package var serial: UInt64 = 0
    /// When the sender's process started, by its wall clock, in milliseconds. Of two processes under one id, the later
    /// one takes a new id.
    package var startedMs: UInt64 = 0
    /// The log that the sender writes. Version vectors list it only after its first entry.
    package var ownLog: ReplicaID?
    /// The last sequence number of the sender's own log.
    package var head: UInt64 = 0
    /// How far the sender has applied each log.
    package var vector = VersionVector()
    /// The running hash of each log in `vector`, in the same order.
    package var hashes: [UInt64] = []
    /// Whether `vector` covers entries that the sender has skipped. A `skipped` frame then follows.
    var hasSkipped = false
    /// Whether the sender's disk has lost entries, so that `vector` may describe only a part of its state.
    var isRecovering = false
    /// The sender's `ReplicatedLog.evicted`. It is encoded, and announced by a flag, only if it is not empty.
    var evicted = VersionVector()
    /// Nil if the sender admits new members. Otherwise it is announced by a flag.
    var fullRoster: FullRoster?

    package var protocols: Versions {
        get { member.protocols }
        set { member.protocols = newValue }
    }

    func encode(into out: inout [UInt8]) {
        out.append(littleEndian: Self.magic)
        out.append(versions: protocols)
        out.append(text: cluster)
        out.append(replica: member.replica)
        ClusterID.encode(clusterID, into: &out)
        out.append(varint: member.incarnation.epoch)
        out.append(varint: UInt64(member.incarnation.counter))
        out.append(littleEndian: member.nonce)
        out.append(littleEndian: cookie)
        let skippedFlag: UInt8 = hasSkipped ? 4 : 0
        let evictedFlag: UInt8 = evicted.entries.isEmpty ? 0 : 8
        let recoveringFlag: UInt8 = isRecovering ? 32 : 0
        let fullFlag: UInt8 = fullRoster == nil ? 0 : 64
        let contents: UInt8 = skippedFlag | evictedFlag | recoveringFlag | fullFlag | (member.statesVersion ? 16 : 0)
        out.append((member.isDurable ? 1 : 0) | (member.isImpaired ? 2 : 0) | contents)
        out.append(member.admission.byte)
        out.append(text: member.name)
        out.append(text: member.http)
        member.gossip.encode(into: &out)
        out.append(littleEndian: clockMs)
        out.append(littleEndian: lastTime)
        out.append(littleEndian: startedMs)
        out.append(varint: serial)
        out.append(varint: 0)  // Reserved.
        out.append(replica: ownLog ?? member.replica)
        out.append(varint: head)
        vector.encode(into: &out)
        for hash in hashes { out.append(littleEndian: hash) }
        if evictedFlag != 0 { evicted.encode(into: &out) }
        if member.statesVersion { member.encodeVersion(into: &out) }
        fullRoster?.encode(into: &out)
    }

    /// Decodes a hello for a node that supports the versions `mine`. Throws if the frame is malformed.
    init(
        _ cursor: inout ByteCursor, _ bytes: RawSpan, speaking mine: Versions = Frame.protocols
    ) throws(DecodeError) {
        guard try cursor.u32(bytes) == Self.magic else { throw .badValue(field: "magic") }
        let protocols = try cursor.versions(bytes)
        cluster = try cursor.text(bytes, limit: 256)
        let replica = try cursor.replica(bytes)
        guard protocols.overlaps(mine) else {
            member = Member(
                replica: replica, name: "", gossip: Address(ipv4: 0, port: 0), incarnation: Incarnation(epoch: 0),
                protocols: protocols)
            return
        }
        clusterID = try ClusterID.decode(&cursor, bytes)
        let epoch = try cursor.varint(bytes)
        let counter = UInt32(truncatingIfNeeded: try cursor.varint(bytes))
        let nonce = try cursor.u64(bytes)
        cookie = try cursor.u64(bytes)
        let (flags, admission) = (try cursor.u8(bytes), try Admission(byte: try cursor.u8(bytes)))
        let name = try cursor.text(bytes, limit: Member.nameLimit)
        let http = try cursor.text(bytes, limit: Member.httpLimit)
        member = Member(
            replica: replica, name: name, gossip: try Address(&cursor, bytes), http: http,
            incarnation: Incarnation(epoch: epoch, counter: counter), isDurable: flags & 1 != 0, nonce: nonce,
            protocols: protocols)
        (member.admission, member.isImpaired) = (admission, flags & 2 != 0)
        hasSkipped = flags & 4 != 0
        isRecovering = flags & 32 != 0
        clockMs = try cursor.u64(bytes)
        lastTime = try cursor.u64(bytes)
        startedMs = try cursor.u64(bytes)
        serial = try cursor.varint(bytes)
        _ = try cursor.varint(bytes)  // Reserved.
        ownLog = try cursor.replica(bytes)
        head = try cursor.varint(bytes)
        guard head < VersionVector.sequences.upperBound else { throw .badValue(field: "head") }
        vector = try VersionVector(&cursor, bytes)
        for _ in vector.entries { hashes.append(try cursor.u64(bytes)) }
        if flags & 8 != 0 { evicted = try VersionVector(&cursor, bytes) }
        if flags & 16 != 0 { try member.decodeVersion(&cursor, bytes) }
        if flags & 64 != 0 { fullRoster = try FullRoster(&cursor, bytes) }
    }

    /// The hello that this node sends.
    init(cluster: String, greeting: Mesh.Greeting, log: ReplicatedLog) {
        ownLog = log.me
        self.cluster = cluster
        member = greeting.member
        cookie = greeting.cookie
        clockMs = greeting.clockMs
        lastTime = greeting.lastTime
        startedMs = greeting.startedMs
        isRecovering = greeting.isRecovering
        fullRoster = greeting.fullRoster
        head = log.head(of: log.mine)
        vector = log.vector
        hasSkipped = !log.skipped.entries.isEmpty
        evicted = log.evicted
        for entry in vector.entries {
            hashes.append(log.knownSlot(of: entry.replica).map { log.hash(of: $0) } ?? 0)
        }
    }
}
