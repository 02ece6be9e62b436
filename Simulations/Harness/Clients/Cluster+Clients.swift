import CRDT
import Engine
import Gossip
import NodeCore

/// Drives the resuming clients: they connect, lose their connection, and resume at another node with their cursor.
extension Cluster {
    func startClients() {
        while clientPool.clients.count < options.clients { clientPool.clients.append(clientPool.newClient()) }
        for client in clientPool.clients {
            client.readsWithoutDelay = false
            eventQueue.add(.client(client.number), at: now + 1_000 + UInt64(client.roll(1_000_000)))
        }
    }

    /// Disconnects a client with a probability of 2/3, and schedules its reconnection.
    func hop(_ number: Int) {
        guard clientPool.isActive else { return }
        let client = clientPool.clients[number]
        eventQueue.add(.client(number), at: now + 300_000 + UInt64(client.roll(7_000_000)))
        if client.session != nil, client.roll(3) > 0 { drop(client) }
        connectSoon(client, afterUs: 1_000)
    }

    private func connectSoon(_ client: Client, afterUs wait: UInt64) {
        guard client.session == nil, !client.isConnecting else { return }
        client.isConnecting = true
        eventQueue.add(.connect(client.number), at: now + wait)
    }

    /// Connects a client to a random node and subscribes with its last cursor.
    func connect(_ number: Int) {
        let client = clientPool.clients[number]
        client.isConnecting = false
        guard client.session == nil else { return }
        let choices = client.suggestedNodes.isEmpty ? Array(nodes.indices) : client.suggestedNodes
        let node = nodes[choices[client.roll(choices.count)]]
        client.suggestedNodes = []
        guard node.takesClients else {
            return connectSoon(client, afterUs: 100_000 + UInt64(client.roll(400_000)))
        }
        let id = SessionID(UInt64(sessions.count) + 1)
        let session = Session(
            id: id, node: node.index, life: node.life, filter: nil, interests: client.interests, client: client,
            openedAfter: 0)
        sessions.append(session)
        node.sessions.append(session)
        client.session = session
        client.connections += 1
        client.connectedAt = now
        client.resumedFrom = client.cursor.flatMap { CompactVector(cursor: $0) } ?? CompactVector()
        (client.isReading, client.lastSequence) = (false, [:])
        client.readAtConnect = readPositions(node)
        client.unknownAtConnect = nodes.filter { other in
            other.isRunning && node.core?.engine.kernel.cluster.membership.member(other.replica) == nil
        }.flatMap(\.logs)
        // A client that wants all retained events and has no cursor yet starts a new subscription.
        if client.cursor == nil && client.wantsAll || client.startedAt == nil { client.startedAt = now }
        if let cursor = client.cursor { noteResume(cursor, client) }
        feed(node, .sessionOpened(id, by: .local))
        let filters = client.interests.map(\.json).joined(separator: ",")
        let cursor = client.cursor ?? (client.wantsAll ? "earliest" : "")
        feed(
            node, .sessionText(id),
            Array("{\"type\":\"subscribe\",\"filters\":[\(filters)],\"cursor\":\"\(cursor)\"}".utf8))
    }

    private func noteResume(_ cursor: String, _ client: Client) {
        statistics.add(.resumes)
        let isBehind = CompactVector(cursor: cursor)?.entries.contains { entry in
            !client.readAtConnect.contains { entry.matches(ReplicaID($0.key)) && $0.value >= entry.sequence }
        }
        if isBehind == true { statistics.add(.aheadResumes) }
    }

    /// The last sequence number that a node has applied from each log, including retired logs (those whose writer is
    /// gone).
    func readPositions(_ node: Node) -> [UInt64: UInt64] {
        var read: [UInt64: UInt64] = [:]
        for entry in node.core?.engine.kernel.cluster.log.everKnown.entries ?? [] {
            read[entry.replica.rawValue] = entry.sequence
        }
        return read
    }

    func drop(_ client: Client) {
        guard let session = client.session else { return }
        hangUp(session)
        client.disconnect()
    }

    /// Reconnects a client whose node has stopped.
    func lostNode(_ client: Client) {
        client.disconnect()
        connectSoon(client, afterUs: 20_000 + UInt64(client.roll(300_000)))
    }

    /// Handles a connection that the node has closed. All messages in transit, or a prefix of them, still arrive.
    func closedByNode(_ client: Client) {
        client.own += client.ring
        client.ring = []
        let count = client.roll(2) == 0 ? client.own.count : client.roll(client.own.count + 1)
        for frame in client.own.prefix(count) where client.session != nil { take(frame, client) }
        drop(client)
        connectSoon(client, afterUs: 20_000 + UInt64(client.roll(300_000)))
    }

    // MARK: Messages in transit

    /// Moves a client to another channel. The pending broadcasts of the old channel are delivered first.
    func tuned(_ client: Client) {
        client.own += client.ring
        client.ring = []
        (client.ringBytes, client.lastMark) = (0, nil)
    }

