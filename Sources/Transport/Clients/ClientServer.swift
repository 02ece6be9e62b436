import Glibc

/// HTTP/1.1, WebSocket and event streams for clients, on one loop.
///
/// The answers and messages of a turn leave at its end, with one system call for each connection. A broadcast message
/// is framed once and leaves from a shared ring (`Fanout`). A connection's own bytes (answers, `send`, pongs) go before
/// the broadcasts of the same turn.
public final class ClientServer: EventHandler, LoopPart {
    let loop: EventLoop
    let settings: ClientSettings
    unowned let handler: any ClientHandler
    var connections: [ClientConnection?] = []
    /// The connections beyond the limit, the oldest first (`ClientSettings.spareConnections`).
    private var spares: [ConnectionID] = []
    private var freeSlots: [Int32] = []
    private var serial: UInt64 = 0
    private struct Place {
        let listener: Listener
        let isSecured: Bool
        let speaksLines: Bool
    }
    private var listeners: [Place] = []
    /// TLS for the listeners that have it, and for those among them where lines are spoken.
    private var front: TLSFront?
    private var lineFront: TLSFront?
    private(set) var isDraining = false
    /// After `drain`, the last connection is gone. The handler hears it at the end of the turn.
    private var hasNobodyLeft = false
    private var nextSweep = UInt64.max
    /// All connections read into this memory. Bytes that are not used at once move to the connection's own buffer.
    let room = UnsafeMutableRawBufferPointer.allocate(byteCount: 256 << 10, alignment: 64)
    var channels: [UInt32: Fanout] = [:]
    var dirty: [Int32] = []
    var dirtyChannels: [Fanout] = []
    /// Calls to the handler that wait for the end of the turn, since it must not be called inside another call.
    enum Notice {
        case overran(ConnectionID, mark: UInt64?)
        case emptied(ConnectionID)
    }
    var notices: [Notice] = []
    var resuming: [Int32] = []
    var doomed: [Int32] = []
    var trouble = Fanout.Trouble()
    var head = AnswerHead()
    var heads = HeadMemory()
    /// Connections whose input waits because a turn took too long, in order, each with the start of that turn.
    var yielding: [(id: ConnectionID, turn: UInt64)] = []
    /// Set while one of those continues: whether it may handle a request even if the turn is overdue.
    var continuing: (id: ConnectionID, isFirst: Bool)?
    private var tallies = TransportCounters()

    /// So many requests were answered or refused alike: their number from `setMetricsLabel` (0 for none), the status, and the loop's
    /// clock in the turn that brought them. Called inside other calls, so it must not call the server.
    public var onAnswers: ((_ route: UInt8, _ status: UInt16, _ since: UInt64, _ count: UInt64) -> Void)?
    /// The last answers, which `onAnswers` has not been told of.
    private var answers: (route: UInt8, status: UInt16, since: UInt64, count: UInt64) = (0, 0, 0, 0)

    /// Does not listen yet, and does not keep the handler alive.
    public init(_ loop: EventLoop, handler: any ClientHandler, settings: ClientSettings = ClientSettings()) {
        self.loop = loop
        self.handler = handler
        self.settings = settings
        head.standard = Array(settings.standardHeaders.utf8)
        loop.add(self)
    }

    deinit { room.deallocate() }

    /// The counts so far.
    public var counters: TransportCounters {
        var now = tallies
        now.refusedConnections += listeners.reduce(0) { $0 + $1.listener.errors }
        return now
    }

    func count(_ change: (inout TransportCounters) -> Void) { change(&tallies) }

    /// Counts the answer to a connection's request.
    func countAnswer(_ connection: ClientConnection, status: UInt16) {
        if (answers.route, answers.status, answers.since) != (connection.route, status, connection.requestedAt) {
            reportAnswers()
            answers = (connection.route, status, connection.requestedAt, 0)
        }
        answers.count &+= 1
    }

    /// Tells `onAnswers` of all answers so far.
    public func reportAnswers() {
        guard answers.count > 0 else { return }
        onAnswers?(answers.route, answers.status, answers.since, answers.count)
        answers.count = 0
    }

