import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The byte ranges of a message's parts. An absent part has an empty range.
struct SubjectMessage {
    let subject: Range<Int>
    let reply: Range<Int>
    /// The header block, from `NATS/1.0` through the empty line.
    let headers: Range<Int>
    let payload: Range<Int>
    var restriction: Restriction?

    /// The payload is the `data` of an event that not every subscriber may read. The values are flags of a forwarded message.
    enum Restriction: UInt8 {
        case deadLetter = 4, chatReview = 8, namedReaders = 12

        static let mask: UInt8 = 12
    }
}

/// The subscriptions and peers that match a subject.
struct SubjectReceivers: Sendable {
    /// Local subscriptions without a queue group.
    var everybody: [Int32] = []
    var queues: [(name: [UInt8], members: [Int32])] = []
    /// Peers that have a subscription without a queue group.
    var peers: [ReplicaID] = []
    /// Queue groups that have only remote members. Local members take precedence.
    var peerQueues: [(name: [UInt8], nodes: [ReplicaID])] = []

    var isEmpty: Bool { everybody.isEmpty && queues.isEmpty && peers.isEmpty && peerQueues.isEmpty }
    var hasQueues: Bool { !queues.isEmpty || !peerQueues.isEmpty }
    var receiverCount: Int { everybody.count + queues.count + peers.count + peerQueues.count }
}

/// Routing and delivery of messages.
extension Subjects {
    private static let maximumRoutes = 1_024
    /// The limit of unsent bytes on a peer link. Further messages are dropped, as they are for a slow client.
    private static let maximumUnsent = 8 << 20
    /// How long after startup older events are filtered out. The limit keeps a wrong clock from hiding events forever.
    private static let startupMs: UInt64 = 30_000
    static let inbox = Array("_INBOX.".utf8)

    /// Returns the receivers of a subject, from the cache if possible. Wildcards do not match the first two segments of
    /// `_INBOX.` and `$HYPHA.` subjects, so a subscriber has to name them explicitly.
    ///
    /// - Parameter silent: A publisher that has turned `echo` off. It must not count as the local member of a queue group.
    private mutating func route(_ subject: RawSpan, _ meter: Meter, without silent: SessionID? = nil)
        -> SubjectReceivers
    {
        if let known = routes.index(of: subject), silent == nil || routes.values[known].queues.isEmpty {
            meter.charge(steps: routes.values[known].receiverCount)
            return routes.values[known]
        }
        func begins(with start: [UInt8]) -> Bool {
            subject.byteCount > start.count && subject.extracting(0..<start.count).isEqual(to: start)
        }
        let isInbox = begins(with: Self.inbox)
        let named = isInbox || begins(with: Self.nodePrefix) ? 2 : 0
        var (found, foundPeers) = ([Int32](), [PeerInterest]())
        local.match(subject, named: named, into: &found)
        remote.match(subject, named: named, into: &foundPeers)
        meter.charge(steps: 4 * (found.count + foundPeers.count))
        let foundCount = found.count
        if let silent { found.removeAll { receivers[Int($0)].session == silent && !queue(of: $0).isEmpty } }
        var route = SubjectReceivers()
        // For each queue name: its index in `route.queues`, and in `route.peerQueues`.
        var places: [[UInt8]: Int] = [:]
        var peerPlaces: [[UInt8]: Int] = [:]
        for id in found.sorted() {
            let queue = queue(of: id)
            if queue.isEmpty {
                route.everybody.append(id)
            } else if let at = places[queue] {
                route.queues[at].members.append(id)
            } else {
                places[queue] = route.queues.count
                route.queues.append((queue, [id]))
            }
        }
        for interest in foundPeers.sorted(by: { $0.peer < $1.peer }) {
            if interest.queue.isEmpty {
                if route.peers.last != interest.peer { route.peers.append(interest.peer) }
            } else if let at = peerPlaces[interest.queue] {
                route.peerQueues[at].nodes.append(interest.peer)
            } else if places[interest.queue] == nil {
                peerPlaces[interest.queue] = route.peerQueues.count
                route.peerQueues.append((interest.queue, [interest.peer]))
            }
        }
        // A reply subject is normally used once, so it is not cached.
        if !isInbox, found.count == foundCount {
            // Evict a pseudo-random route, as `Cache` does. That type would need a copy of the subject for each lookup.
            if routes.count >= Self.maximumRoutes { routes.remove(at: Int(XXH64.hash(subject) % UInt64(routes.count))) }
            _ = routes.index(of: subject, default: route)
        }
        return route
    }

