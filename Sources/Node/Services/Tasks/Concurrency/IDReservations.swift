import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Keeps two nodes of a healthy cluster from starting work under the same id.
///
/// Before a node creates a task or an execution whose id the client has chosen, it reserves the id at the id's
/// coordinator. A second node is refused, waits for the first one's document, and then handles its request as a retry.
/// The request is not forwarded, so the work is still written and coordinated by the node that has received it.
///
/// Reservations are kept only in memory, and availability comes first: a node continues without one if the coordinator is
/// unreachable or silent. Two starts then merge as after a partition.
///
/// A frame is the byte of a `Message`, followed by the name of the document.
package struct IDReservations: Service {
    private enum Message: UInt8 { case request, granted, taken }

    private struct Request: Sendable {
        /// The time of the last response, or before that of the first attempt.
        var heardAt: Instant
        var nextAttempt: Instant
        var isGranted = false
    }

    static let frame = Frame.FrameType(rawValue: 41)
    private static let retryMs: UInt64 = 100
    /// How long a node waits for a response, and how long it may use a reservation.
    private static let patienceMs: UInt64 = 1_000
    /// How long a coordinator keeps a reservation. Its holder may have lost its client, or may have died.
    private static let reservedMs: UInt64 = 3_000
    /// How long a client waits for a document that another node is known to create.
    private static let waitMs = 5_000
    /// How long a silent coordinator is not waited for. The failure detector takes over in the meantime.
    private static let silenceMs: UInt64 = 5_000

    /// By document: the reservations that this node has granted, and those that it has requested.
    private var reservations: [Name: (node: ReplicaID, until: Instant)] = [:]
    private var requests: [Name: Request] = [:]
    private var silentUntil: [ReplicaID: Instant] = [:]
    private var nextSweep = Instant(microseconds: 0)

    package init() {}

    /// Nil if this node may create the document now. Otherwise the handler must return this response, and runs again later.
    package static func wait<Body>(toCreate id: Name, of kind: DocumentKind, _ tx: inout Transaction) throws(NodeError)
        -> Response<Body>?
    {
        guard !tx.cluster.isOnlyMember else { return nil }
        try tx.checkMemory()
        let (document, coordinator) = (Name(kind.name(id)), tx.cluster.coordinator(of: id.text, preferred: nil))
        guard try !tx.with(Self.self, { $0.reserve(document, at: coordinator, &$1) }) else { return nil }
        return .retry(
            after: [.document(kind, id), granted(document)], orAt: tx.now.advanced(milliseconds: retryMs), ms: waitMs,
            else: .unavailable(
                "another node has accepted \(kind.rawValue) \(id.shown), which has not arrived here yet; retry with "
                    + "the same id"))
    }

    private static func granted(_ document: Name) -> WaitKey { .condition("id reserved", document) }

    /// Returns whether this node may continue.
    private mutating func reserve(_ document: Name, at coordinator: ReplicaID, _ tx: inout Transaction) -> Bool {
        let now = tx.now
        sweep(now)
        guard coordinator != tx.cluster.me else { return decide(document, for: coordinator, tx) == .granted }
        var request = requests.removeValue(forKey: document) ?? Request(heardAt: now, nextAttempt: now)
        let isOld = now.milliseconds(since: request.heardAt) >= Self.patienceMs
        if request.isGranted, !isOld { return true }
        if request.isGranted {
            request = Request(heardAt: now, nextAttempt: now)
        } else if isOld {
            silentUntil[coordinator] = now.advanced(milliseconds: Self.silenceMs)
        }
        if request.nextAttempt <= now {
            guard Self.send(.request, document, to: coordinator, &tx) else { return true }
            request.nextAttempt = now.advanced(milliseconds: Self.retryMs)
        }
        guard silentUntil[coordinator] == nil, tx.cluster.member(coordinator)?.state == .alive else { return true }
        requests[document] = request
        return false
    }

    private mutating func decide(_ document: Name, for node: ReplicaID, _ tx: borrowing Transaction) -> Message {
        if tx.documents.exists(document.text) { return .taken }
        if let held = reservations[document], held.node != node, tx.now < held.until { return .taken }
        reservations[document] = (node, tx.now.advanced(milliseconds: Self.reservedMs))
        return .granted
    }

    /// Drops the entries that have expired, and the requests that no client repeats.
    private mutating func sweep(_ now: Instant) {
        guard nextSweep <= now else { return }
        nextSweep = now.advanced(milliseconds: Self.patienceMs / 4)
        reservations = reservations.filter { now < $0.value.until }
        requests = requests.filter { now < $0.value.nextAttempt.advanced(milliseconds: Self.patienceMs / 2) }
        silentUntil = silentUntil.filter { now < $0.value }
    }

    @discardableResult
    private static func send(_ message: Message, _ document: Name, to peer: ReplicaID, _ tx: inout Transaction) -> Bool
    {
        tx.cluster.send(frame, to: peer) { $0 += [message.rawValue] + document.bytes }
    }

    /// Once a document exists, it keeps its id by itself.
    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        guard !reservations.isEmpty || !requests.isEmpty, case .document(let kind, let id) = change else { return }
        let document = Name(kind.name(id))
        if tx.documents.exists(document.text) { (reservations[document], requests[document]) = (nil, nil) }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        if case .linked(let peer, _) = occurrence { silentUntil[peer] = nil }
        guard case .frame(Self.frame, let peer, let bytes) = occurrence else { return }
        guard let message = bytes.first.flatMap(Message.init), bytes.count <= 1 + DocumentMap.maximumNameBytes else {
            return tx.cluster.closeLink(to: peer, "malformed frame about the reservation of an id")
        }
        let document = Name(bytes: bytes.dropFirst())
        switch message {
        case .request:
            sweep(tx.now)
            Self.send(decide(document, for: peer, tx), document, to: peer, &tx)
        case .granted, .taken:
            silentUntil[peer] = nil
            requests[document]?.heardAt = tx.now
            requests[document]?.isGranted = message == .granted
            if message == .granted { tx.wake(Self.granted(document)) }
        }
    }
}
