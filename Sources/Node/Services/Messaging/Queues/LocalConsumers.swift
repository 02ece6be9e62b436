import CRDT
import Engine
import Gossip
import JSON

/// How a consumer's events are acknowledged.
package enum AckMode: Sendable {
    case byClient
    /// An event is acknowledged automatically once it has been written to the client's socket.
    case onceSent
    /// The adapter that sends the events acknowledges them (`ConsumerAdapter`).
    case byAdapter
}

/// The consumers of one queue group that are connected to this node, and their in-flight events.
///
/// Several coordinators assign events to the same consumer, so its limit is enforced here. An event over the limit is
/// returned to its coordinator, which is notified when capacity frees up.
struct LocalConsumers: Sendable {
    /// The maximum number of remembered acknowledgements, and of remembered failed attempts. Acknowledgements are
    /// resent over new links, and when a coordinator is gone.
    static let maximumRecent = 2_048

    enum Effect: Equatable {
        case send(ReplicaID, GroupMessage)
        /// Send this event to its consumer as soon as this node has replicated it, then call `sent`.
        case deliver(EntryKey)
        /// Call `emptied` once the session's pending output has left this process.
        case notify(SessionID)
    }

    /// An event that is assigned to a local consumer and not yet acknowledged.
    struct Delivery: Equatable, Sendable {
        var coordinator: ReplicaID
        var attempt: UInt32
        let session: SessionID
        var until: Instant
        /// Nil until the event was sent.
        var event: EventKey?
    }

    struct Consumer: Sendable {
        var limit: Int
        let acks: AckMode
        /// The client's connection is applying backpressure.
        var isFull = false
        var inFlight = 0
        /// For consumers whose events are acknowledged once they are written to the socket (`AckMode.onceSent`).
        /// `leaving` has the events of the socket write that is being awaited, and `following` those sent after it.
        var leaving: [EntryKey] = []
        var following: [EntryKey] = []
        /// Coordinators whose events were rejected and that wait for capacity, in order.
        var waiting: [ReplicaID] = []
        /// Coordinators that assume this consumer is full because it rejected one of their events. They must be told
        /// when it has capacity again.
        var underestimating: Set<ReplicaID> = []
    }

    private(set) var consumers: [SessionID: Consumer] = [:]
    private(set) var deliveries: [EntryKey: Delivery] = [:]
    private var keys: [UUID: EntryKey] = [:]
    private var expiries = ChunkedQueue<AckDeadline>()
    /// The most recent acknowledgements, each with the event's coordinator.
    private(set) var recent: [(key: EntryKey, coordinator: ReplicaID)] = []
    private var recentKeys: Set<EntryKey> = []
    /// The last attempt number of each event that a local consumer received but did not acknowledge. `failedOrder` is
    /// the eviction order.
    private var failed: [EntryKey: UInt32] = [:]
    private var failedOrder = ChunkedQueue<EntryKey>()

    /// When `expire` is due.
    var wake: Instant? { expiries.oldest?.due }

    // MARK: - Consumers

    mutating func open(_ session: SessionID, limit: Int, _ acks: AckMode, into effects: inout [Effect]) {
        guard consumers[session] == nil else {
            consumers[session]?.limit = limit
            return makeSpace(session, into: &effects)
        }
        consumers[session] = Consumer(limit: limit, acks: acks)
    }

    /// Removes a consumer. The coordinators learn of this through `Presence`, so no message is sent.
    mutating func close(_ session: SessionID) {
        guard consumers.removeValue(forKey: session) != nil else { return }
        for (key, delivery) in deliveries where delivery.session == session { forget(key, delivery) }
    }

    mutating func setFull(_ session: SessionID, _ isFull: Bool, into effects: inout [Effect]) {
        consumers[session]?.isFull = isFull
        if !isFull { makeSpace(session, into: &effects) }
    }

    // MARK: - From the coordinators