    /// Delivers a message to local subscribers and forwards it to interested peers. Returns whether it had a receiver.
    /// `silent` is its publisher, if that has turned `echo` off.
    @discardableResult
    mutating func pass(
        _ message: SubjectMessage, _ bytes: RawSpan, except silent: SessionID?, _ tx: inout Transaction
    ) -> Bool {
        let route = route(bytes.extracting(message.subject), tx.meter, without: silent)
        guard !route.isEmpty else { return false }
        var written = WrittenMessage(message)
        let hasSubscribers = deliver(&written, bytes, to: route, except: silent, &tx)
        guard !route.peers.isEmpty || !route.peerQueues.isEmpty else { return hasSubscribers }
        let chosen = choose(route.peerQueues)
        for peer in route.peers {
            forward(message, bytes, to: peer, forEverybody: true, chosen[peer] ?? [], &tx)
        }
        for (peer, queues) in chosen.sorted(by: { $0.key < $1.key }) where !route.peers.contains(peer) {
            forward(message, bytes, to: peer, forEverybody: false, queues, &tx)
        }
        return true
    }

    /// Delivers a message from the node itself to the matching subscriptions of one client.
    mutating func respond(
        _ message: SubjectMessage, _ bytes: RawSpan, to session: SessionID, _ tx: inout Transaction
    ) {
        var found = route(bytes.extracting(message.subject), tx.meter)
        removeClients(from: &found) { $0 != session }
        var written = WrittenMessage(message)
        _ = deliver(&written, bytes, to: found, except: nil, &tx)
    }

    private func removeClients(from route: inout SubjectReceivers, where isExcluded: (SessionID) -> Bool) {
        route.everybody.removeAll { isExcluded(receivers[Int($0)].session) }
        for at in route.queues.indices { route.queues[at].members.removeAll { isExcluded(receivers[Int($0)].session) } }
        route.queues.removeAll { $0.members.isEmpty }
    }

    /// Removes the clients of this node that may not read a restricted message.
    private func hide(
        _ message: SubjectMessage, _ bytes: RawSpan, from route: inout SubjectReceivers, _ tx: borrowing Transaction
    ) {
        func caller(_ session: SessionID) -> Caller { clients[session]?.caller ?? Caller.nobody }
        let data = bytes.extracting(message.payload)
        switch message.restriction {
        case nil: break
        case .deadLetter:
            guard let event = EnclosedEvent(in: data) else { return }
            removeClients(from: &route) { !tx.events.mayRead(enclosed: event, in: data, for: caller($0)) }
        case .chatReview:
            let reviewers = ChatReview.reviewers(in: data)
            removeClients(from: &route) { caller($0).grants?.allowsActing(asAnyOf: reviewers) == false }
        case .namedReaders:
            // The payload lacks the list of readers, so a client needs `act agent >`.
            removeClients(from: &route) { caller($0).grants?.allows(.act, .agent, all: .everything) == false }
        }
    }