    /// Queues a message for a client. A message with a `mark` is a broadcast.
    func offer(_ message: Message, _ bytes: Int, mark: UInt64?, to client: Client) {
        let frame = Client.Frame(message: message, bytes: bytes, mark: mark)
        // The node has not been notified of the overrun yet.
        if client.hasOverrun, !client.isOverrunReported { return }
        if case .resumed(_, let gaps) = message, let broken = sentGaps(gaps, to: client) {
            return fail(broken.invariant, broken.detail)
        }
        if mark == nil {
            client.own.append(frame)
        } else {
            guard !client.hasOverrun else { return }
            client.ring.append(frame)
            client.ringBytes += bytes
        }
        guard let budget = client.budget, !client.readsWithoutDelay else { return takeAll(client) }
        if client.ringBytes > budget, !client.hasOverrun, let id = client.session?.id {
            client.hasOverrun = true
            eventQueue.add(.overran(id), at: now + 1)
        }
        readLater(client)
    }

    /// Drops the pending broadcasts of a client that reads too slowly, and notifies its node.
    func overran(_ id: SessionID) {
        let session = sessions[Session.place(id)]
        guard let client = session.client, client.session === session else { return }
        statistics.add(.overruns)
        client.ring = []
        client.ringBytes = 0
        client.isOverrunReported = true
        session.channel = nil
        feed(nodes[session.node], .sessionOverran(id, mark: client.lastMark))
    }

    /// Handles a node's request to be notified once a client's queues are empty.
    func notify(_ client: Client, _ id: SessionID) {
        if client.own.isEmpty, client.ring.isEmpty {
            eventQueue.add(.emptied(id), at: now + 1_000)
        } else {
            client.wantsNotice = true
        }
    }

    private func readLater(_ client: Client) {
        guard !client.isReading, !client.own.isEmpty || !client.ring.isEmpty else { return }
        client.isReading = true
        let wait = client.roll(40) == 0 ? 300 + client.roll(1_500) : 1 + client.roll(40)
        eventQueue.add(.clientReads(client.number, connection: client.connections), at: now + UInt64(wait) * 1_000)
    }

    /// Lets a slow client read one to four messages.
    func reads(_ number: Int, connection: Int) {
        let client = clientPool.clients[number]
        guard client.connections == connection, client.session != nil else { return }
        client.isReading = false
        for _ in 0..<1 + client.roll(4) { takeOne(client) }
        readLater(client)
    }

    func takeAll(_ client: Client) {
        while client.session != nil, takeOne(client) {}
    }

    @discardableResult
    private func takeOne(_ client: Client) -> Bool {
        let frame: Client.Frame
        if !client.own.isEmpty {
            frame = client.own.removeFirst()
        } else if !client.ring.isEmpty {
            frame = client.ring.removeFirst()
            client.ringBytes -= frame.bytes
        } else {
            return false
        }
        take(frame, client)
        if client.wantsNotice, client.own.isEmpty, client.ring.isEmpty, let id = client.session?.id {
            client.wantsNotice = false
            eventQueue.add(.emptied(id), at: now + 1_000)
        }
        return true
    }

    /// Checks a message that a client has read, and stores its cursor.
    private func take(_ frame: Client.Frame, _ client: Client) {
        if let mark = frame.mark { client.lastMark = mark }
        switch frame.message {
        case .event(let observed, let cursor):
            guard let place = writeHistory.place(of: observed.key) else { return }
            if let broken = shown(observed, place: place, to: client) { return fail(broken.invariant, broken.detail) }
            keep(cursor, client)
        case .subscribed(let cursor):
            client.isSubscribed = true
            if client.cursor == nil, !client.wantsAll, let cursor, let start = CompactVector(cursor: cursor) {
                // Record the entries that precede the subscription. A cursor omits the retired logs that preceded the
                // logs it names, so add those from the node's log.
                let log = client.session.flatMap { nodes[$0.node].core?.engine.kernel.cluster.log }
                client.start = start
                client.start.merge(CompactVector(log?.known(of: start) ?? VersionVector()))
            }
            keep(cursor, client)
        case .cursor(let cursor): keep(cursor, client)
        case .resumed(let recovered, let gaps):
            if let broken = resumed(client, recovered, gaps) { fail(broken.invariant, broken.detail) }
        case .drain(let cursor, let addresses):
            statistics.add(.drains)
            if let cursor { keep(cursor, client) }
            client.suggestedNodes = nodes.indices.filter { addresses.contains("http://10.0.0.\($0 + 1):5000") }
        case .overrun(let cursor): if let cursor { keep(cursor, client) }
        case .error(let text):
            guard text.contains(#""code":"catching_up""#) else {
                return fail("a valid client receives no error", text)
            }
            drop(client)
            connectSoon(client, afterUs: 100_000 + UInt64(client.roll(300_000)))
        case .other: break
        }
    }

    private func keep(_ cursor: String?, _ client: Client) {
        guard let cursor, CompactVector(cursor: cursor) != nil else {
            return fail("every event has a cursor if the client requested cursors", cursor ?? "none")
        }
        client.cursor = cursor
    }
}

extension CompactVector {
    /// Parses a cursor; returns nil if it is malformed.
    init?(cursor: String) {
        let bytes = Array(cursor.utf8)
        guard let vector = try? CompactVector(text: bytes.span.bytes) else { return nil }
        self = vector
    }

    /// Whether this cursor covers an entry.
    func names(_ name: EntryName) -> Bool {
        entries.contains { $0.matches(ReplicaID(name.replica)) && $0.sequence >= name.sequence }
    }
}