    mutating func assign(
        _ key: EntryKey, attempt: UInt32, to session: SessionID, deadlineMs: UInt64, by coordinator: ReplicaID,
        now: Instant, into effects: inout [Effect]
    ) {
        // The event was already acknowledged, but the acknowledgement is in transit or was lost. Send it again.
        if recentKeys.contains(key) { return effects.append(.send(coordinator, .ack(key))) }
        // A local consumer has already failed this attempt or a later one: the assignment is a duplicate, or its
        // coordinator is unaware of another coordinator's attempts. Return it with the last attempt number.
        if deliveries[key] == nil, let last = failed[key], attempt <= last {
            return effects.append(.send(coordinator, .nack(key, attempt: last, delayMs: 0)))
        }
        guard let consumer = consumers[session] else {
            return effects.append(.send(coordinator, .reject(key, attempt: attempt, session, isGone: true)))
        }
        let until = now.advanced(milliseconds: deadlineMs)
        if let known = deliveries[key] {
            guard known.attempt < attempt else { return }
            if known.session == session {
                // The same consumer already has the event, so do not send it again. Only update its coordinator,
                // attempt number and deadline.
                deliveries[key]?.coordinator = coordinator
                deliveries[key]?.attempt = attempt
                deliveries[key]?.until = until
                expiries.append(AckDeadline(due: until, key: key))
                return
            }
            end(key, known, into: &effects)
        }
        guard consumer.inFlight < consumer.limit, !consumer.isFull else {
            if !consumer.waiting.contains(coordinator) { consumers[session]?.waiting.append(coordinator) }
            consumers[session]?.underestimating.insert(coordinator)
            return effects.append(.send(coordinator, .reject(key, attempt: attempt, session, isGone: false)))
        }
        deliveries[key] = Delivery(coordinator: coordinator, attempt: attempt, session: session, until: until)
        watch(AckDeadline(due: until, key: key))
        consumers[session]?.inFlight += 1
        effects.append(.deliver(key))
    }

    private mutating func watch(_ deadline: AckDeadline) {
        expiries.append(deadline)
        // Compact the queue. Most deadlines belong to events that were acknowledged long before.
        if expiries.count > 2 * deliveries.count + 4_096 {
            expiries = expiries.filter { deliveries[$0.key]?.until == $0.due }
        }
    }

    mutating func revoke(_ key: EntryKey, attempt: UInt32, into effects: inout [Effect]) {
        guard let delivery = deliveries[key], delivery.attempt <= attempt else { return }
        end(key, delivery, into: &effects)
    }

    /// Whether an event must wait, because an event of another topic is in flight with its id. Clients acknowledge by
    /// id, so one acknowledgement could otherwise finish the wrong event.
    func isAmbiguous(_ event: EventKey, for session: SessionID) -> Bool {
        guard let other = keys[event.id].flatMap({ deliveries[$0]?.event }) else { return false }
        return other != event && consumers[session]?.acks == .byClient
    }

    /// Records that an event was sent to its consumer.
    mutating func sent(_ key: EntryKey, _ event: EventKey, into effects: inout [Effect]) {
        guard let session = deliveries[key]?.session else { return }
        deliveries[key]?.event = event
        keys[event.id] = key
        guard let consumer = consumers[session], consumer.acks == .onceSent else { return }
        if consumer.leaving.isEmpty {
            consumers[session]?.leaving.append(key)
            effects.append(.notify(session))
        } else {
            consumers[session]?.following.append(key)
        }
    }

    // MARK: - From the consumers

    /// The entry of an event that was sent to a consumer here.
    func key(of id: UUID) -> EntryKey? { keys[id] }

    /// Moves the deadline of an event that a consumer here is still working on.
    mutating func renew(_ key: EntryKey, until: Instant, into effects: inout [Effect]) {
        guard let delivery = deliveries[key], delivery.until < until else { return }
        deliveries[key]?.until = until
        watch(AckDeadline(due: until, key: key))
        effects.append(.send(delivery.coordinator, .renew(key, attempt: delivery.attempt)))
    }

    /// Acknowledges an event. Returns false if no local consumer has it.
    mutating func ack(_ key: EntryKey, into effects: inout [Effect]) -> Bool {
        guard let delivery = deliveries[key] else { return false }
        remember(key, coordinator: delivery.coordinator)
        end(key, delivery, into: &effects)
        effects.append(.send(delivery.coordinator, .ack(key)))
        return true
    }

    mutating func remember(_ key: EntryKey, coordinator: ReplicaID) {
        guard recentKeys.insert(key).inserted else { return }
        recent.append((key, coordinator))
        // Trim in batches, because removing from the front moves all remaining entries.
        guard recent.count >= Self.maximumRecent + 256 else { return }
        for old in recent.prefix(256) { recentKeys.remove(old.key) }
        recent.removeFirst(256)
    }

