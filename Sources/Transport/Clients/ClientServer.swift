import Glibc

/// HTTP/1.1, WebSocket and event streams for clients, on one loop.
///
/// The answers and messages of a turn leave at its end, with one system call for each connection. A broadcast message
/// is framed once and leaves from a shared ring (`Fanout`). A connection's own bytes (answers, `send`, pongs) go before
/// the broadcasts of the same turn.
public final class ClientServer: EventHandler, LoopObserver {
    let loop: EventLoop
    let settings: ClientSettings
    unowned let handler: any ClientHandler
    var connections: [ClientConnection?] = []
    /// The connections beyond the limit, the oldest first (`ClientSettings.spareConnections`).
    private var spares: [ConnectionID] = []
    private var freeSlots: [Int32] = []
    private var serial: UInt64 = 0
    private struct Endpoint {
        let listener: Listener
        let isSecured: Bool
        let isLineProtocol: Bool
    }
    private var listeners: [Endpoint] = []
    /// TLS for the listeners that have it, and for those among them where lines are spoken.
    private var proxy: TLSProxy?
    private var lineProxy: TLSProxy?
    private(set) var isDraining = false
    /// After `drain`, the last connection is gone. The handler hears it at the end of the turn.
    private var isDrainComplete = false
    private var nextSweep = UInt64.max
    /// All connections read into this memory. Bytes that are not used at once move to the connection's own buffer.
    let readBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 256 << 10, alignment: 64)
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
    var dead: [Int32] = []
    var report = Fanout.FlushReport()
    var head = ResponseHeadWriter()
    var heads = HeadCache()
    /// Connections whose input waits because a turn took too long, in order, each with the start of that turn.
    var yielding: [(id: ConnectionID, turn: UInt64)] = []
    /// Set while one of those continues: whether it may handle a request even if the turn is overdue.
    var continuing: (id: ConnectionID, isFirst: Bool)?
    private var counts = TransportCounters()

    /// So many requests were answered or refused alike: their number from `setMetricsLabel` (0 for none), the status, and the loop's
    /// clock in the turn that brought them. Called inside other calls, so it must not call the server.
    public var onResponses: ((_ route: UInt8, _ status: UInt16, _ since: UInt64, _ count: UInt64) -> Void)?
    /// The last answers, which `onResponses` has not been told of.
    private var responses: (route: UInt8, status: UInt16, since: UInt64, count: UInt64) = (0, 0, 0, 0)

    /// Does not listen yet, and does not keep the handler alive.
    public init(_ loop: EventLoop, handler: any ClientHandler, settings: ClientSettings = ClientSettings()) {
        self.loop = loop
        self.handler = handler
        self.settings = settings
        head.standard = Array(settings.standardHeaders.utf8)
        loop.add(self)
    }

    deinit { readBuffer.deallocate() }

    /// The counts so far.
    public var counters: TransportCounters {
        var now = counts
        now.refusedConnections += listeners.reduce(0) { $0 + $1.listener.errors }
        return now
    }

    func count(_ change: (inout TransportCounters) -> Void) { change(&counts) }

    /// Counts the answer to a connection's request.
    func countResponse(_ connection: ClientConnection, status: UInt16) {
        if (responses.route, responses.status, responses.since) != (connection.route, status, connection.requestedAt) {
            reportResponses()
            responses = (connection.route, status, connection.requestedAt, 0)
        }
        responses.count &+= 1
    }

    /// Tells `onResponses` of all answers so far.
    public func reportResponses() {
        guard responses.count > 0 else { return }
        onResponses?(responses.route, responses.status, responses.since, responses.count)
        responses.count = 0
    }

    /// Gives the current request of a connection a number, for `onResponses`.
    public func setMetricsLabel(_ id: ConnectionID, _ route: UInt8) { connection(id)?.route = route }

    /// The handler will answer the current request, and all that have the same head, in the order in which they come. So it may
    /// get the next one of a connection before it has answered.
    ///
    /// Gives the request its number for `onResponses`, too. Does nothing and returns false for a connection that is spare or has TLS:
    /// there, the head alone does not say what becomes of a request.
    public func allowPipelining(_ id: ConnectionID, _ head: HTTPRequestHead, label: UInt8, isLocal: Bool) -> Bool {
        guard let connection = connection(id), !connection.isSpare, !connection.isSecured, connection.isLocal == isLocal
        else { return false }
        // What is wrong with a body in chunks shows too late.
        connection.orderedHead = head.flags.contains(.chunked) ? 0 : head.serial
        connection.route = label
        return true
    }

    /// Takes back what `allowPipelining` has promised: the next request of each connection waits for the answers before it.
    public func clearHeadCache() { heads.removeAll() }

    /// Accepts clients at `address`. Returns it with the port that the system chose for port 0.
    ///
    /// - Parameters:
    ///   - option: the flag that chose the address, for the text of the error.
    ///   - identity: clients speak TLS there, and see this.
    ///   - isLineProtocol: no HTTP there, but what the handler understands. The server speaks first, and TLS begins after that.
    @discardableResult
    public func listen(
        on address: SocketAddress, option: String = "--http", as identity: TLSIdentity? = nil,
        isLineProtocol: Bool = false
    ) throws(SocketError) -> SocketAddress {
        if let identity { use(identity) }
        let isSecured = identity != nil
        let listener = try Listener(loop, on: address, option: option) { [unowned self] descriptor, remote in
            accept(descriptor, from: remote, isSecured: isSecured, isLineProtocol: isLineProtocol)
        }
        listeners.append(Endpoint(listener: listener, isSecured: isSecured, isLineProtocol: isLineProtocol))
        return listener.address
    }

    /// Shows this to clients with TLS from now on.
    public func use(_ identity: TLSIdentity) {
        guard proxy == nil else {
            proxy?.identity = identity
            lineProxy?.identity = identity
            return
        }
        func makeProxy(isLineProtocol: Bool) -> TLSProxy {
            TLSProxy(loop, identity) { [unowned self] descriptor, remote, peer in
                let id = adopt(descriptor, from: remote, isLineProtocol: isLineProtocol)
                if let id, let connection = connection(id) { (connection.isSecured, connection.peer) = (true, peer) }
                return id != nil
            }
        }
        (proxy, lineProxy) = (makeProxy(isLineProtocol: false), makeProxy(isLineProtocol: true))
    }

    private func accept(
        _ descriptor: consuming FileDescriptor, from remote: SocketAddress?, isSecured: Bool, isLineProtocol: Bool
    ) {
        // A socket that was just accepted takes as much as that.
        if isLineProtocol {
            handler.greeting(remote, isSecured: isSecured).withUnsafeBytes { _ = Socket.send(descriptor.raw, $0) }
        }
        guard isSecured, let proxy = isLineProtocol ? lineProxy : proxy else {
            adopt(descriptor, from: remote, isLineProtocol: isLineProtocol)
            return
        }
        // The spare ones are for those who ask how the node is, on its own machine.
        guard taken + 3 <= settings.connections else {
            counts.refusedConnections += 1
            return handler.connectionLimitReached()
        }
        proxy.accept(descriptor, from: remote)
    }

    /// The connections, where one with TLS counts as three: it takes as many open files.
    private var taken: Int { counts.open + (proxy?.descriptors ?? 0) + (lineProxy?.descriptors ?? 0) }

    /// Accepts clients wherever another server listens, which has a loop and a thread of its own: whichever is idle takes the
    /// next one.
    public func listen(sharingWith other: ClientServer) throws(SocketError) {
        if let identity = other.proxy?.identity { use(identity) }
        for endpoint in other.listeners {
            let own = try Listener(loop, sharingWith: endpoint.listener) { [unowned self] descriptor, remote in
                accept(descriptor, from: remote, isSecured: endpoint.isSecured, isLineProtocol: endpoint.isLineProtocol)
            }
            listeners.append(
                Endpoint(listener: own, isSecured: endpoint.isSecured, isLineProtocol: endpoint.isLineProtocol))
        }
    }

    /// Takes over a connected stream socket. Tests use this for socket pairs.
    @discardableResult
    public func adopt(
        _ descriptor: consuming FileDescriptor, from remote: SocketAddress? = nil, isLineProtocol: Bool = false
    ) -> ConnectionID? {
        let isSpare = taken >= settings.connections
        if isSpare, !isDraining {
            handler.connectionLimitReached()
            evictIdleSpare()
        }
        guard taken < settings.connections + settings.spareConnections, !isDraining else {
            counts.refusedConnections += 1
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
            counts.refusedConnections += 1
            return nil
        }
        (connection.isSpare, connection.remote) = (isSpare, remote)
        if isLineProtocol {
            (connection.phase, connection.framing) = (.lines, .bare)
            counts.lineClients += 1
        }
        if isSpare { spares.append(id) }
        connections[slot] = connection
        counts.accepted += 1
        counts.open += 1
        if nextSweep == .max { nextSweep = loop.now + 1_000_000 }
        return id
    }

    /// A number that no connection has or gets, for requests that the handler makes by itself.
    public func makeConnectionID() -> ConnectionID {
        serial += 1
        return ConnectionID(serial: serial, server: settings.server, slot: 0xff_ffff)
    }

    /// Whether a connection is one too many, and closes after one answer.
    public func isSpare(_ id: ConnectionID) -> Bool { connection(id)?.isSpare ?? false }

    /// Whether a connection came through TLS, from wherever.
    public func isSecured(_ id: ConnectionID) -> Bool { proxy != nil && connection(id)?.isSecured ?? false }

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
    private func evictIdleSpare() {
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
        dirty.isEmpty && dirtyChannels.isEmpty && resuming.isEmpty && dead.isEmpty && notices.isEmpty
            && !isDrainComplete && yielding.isEmpty ? nextSweep : 0
    }

    /// A client's socket is ready.
    public func ready(_ token: UInt32, _ readiness: Readiness) {
        guard let connection = connections[Int(token)] else { return }
        if readiness.contains(.write) { flush(connection) }
        if !readiness.isDisjoint(with: [.read, .failed]), !connection.isDead {
            // Reading a failed socket shows the error. If the socket is not read, epoll would report it for ever.
            if connection.watched.contains(.read) {
                read(connection)
            } else if !readiness.isDisjoint(with: .failed) {
                markDead(connection)
            }
        }
        if connection.isDead { destroy(connection) }
    }

    /// Sends the bytes of this turn, and checks the time limits.
    public func endTurn(now: UInt64) {
        if !yielding.isEmpty { continueYielding() }
        // Limited: bytes that the handler adds after that leave in the next turn, which `deadline` asks for.
        for _ in 0..<8 {
            flushAll()
            resumeAll()
            deliverNotices()
            if !dead.isEmpty {
                let gone = dead
                dead.removeAll(keepingCapacity: true)
                for slot in gone {
                    if let connection = connections[Int(slot)], connection.isDead { destroy(connection) }
                }
            }
            if deadline != 0 { break }
        }
        if isDrainComplete {
            isDrainComplete = false
            handler.drained()
        }
        if now >= nextSweep {
            sweep(late: UInt32(truncatingIfNeeded: (now - nextSweep) / 1_000_000))
            nextSweep = counts.open == 0 ? .max : now + 1_000_000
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

    private func deliverNotices() {
        guard !notices.isEmpty else { return }
        let pending = notices
        notices.removeAll(keepingCapacity: true)
        for notice in pending {
            switch notice {
            case .overran(let id, let mark): if isOpen(id) { handler.overran(id, mark: mark) }
            case .emptied(let id): if isOpen(id) { handler.emptied(id) }
            }
        }
    }

    private func isOpen(_ id: ConnectionID) -> Bool { connection(id).map { $0.isOpen && !$0.isDead } ?? false }

    // MARK: Ends

    /// The connection has failed. It is destroyed once no call uses it any more.
    func markDead(_ connection: ClientConnection) {
        guard !connection.isDead else { return }
        connection.isDead = true
        dead.append(Int32(connection.id.slot))
    }

    func destroy(_ connection: ClientConnection) {
        let slot = connection.id.slot
        guard connections[slot] === connection else { return }
        leaveChannel(connection)
        loop.deregister(connection.descriptor)
        connections[slot] = nil
        freeSlots.append(Int32(slot))
        counts.open -= 1
        connection.isDead = true
        if let framing = connection.framing {
            if connection.isLineProtocol {
                counts.lineClients -= 1
            } else if framing.isStream {
                counts.eventStreams -= 1
            } else {
                counts.webSockets -= 1
            }
            handler.closed(connection.id, code: connection.closeCode)
        } else if connection.isWaiting {
            handler.abandoned(connection.id)
        }
        if isDraining, counts.open == 0 { isDrainComplete = true }
    }

    /// Accepts no more clients, finishes the current requests, and calls `drained` at the end of the turn in which the
    /// last connection closes. The handler has to close WebSockets and event streams itself, since it may have a last
    /// message for them. This cannot be undone.
    public func drain() {
        for endpoint in listeners { endpoint.listener.close() }
        counts.refusedConnections += listeners.reduce(0) { $0 + $1.listener.errors }
        listeners = []
        isDraining = true
        for case let connection? in connections {
            switch connection.phase {
            case .http where !connection.isWaiting && connection.requestStart == 0 && connection.input.isEmpty:
                connection.phase = .finishing
                connection.deadline = seconds + settings.closeSeconds
                markDirty(connection)
            case .http: connection.closesAfterResponse = true
            case .webSocket, .lines, .eventStream, .closing, .finishing, .lingering: break
            }
        }
        isDrainComplete = counts.open == 0
    }

    /// Closes everything at once, without calls to the handler: for the end of the process and of tests.
    public func shutDown() {
        for endpoint in listeners { endpoint.listener.close() }
        listeners = []
        proxy?.shutDown()
        lineProxy?.shutDown()
        for slot in connections.indices {
            guard let connection = connections[slot] else { continue }
            loop.deregister(connection.descriptor)
            leaveChannel(connection)
            connections[slot] = nil
        }
        counts.open = 0
        counts.webSockets = 0
        counts.eventStreams = 0
        loop.remove(self)
    }

    // MARK: Time

    /// Checks once a second which clients are late or silent. `late` says how many seconds later than asked it comes: the
    /// machine slept, or the process was stopped, and clients are not to blame for that.
    private func sweep(late: UInt32) {
        let now = seconds
        if late > 1 { for case let connection? in connections { connection.shiftDeadlines(late, now: now) } }
        for case let connection? in connections {
            let silence = now &- connection.lastActivity
            switch connection.phase {
            case .http:
                if connection.requestStart != 0, !connection.isWaiting {
                    if let failure = lateness(of: connection) {
                        counts.timeouts += 1
                        refuse(connection, failure)
                    }
                } else if !connection.isWaiting || !connection.output.isEmpty,
                    silence >= (connection.isSpare ? settings.closeSeconds : settings.idleSeconds)
                {
                    counts.timeouts += 1
                    destroy(connection)
                }
            case .webSocket, .lines:
                if silence >= settings.idleSeconds {
                    counts.timeouts += 1
                    destroy(connection)
                } else if silence >= settings.pingSeconds, !connection.wasPinged, !connection.isFull {
                    connection.wasPinged = true
                    if connection.isLineProtocol {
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
                    if connection.phase != .lingering { counts.timeouts += 1 }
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
    private func lateness(of connection: ClientConnection) -> HTTPRequestError? {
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
