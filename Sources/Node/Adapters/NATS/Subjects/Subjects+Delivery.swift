import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Where the parts of a message lie. What is left out is empty.
struct SubjectMessage {
    let subject: Range<Int>
    let reply: Range<Int>
    /// From `NATS/1.0` to an empty line.
    let headers: Range<Int>
    let payload: Range<Int>
    /// The subject that receivers here see.
    var shown: Range<Int>
    /// The payload is the `data` of a dead letter, which not every subscriber may read.
    var isDeadLetter = false

    init(subject: Range<Int>, reply: Range<Int>, headers: Range<Int>, payload: Range<Int>) {
        (self.subject, self.reply, self.headers, self.payload) = (subject, reply, headers, payload)
        shown = subject
    }
}

/// The subscriptions and peers that match a subject.
struct SubjectReceivers: Sendable {
    /// Subscriptions here without a queue, and those of each queue.
    var everybody: [Int32] = []
    var queues: [(name: [UInt8], members: [Int32])] = []
    /// The same at other nodes. Queues with members here are left out: these come first.
    var peers: [ReplicaID] = []
    var peerQueues: [(name: [UInt8], nodes: [ReplicaID])] = []

    var isEmpty: Bool { everybody.isEmpty && queues.isEmpty && peers.isEmpty && peerQueues.isEmpty }
    var receiverCount: Int { everybody.count + queues.count + peers.count + peerQueues.count }
}

/// From those who publish to those who want it.
extension Subjects {
    private static let maximumRoutes = 1_024
    /// How much may wait for a slow link. What comes then is lost, as it is for a slow client.
    private static let maximumUnsent = 8 << 20
    /// Only for this long are stamps compared with the node's start, so that a wrong clock cannot hide events for good.
    private static let startupMs: UInt64 = 30_000
    private static let inbox = Array("_INBOX.".utf8)