    /// Delivers a message to the local subscriptions without a queue group, and to one member of each local queue
    /// group. Returns whether there was a receiver.
    private mutating func deliver(
        _ message: inout WrittenMessage, _ bytes: RawSpan, to route: SubjectReceivers, except silent: SessionID?,
        _ tx: inout Transaction
    ) -> Bool {
        var hasSubscribers = !route.queues.isEmpty
        for id in route.everybody where receivers[Int(id)].session != silent {
            give(&message, bytes, to: id, &tx)
            hasSubscribers = true
        }
        for (_, members) in route.queues {
            turn &+= 1
            give(&message, bytes, to: members[turn % members.count], &tx)
        }
        return hasSubscribers
    }

    /// Picks a peer for each queue group, round-robin. Returns the queue names by peer.
    private mutating func choose(_ queues: [(name: [UInt8], nodes: [ReplicaID])]) -> [ReplicaID: [[UInt8]]] {
        var chosen: [ReplicaID: [[UInt8]]] = [:]
        for (name, nodes) in queues {
            turn &+= 1
            chosen[nodes[turn % nodes.count], default: []].append(name)
        }
        return chosen
    }

    private mutating func give(
        _ message: inout WrittenMessage, _ bytes: RawSpan, to id: Int32, _ tx: inout Transaction
    ) {
        let receiver = receivers[Int(id)]
        let frame = message.write(bytes, withHeaders: receiver.wantsHeaders, &tx)
        tx.clients.send(frame, to: receiver.session, subscription: receiver.number)
        let reply = message.parts.reply
        if !reply.isEmpty, message.lastClient != receiver.session, let at = clients.index(forKey: receiver.session) {
            message.lastClient = receiver.session
            clients.values[at].noteRequest(reply: bytes.extracting(reply))
        }
        counters.delivered += 1
        receivers[Int(id)].received += 1
        if receiver.most > 0, receiver.received + 1 >= receiver.most { end(id) }
    }

    /// Sends the "no responders" status (503) to a client whose request has no subscriber.
    mutating func reportNoResponders(
        _ message: SubjectMessage, _ bytes: RawSpan, to session: SessionID, _ tx: inout Transaction
    ) {
        counters.unheard += 1
        let subject = bytes.extracting(message.reply).array
        let all =
            subject
            + MessageHeaders(status: "503", [("Nats-Subject", bytes.extracting(message.subject).string)]).encoded()
        let answer = SubjectMessage(
            subject: 0..<subject.count, reply: 0..<0, headers: subject.count..<all.count, payload: all.count..<all.count
        )
        respond(answer, all.span.bytes, to: session, &tx)
    }

    // MARK: - Other nodes

    private mutating func forward(
        _ message: SubjectMessage, _ bytes: RawSpan, to peer: ReplicaID, forEverybody: Bool, isSecond: Bool = false,
        _ queues: [[UInt8]], _ tx: inout Transaction
    ) {
        guard tx.cluster.unsentBytes(to: peer) < Self.maximumUnsent else { return counters.dropped += 1 }
        let isSent = tx.cluster.send(.subjects, to: peer) { out in
            out += [1, (forEverybody ? 1 : 0) | (isSecond ? 2 : 0)]
            if let restriction = message.restriction { out[out.count - 1] |= restriction.rawValue }
            out.append(varint: UInt64(queues.count))
            for queue in queues { SubjectFrame.append(queue, to: &out) }
            for range in [message.subject, message.reply, message.headers] {
                out.append(varint: UInt64(range.count))
                out.append(copying: bytes.extracting(range))
            }
            out.append(copying: bytes.extracting(message.payload))
        }
        if isSent { counters.forwarded += 1 } else { counters.dropped += 1 }
    }

