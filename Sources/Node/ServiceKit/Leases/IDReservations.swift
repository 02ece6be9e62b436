import CRDT
import Engine
import Gossip
import JSON

/// Keeps two nodes of a healthy cluster from creating something under the same id.
///
/// Before a node creates a task, an execution or a chat whose id the client has chosen, it reserves the id at the id's
/// coordinator. A second node is refused, waits for the first one's document, and then handles its request as a retry.
/// The request is not forwarded, so the work is still written and coordinated by the node that has received it.
///
/// While members change, two nodes may choose different coordinators. At least one of them has then just seen a change,
/// and that one *claims* the id from all its peers instead (Ricart, Agrawala, 1981). A peer that grants a claim does not
/// create the document, even with a reservation. Of two nodes that claim, the one with the lower id wins.
///
/// All this is kept only in memory, and availability comes first: a node does not wait for a peer that is unreachable or
/// silent. Two starts may then merge as after a partition.
///
/// A frame is the byte of a `Message`, followed by the name of the document.
package struct IDReservations: Service, ~Copyable {
    private enum Message: UInt8 { case reserve, claim, reserved, yielded, taken }

    private struct Request: Sendable {
        /// `reserve` or `claim`.
        let message: Message
        let startedAt: Instant
        var nextAttempt: Instant
        var grantedBy: Set<ReplicaID> = []
        /// By peer: the time of the first attempt since its last response.
        var unanswered: [ReplicaID: Instant] = [:]

        init(_ message: Message, at now: Instant) { (self.message, startedAt, nextAttempt) = (message, now, now) }
    }

    private static let retryMs: UInt64 = 100
    /// How long a node waits for a response.
    private static let patienceMs: UInt64 = 1_000
    /// How long a node may use a grant, and how long its peer keeps to it. The node may have lost its client, or have died.
    private static let usableMs: UInt64 = 2_000, grantedMs: UInt64 = 3_000
    /// How long a client waits for a document that another node is known to create.
    private static let waitMs = 5_000
    /// How long a silent peer is not waited for. The failure detector takes over in the meantime.
    private static let silenceMs: UInt64 = 5_000
    /// How long nodes may disagree about coordinators after a change.
    private static let disagreementMs: UInt64 = 5_000

    /// By document: the reservations and the claims that this node has granted, and its own requests.
    private var reservations: [Name: (node: ReplicaID, until: Instant)] = [:]
    private var yieldedUntil: [Name: Instant] = [:]
    private var requests: [Name: Request] = [:]
    private var silentUntil: [ReplicaID: Instant] = [:]
    private var claimsUntil = Instant(microseconds: 0), nextSweep = Instant(microseconds: 0)

    package init() {}

    /// Nil if this node may create the document now.
    package static func wait<Body>(
        toCreate id: Name, of kind: DocumentKind, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Body>? {
        let (document, coordinator) = (Name(kind.name(id)), tx.cluster.coordinator(of: id.text, preferred: nil))
        guard try !tx.with(Self.self, { $0.acquire(document, at: coordinator, &$1) }) else { return nil }
        return .retry(
            after: [.document(kind, id), granted(document)], orAt: tx.now.advanced(milliseconds: retryMs), ms: waitMs,
            else: .unavailable(
                "another node has accepted \(kind.rawValue) \(id.shown), which has not arrived here yet; retry with "
                    + "the same id"))
    }

    private static func granted(_ document: Name) -> WaitKey { .condition("id reserved", document) }

    // MARK: - Requesting

    /// Whether this node has just started, and has yet to meet a member. Neither would ask the other for the id.
    private static func awaitsLinks(_ tx: borrowing Transaction) -> Bool {
        guard tx.now.milliseconds(since: tx.cluster.awakeSince) < patienceMs else { return false }
        return !tx.cluster.availability.roster.isSubset(of: tx.cluster.linkedPeers + [tx.cluster.me])
    }

    /// Returns whether this node may continue.
    private mutating func acquire(_ document: Name, at coordinator: ReplicaID, _ tx: inout Transaction) -> Bool {
        let now = tx.now
        sweep(now)
        guard yieldedUntil[document] == nil, !Self.awaitsLinks(tx) else { return false }
        let earlier = requests.removeValue(forKey: document)
        let claims = earlier?.message == .claim || now < claimsUntil
        var request = Request(claims ? .claim : .reserve, at: now)
        if let earlier, earlier.message == request.message, now.milliseconds(since: earlier.startedAt) < Self.usableMs {
            request = earlier
        }
        let (peers, isDue) = (claims ? tx.cluster.linkedPeers : [coordinator], request.nextAttempt <= now)
        if isDue { request.nextAttempt = now.advanced(milliseconds: Self.retryMs) }
        var isWaiting = false
        for peer in peers where !request.grantedBy.contains(peer) {
            if peer == tx.cluster.me {
                isWaiting = reserve(document, for: peer, tx) == .taken
                continue
            }
            if isDue {
                guard Self.send(request.message, document, to: peer, &tx) else { continue }
                request.unanswered[peer] = request.unanswered[peer] ?? now
            }
            if now.milliseconds(since: request.unanswered[peer] ?? now) >= Self.patienceMs {
                silentUntil[peer] = now.advanced(milliseconds: Self.silenceMs)
            }
            if silentUntil[peer] == nil, tx.cluster.member(peer)?.state != .suspect { isWaiting = true }
        }
        if isWaiting { requests[document] = request }
        return !isWaiting
    }

    private mutating func receive(
        _ response: Message, about document: Name, from peer: ReplicaID, _ tx: inout Transaction
    ) {
        silentUntil[peer] = nil
        guard var request = requests[document] else { return }
        request.unanswered[peer] = nil
        if response == (request.message == .claim ? .yielded : .reserved) {
            request.grantedBy.insert(peer)
            tx.wake(Self.granted(document))
        }
        requests[document] = request
    }

    // MARK: - Granting

    private mutating func reserve(_ document: Name, for node: ReplicaID, _ tx: borrowing Transaction) -> Message {
        if tx.documents.exists(document.text) { return .taken }
        if let held = reservations[document], held.node != node { return .taken }
        reservations[document] = (node, tx.now.advanced(milliseconds: Self.grantedMs))
        return .reserved
    }

    private mutating func giveWay(_ document: Name, to peer: ReplicaID, _ tx: borrowing Transaction) -> Message {
        if tx.documents.exists(document.text) { return .taken }
        if requests[document]?.message == .claim, tx.cluster.me < peer { return .taken }
        (requests[document], yieldedUntil[document]) = (nil, tx.now.advanced(milliseconds: Self.grantedMs))
        return .yielded
    }

    /// Drops the entries that have expired, and the requests that no client repeats.
    private mutating func sweep(_ now: Instant) {
        guard nextSweep <= now else { return }
        nextSweep = now.advanced(milliseconds: Self.patienceMs / 4)
        reservations = reservations.filter { now < $0.value.until }
        yieldedUntil = yieldedUntil.filter { now < $0.value }
        requests = requests.filter { now < $0.value.nextAttempt.advanced(milliseconds: Self.patienceMs / 2) }
        silentUntil = silentUntil.filter { now < $0.value }
    }

    @discardableResult
    private static func send(_ message: Message, _ document: Name, to peer: ReplicaID, _ tx: inout Transaction) -> Bool
    {
        tx.cluster.send(.idReservation, to: peer) { $0 += [message.rawValue] + document.bytes }
    }

    package static let interests = Interests(frames: [.idReservation])

    /// A reserved id can belong to a document of any kind.
    package var followsEverything: Bool { !reservations.isEmpty || !requests.isEmpty || !yieldedUntil.isEmpty }

    /// Once a document exists, it keeps its id by itself.
    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        guard case .document(let kind, let id) = change else { return }
        let document = Name(kind.name(id))
        guard tx.documents.exists(document.text) else { return }
        (reservations[document], requests[document], yieldedUntil[document]) = (nil, nil, nil)
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .linked(let peer, _), .unlinked(let peer):
            silentUntil[peer] = nil
            fallthrough
        case .membersChanged: claimsUntil = tx.now.advanced(milliseconds: Self.disagreementMs)
        case .frame(.idReservation, let peer, let bytes):
            guard let message = bytes.first.flatMap(Message.init), bytes.count <= 1 + DocumentMap.maximumNameBytes
            else {
                return tx.cluster.closeLink(to: peer, "malformed frame about the reservation of an id")
            }
            let document = Name(bytes: bytes.dropFirst())
            sweep(tx.now)
            switch message {
            case .reserve: Self.send(reserve(document, for: peer, tx), document, to: peer, &tx)
            case .claim: Self.send(giveWay(document, to: peer, tx), document, to: peer, &tx)
            case .reserved, .yielded, .taken: receive(message, about: document, from: peer, &tx)
            }
        default: break
        }
    }
}