    /// Gives the current request of a connection a number, for `onAnswers`.
    public func setMetricsLabel(_ id: ConnectionID, _ route: UInt8) { connection(id)?.route = route }

    /// The handler will answer the current request, and all that have the same head, in the order in which they come. So it may
    /// get the next one of a connection before it has answered.
    ///
    /// Gives the request its number for `onAnswers`, too. Does nothing and returns false for a connection that is spare or has TLS:
    /// there, the head alone does not say what becomes of a request.
    public func answersInOrder(_ id: ConnectionID, _ head: HTTPHead, label: UInt8, isLocal: Bool) -> Bool {
        guard let connection = connection(id), !connection.isSpare, !connection.isSecured, connection.isLocal == isLocal
        else { return false }
        // What is wrong with a body in chunks shows too late.
        connection.orderedHead = head.flags.contains(.chunked) ? 0 : head.serial
        connection.route = label
        return true
    }

    /// Takes back what `answersInOrder` has promised: the next request of each connection waits for the answers before it.
    public func forgetHeads() { heads.removeAll() }

    /// Accepts clients at `address`. Returns it with the port that the system chose for port 0.
    ///
    /// - Parameters:
    ///   - option: the flag that chose the address, for the text of the error.
    ///   - identity: clients speak TLS there, and see this.
    ///   - speaksLines: no HTTP there, but what the handler understands. The server speaks first, and TLS begins after that.
    @discardableResult
    public func listen(
        on address: SocketAddress, option: String = "--http", as identity: TLSIdentity? = nil, speaksLines: Bool = false
    ) throws(SocketError) -> SocketAddress {
        if let identity { use(identity) }
        let isSecured = identity != nil
        let listener = try Listener(loop, on: address, option: option) { [unowned self] descriptor, remote in
            accept(descriptor, from: remote, isSecured: isSecured, speaksLines: speaksLines)
        }
        listeners.append(Place(listener: listener, isSecured: isSecured, speaksLines: speaksLines))
        return listener.address
    }

    /// Shows this to clients with TLS from now on.
    public func use(_ identity: TLSIdentity) {
        guard front == nil else {
            front?.identity = identity
            lineFront?.identity = identity
            return
        }
        func makeFront(speaksLines: Bool) -> TLSFront {
            TLSFront(loop, identity) { [unowned self] descriptor, remote, peer in
                let id = adopt(descriptor, from: remote, speaksLines: speaksLines)
                if let id, let connection = connection(id) { (connection.isSecured, connection.peer) = (true, peer) }
                return id != nil
            }
        }
        (front, lineFront) = (makeFront(speaksLines: false), makeFront(speaksLines: true))
    }

    private func accept(
        _ descriptor: consuming FileDescriptor, from remote: SocketAddress?, isSecured: Bool, speaksLines: Bool
    ) {
        // A socket that was just accepted takes as much as that.
        if speaksLines {
            handler.greeting(remote, isSecured: isSecured).withUnsafeBytes { _ = Socket.send(descriptor.raw, $0) }
        }
        guard isSecured, let front = speaksLines ? lineFront : front else {
            adopt(descriptor, from: remote, speaksLines: speaksLines)
            return
        }
        // The spare ones are for those who ask how the node is, on its own machine.
        guard taken + 3 <= settings.connections else {
            tallies.refusedConnections += 1
            return handler.crowded()
        }
        front.accept(descriptor, from: remote)
    }

    /// The connections, where one with TLS counts as three: it takes as many open files.
    private var taken: Int { tallies.open + (front?.descriptors ?? 0) + (lineFront?.descriptors ?? 0) }

    /// Accepts clients wherever another server listens, which has a loop and a thread of its own: whichever is idle takes the
    /// next one.
    public func listen(besides other: ClientServer) throws(SocketError) {
        if let identity = other.front?.identity { use(identity) }
        for place in other.listeners {
            let own = try Listener(loop, besides: place.listener) { [unowned self] descriptor, remote in
                accept(descriptor, from: remote, isSecured: place.isSecured, speaksLines: place.speaksLines)
            }
            listeners.append(Place(listener: own, isSecured: place.isSecured, speaksLines: place.speaksLines))
        }
    }