    mutating func receive(
        message cursor: inout ByteCursor, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(DecodeError) {
        let kind = try cursor.u8(bytes)
        var queues: Set<[UInt8]> = []
        for _ in 0..<(try cursor.count(bytes, limit: 65_536)) {
            queues.insert(bytes.extracting(try cursor.block(bytes, limit: 4_096)).array)
        }
        let subject = try cursor.block(bytes, limit: 4_096)
        let reply = try cursor.block(bytes, limit: 4_096)
        let headers = try cursor.block(bytes, limit: 2 << 20)
        let payload = headers.upperBound..<bytes.byteCount
        var route = route(bytes.extracting(subject), tx.meter)
        if kind & 1 == 0 { route.everybody = [] }
        // If a queue group's last local member has left in the meantime, relay the message to another node, at most
        // once.
        let others = route.peerQueues.filter { queues.contains($0.name) }
        route.queues.removeAll { !queues.contains($0.name) }
        var message = SubjectMessage(subject: subject, reply: reply, headers: headers, payload: payload)
        message.restriction = SubjectMessage.Restriction(rawValue: kind & SubjectMessage.Restriction.mask)
        hide(message, bytes, from: &route, tx)
        var written = WrittenMessage(message)
        _ = deliver(&written, bytes, to: route, except: nil, &tx)
        guard kind & 2 == 0, !others.isEmpty else { return }
        for (peer, queues) in choose(others).sorted(by: { $0.key < $1.key }) {
            forward(message, bytes, to: peer, forEverybody: false, isSecond: true, queues, &tx)
        }
    }

    // MARK: - Events

    package var followedEvents: EventKinds {
        if !hasSubscriptions, remote.count == 0 { return [] }
        return ownSubjects > 0 ? [.bus, .semp, .message] : .bus
    }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        guard case .event(let event) = change, event.isLive else { return }
        // A node that has just started receives the cluster's history. Its clients must not get those messages again.
        let uptimeMs = (tx.now.microseconds - tx.cluster.nodeStartedAt.microseconds) / 1_000
        if uptimeMs < Self.startupMs, tx.events.stamp(at: event.position).milliseconds + uptimeMs < tx.cluster.stampMs {
            return
        }
        news.append(event.position)
    }

    package static let background: [BackgroundWork<Self>] = [.serve(wake: { $0.wake }) { $0.serveClients(&$1) }]

    private mutating func serveClients(_ tx: inout Transaction) {
        deliverPendingEvents(within: tx.meter.slice(steps: Meter.stepsPerUnit / 4), &tx)
        // The engine reports no event that is a repeat, or that has no subscriber here.
        if !silentLive.isEmpty { silentLive = [:] }
        announceInterests(&tx)
        if isLameDuck { awaitMovingClients(&tx) }
    }

    /// Delivers the events that wait in `news`, as far as the work budget allows.
    mutating func deliverPendingEvents(within slice: Meter.Slice, _ tx: inout Transaction) {
        guard !news.isEmpty || !silent.isEmpty else { return }
        var (message, delivered) = (EventMessage(), 0)
        while delivered < news.count, !tx.meter.isOver(slice) {
            show(news[delivered], &message, &tx)
            delivered += 1
        }
        news.removeFirst(delivered)
        if let next = news.first { silent = silent.filter { $0.key >= next } } else { silent = [:] }
    }

    private var wake: Instant? { news.isEmpty && silentLive.isEmpty ? nil : Instant(microseconds: 0) }

    /// Delivers an event to local subscribers. Every node has the event in its log, so it is forwarded only for queue
    /// groups, and only the node that accepted the event serves those.
    private mutating func show(_ position: Int, _ message: inout EventMessage, _ tx: inout Transaction) {
        guard tx.events.read(at: position, for: .node, { message.read(event: $0) }) == true
        else { return }
        let (publisher, isOwn) = (silent[position], tx.events.name(ofEntryAt: position).log == tx.cluster.myLog)
        show(message, except: publisher, isOwn: isOwn, &tx)
        guard message.kind == .semp else { return }
        for signal in tx.events.signals(changedAt: position) where message.read(signal: signal) {
            show(message, except: publisher, isOwn: isOwn, &tx)
        }
    }