    /// Finds out who wants what is said on a subject. No wildcard covers the names of inboxes, and what nodes say of themselves: that is
    /// only for those who know the name, or may know it.
    private mutating func route(_ subject: RawSpan, _ meter: Meter) -> SubjectReceivers {
        if let known = routes.index(of: subject) {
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
        // An inbox gets one answer under each name.
        if !isInbox {
            if routes.count >= Self.maximumRoutes { routes = ByteMap() }
            _ = routes.index(of: subject, default: route)
        }
        return route
    }

    /// Gives a message to all who want it, here and at other nodes. Returns whether anybody does.
    @discardableResult
    mutating func pass(
        _ message: SubjectMessage, _ bytes: RawSpan, from session: SessionID?, _ tx: inout Transaction
    ) -> Bool {
        let route = route(bytes.extracting(message.subject), tx.meter)
        guard !route.isEmpty else { return false }
        let silent = session.flatMap { clients[$0]?.settings.hasEcho == false ? $0 : nil }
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

    /// Gives a message of the node to the matching subscriptions of one client.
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

    /// Removes the clients of this node that may not read the event in a dead letter.
    private func hide(
        _ letter: SubjectMessage, _ bytes: RawSpan, from route: inout SubjectReceivers, _ tx: borrowing Transaction
    ) {
        let data = bytes.extracting(letter.payload)
        guard let event = EnclosedEvent(in: data) else { return }
        removeClients(from: &route) { session in
            !tx.events.mayRead(enclosed: event, in: data, for: clients[session]?.caller ?? Caller.nobody)
        }
    }

    /// Gives a message to those here, and to one member of each queue. Returns whether somebody got it.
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

    /// Chooses a node for each queue, where one of its members gets the message.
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
        if !reply.isEmpty { clients[receiver.session]?.noteRequest(reply: bytes.extracting(reply)) }
        counters.delivered += 1
        receivers[Int(id)].received += 1
        if receiver.most > 0, receiver.received + 1 >= receiver.most { end(id) }
    }

    /// Tells a client that nobody wants its request.
    mutating func sayNobody(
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
        let isSent = tx.cluster.send(SubjectFrame.type, to: peer) { out in
            out += [1, (forEverybody ? 1 : 0) | (isSecond ? 2 : 0)]
            if message.isDeadLetter { out[out.count - 1] |= 4 }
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
        // The last member here may have left meanwhile: then another node gets the message, once.
        let others = route.peerQueues.filter { queues.contains($0.name) }
        route.queues.removeAll { !queues.contains($0.name) }
        var message = SubjectMessage(subject: subject, reply: reply, headers: headers, payload: payload)
        message.isDeadLetter = kind & 4 != 0
        if message.isDeadLetter { hide(message, bytes, from: &route, tx) }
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

    package mutating func advance(_ tx: inout Transaction) {
        showNews(within: tx.meter.slice(steps: Meter.stepsPerUnit / 4), &tx)
        tellPeers(&tx)
    }

    /// Delivers the events that wait in `news`, as far as the work budget allows.
    mutating func showNews(within slice: Meter.Slice, _ tx: inout Transaction) {
        guard !news.isEmpty || !silent.isEmpty else { return }
        let positions = news
        news = []
        for position in positions where tx.events.holds(position) {
            if tx.meter.isOver(slice) { news.append(position) } else { show(position, &tx) }
        }
        if let next = news.first { silent = silent.filter { $0.key >= next } } else { silent = [:] }
    }

    package var wake: Instant? { news.isEmpty ? nil : Instant(microseconds: 0) }

    /// Shows an event to the clients who want it. Each node has it, so it is sent to others only for queues, by the one that has
    /// accepted it.
    private mutating func show(_ position: Int, _ tx: inout Transaction) {
        guard let event = tx.events.read(at: position, for: .node, { EventMessage($0) }) else { return }
        show(event, position, &tx)
        guard event.kind == .semp else { return }
        for signal in tx.events.signals(changedAt: position) {
            guard let message = EventMessage(signal) else { continue }
            show(message, position, &tx)
        }
    }

    private mutating func show(_ event: EventMessage, _ position: Int, _ tx: inout Transaction) {
        let bytes = event.bytes.span.bytes
        var route = route(bytes.extracting(event.parts.subject), tx.meter)
        route.peers = []
        if tx.events.name(ofEntryAt: position).log != tx.cluster.myLog { (route.queues, route.peerQueues) = ([], []) }
        guard !route.isEmpty else { return }
        if event.parts.isDeadLetter { hide(event.parts, bytes, from: &route, tx) }
        var written = WrittenMessage(event.parts)
        _ = deliver(&written, bytes, to: route, except: silent[position], &tx)
        for (peer, queues) in choose(route.peerQueues).sorted(by: { $0.key < $1.key }) {
            forward(event.parts, bytes, to: peer, forEverybody: false, queues, &tx)
        }
    }

    /// Makes an event of a message.
    mutating func store(
        _ message: SubjectMessage, _ bytes: RawSpan, from session: SessionID, _ settings: SubjectClient,
        _ tx: inout Transaction
    ) throws(NodeError) {
        let event = try EventMessage.event(of: message, bytes, source: settings.name ?? tx.caller.agent?.text ?? "nats")
        let before = tx.events.positions.upperBound
        _ = try tx.posting.post(event.span.bytes)
        counters.stored += 1
        if !settings.hasEcho { for position in before..<tx.events.positions.upperBound { silent[position] = session } }
    }
}

/// A message in its wire format. It is written to the output buffer when the first subscriber needs it.
///
/// Two bytes say how long the part is that comes before the number of the subscription; then come that part and the rest.
private struct WrittenMessage {
    let parts: SubjectMessage
    private var plain: Connections.Frame?
    private var withHeaders: Connections.Frame?

    init(_ parts: SubjectMessage) { self.parts = parts }

    mutating func write(_ bytes: RawSpan, withHeaders wanted: Bool, _ tx: inout Transaction) -> Connections.Frame {
        let hasHeaders = wanted && !parts.headers.isEmpty
        if let known = hasHeaders ? withHeaders : plain { return known }
        let parts = parts
        let frame = tx.clients.frame { out, _ in
            let opening: StaticString = hasHeaders ? "HMSG " : "MSG "
            out.append(littleEndian: UInt16(opening.utf8CodeUnitCount + parts.shown.count + 1))
            out.append(constant: opening)
            out.append(copying: bytes.extracting(parts.shown))
            out += [32, 32]
            if !parts.reply.isEmpty {
                out.append(copying: bytes.extracting(parts.reply))
                out.append(32)
            }
            if hasHeaders {
                out.append(json: parts.headers.count)
                out.append(32)
            }
            out.append(json: parts.payload.count + (hasHeaders ? parts.headers.count : 0))
            out += [13, 10]
            if hasHeaders { out.append(copying: bytes.extracting(parts.headers)) }
            out.append(copying: bytes.extracting(parts.payload))
            out += [13, 10]
        }
        if hasHeaders { withHeaders = frame } else { plain = frame }
        return frame
    }
}