    /// Takes over a connected stream socket. Tests use this for socket pairs.
    @discardableResult
    public func adopt(
        _ descriptor: consuming FileDescriptor, from remote: SocketAddress? = nil, speaksLines: Bool = false
    ) -> ConnectionID? {
        let isSpare = taken >= settings.connections
        if isSpare, !isDraining {
            handler.crowded()
            makeSpareRoom()
        }
        guard taken < settings.connections + settings.spareConnections, !isDraining else {
            tallies.refusedConnections += 1
            return nil
        }
        Socket.setNoDelay(descriptor.raw)
        let slot: Int
        if let free = freeSlots.popLast() {
            slot = Int(free)
        } else {
            slot = connections.count
            connections.append(nil)
        }
        serial += 1
        let id = ConnectionID(serial: serial, server: settings.server, slot: slot)
        let connection = ClientConnection(id, descriptor.release(), now: seconds)
        do {
            try loop.register(connection.descriptor, for: .read, handler: self, token: UInt32(slot))
        } catch {
            freeSlots.append(Int32(slot))
            tallies.refusedConnections += 1
            return nil
        }
        (connection.isSpare, connection.remote) = (isSpare, remote)
        if speaksLines {
            (connection.phase, connection.framing) = (.lines, .bare)
            tallies.lineClients += 1
        }
        if isSpare { spares.append(id) }
        connections[slot] = connection
        tallies.accepted += 1
        tallies.open += 1
        if nextSweep == .max { nextSweep = loop.now + 1_000_000 }
        return id
    }

    /// A number that no connection has or gets, for requests that the handler makes by itself.
    public func makeNumber() -> ConnectionID {
        serial += 1
        return ConnectionID(serial: serial, server: settings.server, slot: 0xff_ffff)
    }

    /// Whether a connection is one too many, and closes after one answer.
    public func isSpare(_ id: ConnectionID) -> Bool { connection(id)?.isSpare ?? false }

    /// Whether a connection came through TLS, from wherever.
    public func isSecured(_ id: ConnectionID) -> Bool { front != nil && connection(id)?.isSecured ?? false }

    /// Whether a client is on this machine and speaks no TLS.
    public func isLocal(_ id: ConnectionID) -> Bool { connection(id)?.isLocal ?? false }

    /// Whom the client's certificate names, if it has one.
    public func peer(_ id: ConnectionID) -> TLSPeer? { connection(id)?.peer }

    /// Which host a connection came from; nil for socket pairs.
    public func host(_ id: ConnectionID) -> SocketAddress? {
        connection(id)?.remote.map { SocketAddress(high: $0.high, low: $0.low, port: 0) }
    }

    /// Whether a connection came over the loopback interface.
    public func isOverLoopback(_ id: ConnectionID) -> Bool {
        connection(id).flatMap { SocketAddress.local(of: $0.descriptor) }?.isLoopback ?? false
    }

    /// Closes the oldest spare connection that has asked nothing yet if there is no room for another one: whoever asks how the
    /// node is does so at once.
    private func makeSpareRoom() {
        spares.removeAll { connection($0) == nil }
        guard spares.count >= settings.spareConnections else { return }
        let silent = spares.lazy.compactMap { self.connection($0) }.first {
            !$0.isWaiting && $0.requestStart == 0 && $0.output.isEmpty
        }
        if let silent { destroy(silent) }
    }

    /// Lets no page of another origin embed the answer to the current request, or learn whether there was one (Fetch standard,
    /// section 3.7; CSP level 3, section 6.4.2).
    public func forbidEmbedding(_ id: ConnectionID) {
        var lines = HTTPHeaderLines()
        lines.add("Cross-Origin-Resource-Policy", "same-origin")
        lines.add("Content-Security-Policy", "frame-ancestors 'self'")
        connection(id)?.originLines = lines.bytes
    }

    /// Lets a page of another origin read the answer to the current request, with all of its headers (Fetch standard,
    /// section 3.3).
    public func allowOrigin(_ id: ConnectionID, _ origin: RawSpan) {
        var lines = HTTPHeaderLines()
        lines.add("Access-Control-Allow-Origin", origin)
        lines.add("Access-Control-Expose-Headers", "*")
        lines.add("Vary", "Origin")
        connection(id)?.originLines = lines.bytes
    }

