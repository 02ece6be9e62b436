import Glibc

/// One broadcast channel: a ring of frames, and the member connections that each read from it at their own position.
///
/// Members are stored as small values in manually managed memory, so that a delivery does not touch the connection's
/// object. This object is the sole owner of that memory, every access is limited by `count`, and `flush` calls no code
/// that could change the members.
final class Fanout {
    struct Member {
        var reader: FrameReader
        let socket: StreamSocket
        /// The connection's index in `ClientServer.connections`.
        let slot: Int32
        /// Whether broadcasts to this subscriber are paused, because its socket is full or because output queued for it
        /// alone must be sent first.
        var isHeld: Bool
    }

    /// The outcome of writing broadcasts. The arrays hold the indices of the connections whose sockets were full, whose
    /// writes failed, or that have fallen too far behind.
    struct FlushReport {
        var full: [Int32] = []
        var failed: [Int32] = []
        var slow: [Int32] = []
        /// The bytes written and the number of writes.
        var bytes = 0
        var sends = 0
        var isEmpty: Bool { full.isEmpty && failed.isEmpty && slow.isEmpty }
    }

    /// A ring grows to this size before it is flushed in the middle of a loop iteration.
    static var batchBytes: Int { 64 << 10 }

    let holding = ClientUsage.Holding()
    private(set) var ring: FrameRing
    private(set) var count = 0
    private var members: UnsafeMutablePointer<Member>
    private var capacity = 16
    /// How many unsent bytes a subscriber may have before it is dropped as too slow.
    private let budget: Int

    /// A companion channel for HTTP/1.0 members, which need the same messages without chunk framing.
    var bare: Fanout?
    /// The number of members, including those of `bare`.
    var totalCount: Int { count + (bare?.count ?? 0) }

    init(_ framing: Framing, budget: Int) {
        self.budget = budget
        ring = FrameRing(framing, smallest: 1 << 10)
        members = .allocate(capacity: capacity)
    }

    deinit {
        members.deinitialize(count: count)
        members.deallocate()
    }

    /// Whether the channel is in `ClientServer.dirtyChannels`.
    var isDirty = false

    /// Adds a member that receives all future messages, and returns its index.
    func add(_ socket: StreamSocket, slot: Int32, isHeld: Bool) -> Int32 {
        if count == capacity {
            let larger = UnsafeMutablePointer<Member>.allocate(capacity: capacity * 2)
            larger.moveInitialize(from: members, count: count)
            members.deallocate()
            members = larger
            capacity *= 2
        }
        (members + count).initialize(
            to: Member(reader: FrameReader(at: ring), socket: socket, slot: slot, isHeld: isHeld))
        count += 1
        return Int32(count - 1)
    }

    /// Removes a member by moving the last one to its index. Returns the connection slot of the moved member, if any.
    func remove(_ index: Int32) -> Int32? {
        let at = checked(index)
        count -= 1
        let last = (members + count).move()
        guard at < count else { return nil }
        members[at] = last
        return members[at].slot
    }

    private func checked(_ index: Int32) -> Int {
        precondition(index >= 0 && Int(index) < count, "a member's index is out of range")
        return Int(index)
    }

    func slot(_ index: Int) -> Int32 { members[checked(Int32(index))].slot }
    func setHeld(_ index: Int32, _ isHeld: Bool) { members[checked(index)].isHeld = isHeld }
    func pendingBytes(_ index: Int32) -> Int { Int(ring.head - members[checked(index)].reader.position) }

    /// The connection slot of the member that is furthest behind.
    var slowest: Int32? {
        UnsafeBufferPointer(start: members, count: count).min { $0.reader.position < $1.reader.position }?.slot
    }

    /// Moves the rest of a partly sent broadcast frame to the subscriber's own output `buffer`, so that anything
    /// appended to that buffer does not land in the middle of the frame.
    func takeFrameRest(_ index: Int32, into buffer: inout ByteBuffer) {
        let at = checked(index)
        guard members[at].reader.isInsideFrame else { return }
        take(members[at].reader.position, members[at].reader.frameEnd, into: &buffer)
        members[at].reader.skipFrame()
    }

