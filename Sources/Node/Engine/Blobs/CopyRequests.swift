import CRDT
import Gossip
import JSON

/// Finds out which peers have a write together with its blobs.
///
/// A peer confirms once it has applied the requester's version vector and has intact files. The order matters: the peer
/// has the reference by then, so it cannot collect a file that it has confirmed. Requests are soft state. The requester
/// repeats them until their deadline, and a peer forgets those that are no longer repeated.
struct CopyRequests: Sendable {
    static let repeatMs: UInt64 = 2_000
    static let maximumIncoming = 16_384

    struct Outgoing: Sendable {
        let digests: [BlobDigest]
        let vector: VersionVector
        let deadline: Instant
        var nextAttempt: Instant
        /// Confirmations that count once this node has applied their version vectors.
        var unread: [ReplicaID: VersionVector] = [:]
        var holders: Set<ReplicaID> = []
    }

    struct Incoming: Sendable {
        let peer: ReplicaID
        let ticket: BlobTicket
        let digests: [BlobDigest]
        let vector: VersionVector
        var deadline: Instant
    }

    var outgoing: [BlobTicket: Outgoing] = [:]
    var incoming: [Incoming] = []
    /// Increases whenever a count of copies may have risen.
    var version: UInt64 = 0
    /// The request by which a leaving node learns that a peer has all of its blobs.
    var departure: BlobTicket?
    /// Whether a request or a confirmation waits for log entries.
    var awaitsEntries = false

    var isIdle: Bool { outgoing.isEmpty && incoming.isEmpty }
}

enum CopyFrame: Equatable {
    /// An empty list of digests means all blobs that the receiver refers to.
    case request(BlobTicket, VersionVector, [BlobDigest], largestBytes: UInt64)
    case confirmation(BlobTicket, VersionVector)
    /// The sender is behind (`BacklogComparison`).
    case backlog(startedMs: UInt64)

    func encode(into out: inout [UInt8]) {
        switch self {
        case .request(let ticket, let vector, let digests, let largestBytes):
            out.append(0)
            out.append(varint: ticket.rawValue)
            vector.encode(into: &out)
            out.append(varint: largestBytes)
            for digest in digests { out += digest.bytes }
        case .confirmation(let ticket, let vector):
            out.append(1)
            out.append(varint: ticket.rawValue)
            vector.encode(into: &out)
        case .backlog(let startedMs):
            out.append(2)
            out.append(varint: startedMs)
        }
    }

    init(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        switch try cursor.u8(bytes) {
        case 0:
            let (ticket, vector) = (BlobTicket(try cursor.varint(bytes)), try VersionVector(&cursor, bytes))
            let largestBytes = try cursor.varint(bytes)
            var digests: [BlobDigest] = []
            while cursor.remaining > 0 { digests.append(try BlobDigest(&cursor, bytes)) }
            self = .request(ticket, vector, digests, largestBytes: largestBytes)
        case 1: self = .confirmation(BlobTicket(try cursor.varint(bytes)), try VersionVector(&cursor, bytes))
        case 2: self = .backlog(startedMs: try cursor.varint(bytes))
        default: throw .badValue(field: "kind")
        }
    }
}

extension BlobStore {
    /// Whether this node has these blobs or, without any, all that it refers to and can get.
    fileprivate func holdsAll(_ digests: [BlobDigest]) -> Bool {
        digests.isEmpty ? table.missingCount <= lost.count : digests.allSatisfy(holds)
    }

    /// The nodes that have confirmed a request, including `me` if it has the blobs; nil once the request has ended.
    func holders(_ ticket: BlobTicket, me: ReplicaID) -> Set<ReplicaID>? {
        copies.outgoing[ticket].map { holdsAll($0.digests) ? $0.holders.union([me]) : $0.holders }
    }
}