    /// The loop's clock in seconds.
    var seconds: UInt32 { UInt32(truncatingIfNeeded: loop.now / 1_000_000) }

    func connection(_ id: ConnectionID) -> ClientConnection? {
        guard id.slot < connections.count, let found = connections[id.slot], found.id == id else { return nil }
        return found
    }

    // MARK: The loop's side

    /// The latest time of the next turn.
    public var deadline: UInt64 {
        dirty.isEmpty && dirtyChannels.isEmpty && resuming.isEmpty && doomed.isEmpty && notices.isEmpty
            && !hasNobodyLeft && yielding.isEmpty ? nextSweep : 0
    }

    /// A client's socket is ready.
    public func ready(_ token: UInt32, _ readiness: Readiness) {
        guard let connection = connections[Int(token)] else { return }
        if readiness.contains(.write) { flush(connection) }
        if !readiness.isDisjoint(with: [.read, .failed]), !connection.isDoomed {
            // Reading a failed socket shows the error. If the socket is not read, epoll would report it for ever.
            if connection.watched.contains(.read) {
                read(connection)
            } else if !readiness.isDisjoint(with: .failed) {
                doom(connection)
            }
        }
        if connection.isDoomed { destroy(connection) }
    }

    /// Sends the bytes of this turn, and checks the time limits.
    public func endTurn(now: UInt64) {
        if !yielding.isEmpty { continueYielding() }
        // Limited: bytes that the handler adds after that leave in the next turn, which `deadline` asks for.
        for _ in 0..<8 {
            flushAll()
            resumeAll()
            tellAll()
            if !doomed.isEmpty {
                let gone = doomed
                doomed.removeAll(keepingCapacity: true)
                for slot in gone {
                    if let connection = connections[Int(slot)], connection.isDoomed { destroy(connection) }
                }
            }
            if deadline != 0 { break }
        }
        if hasNobodyLeft {
            hasNobodyLeft = false
            handler.drained()
        }
        if now >= nextSweep {
            sweep(late: UInt32(truncatingIfNeeded: (now - nextSweep) / 1_000_000))
            nextSweep = tallies.open == 0 ? .max : now + 1_000_000
        }
    }

    private func resumeAll() {
        guard !resuming.isEmpty else { return }
        let slots = resuming
        resuming.removeAll(keepingCapacity: true)
        for slot in slots {
            guard let connection = connections[Int(slot)], connection.isResuming else { continue }
            connection.isResuming = false
            processWaiting(connection)
        }
    }

    private func tellAll() {
        guard !notices.isEmpty else { return }
        let told = notices
        notices.removeAll(keepingCapacity: true)
        for notice in told {
            switch notice {
            case .overran(let id, let mark): if isOpen(id) { handler.overran(id, mark: mark) }
            case .emptied(let id): if isOpen(id) { handler.emptied(id) }
            }
        }
    }

    private func isOpen(_ id: ConnectionID) -> Bool { connection(id).map { $0.isOpen && !$0.isDoomed } ?? false }

    // MARK: Ends

    /// The connection has failed. It is destroyed once no call uses it any more.
    func doom(_ connection: ClientConnection) {
        guard !connection.isDoomed else { return }
        connection.isDoomed = true
        doomed.append(Int32(connection.id.slot))
    }

    func destroy(_ connection: ClientConnection) {
        let slot = connection.id.slot
        guard connections[slot] === connection else { return }
        leaveChannel(connection)
        loop.deregister(connection.descriptor)
        connections[slot] = nil
        freeSlots.append(Int32(slot))
        tallies.open -= 1
        connection.isDoomed = true
        if let framing = connection.framing {
            if connection.speaksLines {
                tallies.lineClients -= 1
            } else if framing.isStream {
                tallies.eventStreams -= 1
            } else {
                tallies.webSockets -= 1
            }
            handler.closed(connection.id, code: connection.closeCode)
        } else if connection.isWaiting {
            handler.abandoned(connection.id)
        }
        if isDraining, tallies.open == 0 { hasNobodyLeft = true }
    }