    /// Returns an event to its coordinator for a retry. Returns false if no local consumer has it.
    mutating func nack(_ key: EntryKey, delayMs: UInt64, into effects: inout [Effect]) -> Bool {
        guard let delivery = deliveries[key] else { return false }
        end(key, delivery, into: &effects)
        effects.append(.send(delivery.coordinator, .nack(key, attempt: delivery.attempt, delayMs: delayMs)))
        return true
    }

    /// Returns an event that its consumer may not read, so that the coordinator tries the other consumers.
    mutating func returnUnreadable(_ key: EntryKey, into effects: inout [Effect]) {
        guard let delivery = deliveries[key] else { return }
        end(key, delivery, into: &effects)
        effects.append(.send(delivery.coordinator, .unreadable(key, attempt: delivery.attempt, delivery.session)))
    }

    /// Called when a session's pending output has been written to its socket. Acknowledges the events in that output,
    /// and waits for the next write if more events were sent in the meantime.
    mutating func emptied(_ session: SessionID, into effects: inout [Effect]) {
        guard let consumer = consumers[session], !consumer.leaving.isEmpty else { return }
        consumers[session]?.leaving = consumer.following
        consumers[session]?.following = []
        if !consumer.following.isEmpty { effects.append(.notify(session)) }
        for key in consumer.leaving where deliveries[key]?.session == session { _ = ack(key, into: &effects) }
    }

    /// Returns a session's in-flight events to their coordinators. Called when the client read too slowly and its
    /// pending output was dropped.
    mutating func overran(_ session: SessionID, into effects: inout [Effect]) {
        for key in deliveries.filter({ $0.value.session == session }).keys.sorted() {
            _ = nack(key, delayMs: 0, into: &effects)
        }
    }

    // MARK: - Links and time

    /// Resends recent acknowledgements over a new link, because frames may have been lost with the old one.
    func linked(_ node: ReplicaID, into effects: inout [Effect]) {
        for entry in recent where entry.coordinator == node { effects.append(.send(node, .ack(entry.key))) }
    }

    /// Sends recent acknowledgements whose coordinators are `gone` to all remaining `nodes`, since any of them may take
    /// over.
    func lost(_ gone: Set<ReplicaID>, _ nodes: [ReplicaID], into effects: inout [Effect]) {
        for entry in recent where gone.contains(entry.coordinator) {
            for node in nodes { effects.append(.send(node, .ack(entry.key))) }
        }
    }

    /// Removes events whose deadline has passed. Their coordinators have taken them back by now.
    mutating func expire(now: Instant, into effects: inout [Effect]) {
        while let expiry = expiries.oldest, expiry.due <= now {
            expiries.removeFirst()
            guard let delivery = deliveries[expiry.key], delivery.until == expiry.due else { continue }
            end(expiry.key, delivery, into: &effects)
        }
    }

    private mutating func forget(_ key: EntryKey, _ delivery: Delivery) {
        deliveries[key] = nil
        guard let id = delivery.event?.id else { return }
        if keys[id] == key { keys[id] = nil }
        guard !recentKeys.contains(key), failed.updateValue(delivery.attempt, forKey: key) == nil else { return }
        failedOrder.append(key)
        guard failedOrder.count > Self.maximumRecent else { return }
        failed[failedOrder[failedOrder.start]] = nil
        failedOrder.removeFirst()
    }

    private mutating func end(_ key: EntryKey, _ delivery: Delivery, into effects: inout [Effect]) {
        forget(key, delivery)
        consumers[delivery.session]?.inFlight -= 1
        makeSpace(delivery.session, into: &effects)
    }

    /// Notifies coordinators that a consumer has capacity.
    private mutating func makeSpace(_ session: SessionID, into effects: inout [Effect]) {
        guard let consumer = consumers[session], consumer.inFlight < consumer.limit, !consumer.isFull else { return }
        let room = consumer.limit - consumer.inFlight
        if !consumer.waiting.isEmpty {
            let served = consumer.waiting.prefix(room)
            for node in served {
                effects.append(.send(node, .free(session, room: max(1, room / consumer.waiting.count))))
            }
            consumers[session]?.waiting.removeFirst(served.count)
        } else if !consumer.underestimating.isEmpty, consumer.inFlight <= consumer.limit / 2 {
            for node in consumer.underestimating.sorted() {
                effects.append(.send(node, .free(session, room: room)))
            }
            consumers[session]?.underestimating.removeAll()
        }
    }
}