    /// Delivers an event of a live topic in the same way. It does not overtake the stored events that wait.
    mutating func show(live json: [UInt8], id: UUID, isOwn: Bool, _ tx: inout Transaction) {
        let publisher = silentLive.removeValue(forKey: id)
        guard hasSubscriptions || isOwn && remote.count > 0 else { return }
        deliverPendingEvents(within: tx.meter.slice(), &tx)
        var message = EventMessage()
        if message.read(event: json.span.bytes) { show(message, except: publisher, isOwn: isOwn, &tx) }
        announceInterests(&tx)
    }

    private mutating func show(
        _ event: EventMessage, except publisher: SessionID?, isOwn: Bool, _ tx: inout Transaction
    ) {
        let bytes = event.bytes.span.bytes
        var route = route(bytes.extracting(event.parts.subject), tx.meter, without: publisher)
        if route.hasQueues, !isOwn { (route.queues, route.peerQueues) = ([], []) }
        if event.parts.restriction != nil { hide(event.parts, bytes, from: &route, tx) }
        var written = WrittenMessage(event.parts)
        _ = deliver(&written, bytes, to: route, except: publisher, &tx)
        guard route.hasQueues else { return }
        for (peer, queues) in choose(route.peerQueues).sorted(by: { $0.key < $1.key }) {
            forward(event.parts, bytes, to: peer, forEverybody: false, queues, &tx)
        }
    }

    /// Publishes a message as a bus event.
    mutating func store(
        _ message: SubjectMessage, _ bytes: RawSpan, from sender: Sender, _ tx: inout Transaction
    ) throws(NodeError) {
        try EventMessage.write(message, bytes, source: sender.source, to: &eventText)
        try tx.cluster.checkDiskSpace()
        let accepted = try tx.posting.accept(written: eventText)
        counters.stored += 1
        guard let session = sender.silent else { return }
        if let position = accepted.position { silent[position] = session }
        if accepted.isLive { silentLive[accepted.id] = session }
    }
}

/// A message in its wire format. It is written to the output buffer when the first subscriber needs it.
///
/// The frame starts with a two-byte length: the offset in the remaining bytes at which each subscription's id is
/// inserted.
private struct WrittenMessage {
    let parts: SubjectMessage
    /// The last client for which the reply subject was recorded. Its further subscriptions need no record.
    var lastClient: SessionID?
    private var plain: Connections.Frame?
    private var withHeaders: Connections.Frame?

    init(_ parts: SubjectMessage) { self.parts = parts }

    mutating func write(_ bytes: RawSpan, withHeaders wanted: Bool, _ tx: inout Transaction) -> Connections.Frame {
        let hasHeaders = wanted && !parts.headers.isEmpty
        if let known = hasHeaders ? withHeaders : plain { return known }
        let parts = parts
        let headers = hasHeaders ? parts.headers : 0..<0
        let frame = tx.clients.frame { out, _ in
            out.append(atMost: 64 + parts.subject.count + parts.reply.count + headers.count + parts.payload.count) {
                out in
                let opening: StaticString = hasHeaders ? "HMSG " : "MSG "
                out.append(littleEndian: UInt16(opening.utf8CodeUnitCount + parts.subject.count + 1))
                out.append(constant: opening)
                out.append(copying: bytes.extracting(parts.subject))
                out.append(constant: "  ")
                if !parts.reply.isEmpty {
                    out.append(copying: bytes.extracting(parts.reply))
                    out.append(constant: " ")
                }
                if hasHeaders {
                    out.append(json: UInt64(headers.count))
                    out.append(constant: " ")
                }
                out.append(json: UInt64(headers.count + parts.payload.count))
                out.append(constant: "\r\n")
                if hasHeaders { out.append(copying: bytes.extracting(headers)) }
                out.append(copying: bytes.extracting(parts.payload))
                out.append(constant: "\r\n")
            }
        }
        if hasHeaders { withHeaders = frame } else { plain = frame }
        return frame
    }
}