    /// Accepts no more clients, finishes the current requests, and calls `drained` at the end of the turn in which the
    /// last connection closes. The handler has to close WebSockets and event streams itself, since it may have a last
    /// message for them. This cannot be undone.
    public func drain() {
        for place in listeners { place.listener.close() }
        tallies.refusedConnections += listeners.reduce(0) { $0 + $1.listener.errors }
        listeners = []
        isDraining = true
        for case let connection? in connections {
            switch connection.phase {
            case .http where !connection.isWaiting && connection.requestStart == 0 && connection.input.isEmpty:
                connection.phase = .finishing
                connection.deadline = seconds + settings.closeSeconds
                markDirty(connection)
            case .http: connection.closesAfterAnswer = true
            case .webSocket, .lines, .eventStream, .closing, .finishing, .lingering: break
            }
        }
        hasNobodyLeft = tallies.open == 0
    }

    /// Closes everything at once, without calls to the handler: for the end of the process and of tests.
    public func shutDown() {
        for place in listeners { place.listener.close() }
        listeners = []
        front?.shutDown()
        lineFront?.shutDown()
        for slot in connections.indices {
            guard let connection = connections[slot] else { continue }
            loop.deregister(connection.descriptor)
            leaveChannel(connection)
            connections[slot] = nil
        }
        tallies.open = 0
        tallies.webSockets = 0
        tallies.eventStreams = 0
        loop.remove(self)
    }

    // MARK: Time

    /// Checks once a second which clients are late or silent. `late` says how many seconds later than asked it comes: the
    /// machine slept, or the process was stopped, and clients are not to blame for that.
    private func sweep(late: UInt32) {
        let now = seconds
        if late > 1 { for case let connection? in connections { connection.excuse(late, now: now) } }
        for case let connection? in connections {
            let silence = now &- connection.lastActivity
            switch connection.phase {
            case .http:
                if connection.requestStart != 0, !connection.isWaiting {
                    if let refusal = lateness(of: connection) {
                        tallies.timeouts += 1
                        refuse(connection, refusal)
                    }
                } else if !connection.isWaiting || !connection.output.isEmpty,
                    silence >= (connection.isSpare ? settings.closeSeconds : settings.idleSeconds)
                {
                    tallies.timeouts += 1
                    destroy(connection)
                }
            case .webSocket, .lines:
                if silence >= settings.idleSeconds {
                    tallies.timeouts += 1
                    destroy(connection)
                } else if silence >= settings.pingSeconds, !connection.wasPinged, !connection.isFull {
                    connection.wasPinged = true
                    if connection.speaksLines {
                        appendPing(connection)
                    } else {
                        appendFrame(connection, .ping, RawSpan())
                    }
                }
            case .eventStream:
                // An empty comment (WHATWG HTML, section 9.2.6).
                if silence >= settings.pingSeconds, !connection.isFull {
                    connection.lastActivity = now
                    let comment: StaticString = ":\n\n"
                    appendPiece(connection, UnsafeRawBufferPointer(start: comment.utf8Start, count: 3).bytes)
                }
            case .closing, .finishing, .lingering:
                if now >= connection.deadline {
                    if connection.phase != .lingering { tallies.timeouts += 1 }
                    destroy(connection)
                }
            }
        }
        for channel in channels.values {
            channel.tidy()
            channel.bare?.tidy()
        }
        flushAll()
    }

    /// Why the request that is arriving has taken too long; nil if it is in time.
    ///
    /// A request starts with `requestSeconds`. Each `bodyBytesPerSecond` bytes that arrive earn one more second, but the
    /// time left never exceeds `requestSeconds`. So neither a large declared length nor a fast start lets a client trickle.
    private func lateness(of connection: ClientConnection) -> HTTPRefusal? {
        guard connection.parser.hasHead else {
            return seconds &- connection.requestStart >= settings.headSeconds ? .slowHead : nil
        }
        let received = connection.input.count + connection.parser.decoded.count
        let earned = max(0, received - connection.creditedBytes) / settings.bodyBytesPerSecond
        connection.creditedBytes += earned * settings.bodyBytesPerSecond
        connection.requestStart += min(UInt32(clamping: earned), seconds &- connection.requestStart)
        return seconds &- connection.requestStart >= settings.requestSeconds ? .slowBody : nil
    }
}