    /// Moves all unsent bytes of a member to `buffer`.
    func takeRest(_ index: Int32, into buffer: inout ByteBuffer) {
        let at = checked(index)
        take(members[at].reader.position, ring.head, into: &buffer)
        members[at].reader.sentAll(to: ring.head)
    }

    private func take(_ start: UInt64, _ end: UInt64, into buffer: inout ByteBuffer) {
        let (first, second) = ring.pieces(start, to: end)
        buffer.append(first)
        buffer.append(second)
    }

    func hasCapacity(forMessage length: Int) -> Bool { ring.hasCapacity(forMessage: length) }

    func append(_ payload: borrowing RawSpan, mark: UInt64) { ring.append(payload, mark: mark) }

    /// Returns the tag (`mark`) that was passed to `broadcast` with the last message sent to a subscriber, or nil if
    /// none was sent after the ring position `start`. A partly sent message counts, because it will be completed.
    func mark(_ index: Int32, behind start: UInt64) -> UInt64? {
        let boundary = members[checked(index)].reader.boundary
        return boundary > start ? ring.mark(endingAt: boundary) : nil
    }

    /// Reports the subscribers whose unsent bytes would exceed `budget` with another message of this length. The caller
    /// must remove them and then call `release`.
    func findSlow(beforeMessage length: Int, into report: inout FlushReport) {
        let limit = max(0, budget - ring.framing.size(ofMessage: length))
        guard ring.held > limit else { return }
        for at in 0..<count where members[at].isHeld && Int(ring.head - members[at].reader.position) > limit {
            report.slow.append(members[at].slot)
        }
    }

    /// Discards the frames that have been sent to all members.
    func release() {
        var least = ring.head
        for at in 0..<count { least = min(least, members[at].reader.position) }
        ring.release(upTo: least)
    }

    /// Sends all unsent frames to every subscriber that is not paused, with one system call for each.
    func flush(into report: inout FlushReport) {
        let head = ring.head
        var least = head
        var sends = 0
        var bytes = 0
        let members = members
        for at in 0..<count {
            let member = members + at
            let position = member.pointee.reader.position
            if position == head { continue }
            if member.pointee.isHeld {
                if Int(head - position) > budget { report.slow.append(member.pointee.slot) }
            } else {
                let (first, second) = ring.pieces(position, to: head)
                let sent = member.pointee.socket.send(first, second)
                sends += 1
                bytes += sent ?? 0
                if let sent, sent == Int(head - position), !member.pointee.socket.hasUnsent {
                    member.pointee.reader.sentAll(to: head)
                    continue
                }
                member.pointee.isHeld = true
                if let sent {
                    member.pointee.reader.sent(sent, of: ring)
                    report.full.append(member.pointee.slot)
                } else {
                    report.failed.append(member.pointee.slot)
                }
            }
            least = min(least, member.pointee.reader.position)
        }
        report.sends += sends
        report.bytes += bytes
        ring.release(upTo: least)
    }

    /// Sends the pending frames to one member. Returns whether all were sent, or nil if the connection has failed.
    func flush(_ index: Int32, bytes: inout Int) -> Bool? {
        let at = checked(index)
        let position = members[at].reader.position
        if position == ring.head { return true }
        let (first, second) = ring.pieces(position, to: ring.head)
        guard let sent = members[at].socket.send(first, second) else { return nil }
        bytes += sent
        if sent == first.count + second.count {
            members[at].reader.sentAll(to: ring.head)
            return !members[at].socket.hasUnsent
        }
        members[at].reader.sent(sent, of: ring)
        return false
    }

    /// Shrinks the ring again after it grew for slow members.
    func releaseUnused() {
        release()
        ring.shrink()
    }
}