extension BlobStore {
    /// Asks the peers to confirm these blobs, and all entries that this node has applied.
    mutating func requestCopies(
        of digests: [BlobDigest], until deadline: Instant, now: Instant, _ kernel: borrowing Kernel
    ) -> BlobTicket {
        let ticket = newTicket()
        copies.outgoing[ticket] = CopyRequests.Outgoing(
            digests: digests, vector: kernel.cluster.log.vector, deadline: deadline, nextAttempt: now)
        schedule()
        return ticket
    }

    mutating func receive(copyFrame frame: CopyFrame, from peer: ReplicaID, _ reaction: inout Reaction) {
        schedule()
        switch frame {
        case .backlog(let startedMs): comparison.noteReport(of: peer, startedMs: startedMs, now: reaction.now)
        case .confirmation(let ticket, let vector): copies.outgoing[ticket]?.unread[peer] = vector
        case .request(let ticket, let vector, let digests, let largestBytes):
            let deadline = reaction.now.advanced(milliseconds: 2 * CopyRequests.repeatMs)
            if let at = copies.incoming.firstIndex(where: { $0.ticket == ticket && $0.peer == peer }) {
                copies.incoming[at].deadline = deadline
            } else if copies.incoming.count < CopyRequests.maximumIncoming {
                copies.incoming.append(
                    .init(peer: peer, ticket: ticket, digests: digests, vector: vector, deadline: deadline))
            }
            guard listing == .done else { return }
            for digest in digests where !holds(digest) {
                fetches.hurry(digest, holder: peer, bytes: largestBytes)
            }
        }
    }

    mutating func advanceCopyRequests(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        copies.awaitsEntries = false
        for request in exchange(&copies.incoming, with: []) where reaction.now < request.deadline {
            guard hasReadOrAwaits(request.vector, kernel), holdsAll(request.digests) else {
                copies.incoming.append(request)
                continue
            }
            let frame = CopyFrame.confirmation(request.ticket, kernel.cluster.log.vector)
            kernel.send(.blobCopies, to: request.peer, &reaction, frame.encode)
        }
        let now = reaction.now
        let due = copies.outgoing.filter { !$0.value.unread.isEmpty || $0.value.nextAttempt <= now }
        for (ticket, request) in due.sorted(by: { $0.key < $1.key }) {
            copies.outgoing[ticket] = now < request.deadline ? advance(request, ticket, &kernel, &reaction) : nil
        }
    }

    private mutating func advance(
        _ request: CopyRequests.Outgoing, _ ticket: BlobTicket, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> CopyRequests.Outgoing {
        var request = request
        for (peer, vector) in request.unread where hasReadOrAwaits(vector, kernel) {
            request.unread[peer] = nil
            request.holders.insert(peer)
            copies.version += 1
            notices.append(.copied(ticket))
            if ticket == copies.departure { kernel.departure.postpone(to: reaction.now, for: BlobStore.self) }
        }
        guard request.nextAttempt <= reaction.now else { return request }
        request.nextAttempt = reaction.now.advanced(milliseconds: CopyRequests.repeatMs)
        let largest = request.digests.map { table[$0].size }.max() ?? 0
        let frame = CopyFrame.request(ticket, request.vector, request.digests, largestBytes: UInt64(clamping: largest))
        for peer in kernel.cluster.mesh.linkedPeers where !request.holders.contains(peer) && request.unread[peer] == nil
        {
            kernel.send(.blobCopies, to: peer, &reaction, frame.encode)
        }
        return request
    }

    private mutating func hasReadOrAwaits(_ vector: VersionVector, _ kernel: borrowing Kernel) -> Bool {
        if kernel.cluster.log.hasRead(vector) { return true }
        copies.awaitsEntries = true
        return false
    }

    /// Delays this node's departure until a peer has its blobs.
    mutating func handOver(now: Instant, _ kernel: inout Kernel) {
        guard table.live.count > 0, !kernel.cluster.mesh.linkedPeers.isEmpty, copies.departure == nil else {
            return
        }
        let deadline = now.advanced(milliseconds: Departure.longestPostponementMs)
        copies.departure = requestCopies(of: [], until: deadline, now: now, kernel)
        kernel.departure.postpone(to: deadline, for: BlobStore.self)
    }
}
