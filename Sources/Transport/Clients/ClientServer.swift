import Glibc

/// A single-threaded server for HTTP/1.1, WebSocket, server-sent events and line protocols such as NATS.
///
/// Output is buffered and written at the end of each event loop iteration, so that many responses share a system call.
/// A broadcast message is framed once and sent from a ring that all members of its channel share (see `Fanout`). A
/// connection's direct output (responses, `send` and pongs) precedes the broadcasts of the same iteration. All buffers
/// hold plaintext: with TLS, a connection's `StreamSocket` decrypts as it reads and encrypts as it writes.
package final class ClientServer: EventHandler, LoopObserver {
    let loop: EventLoop
    package let settings: ClientSettings
    unowned let handler: any ClientHandler
    var connections: [ClientConnection?] = []
    /// The connections accepted beyond the limit, oldest first. See `ClientSettings.spareConnections`.
    private var spares: [ConnectionID] = []
    private var freeSlots: [Int32] = []
    private var serial: UInt64 = 0
    private var listeners: [(socket: Listener, isLineProtocol: Bool)] = []
    /// Nil if no listener uses TLS.
    private var handshakes: TLSHandshakes?
    private(set) var isDraining = false
    /// Set when the last connection closes after `drain`. The handler is notified at the end of the iteration.
    private var isDrainComplete = false
    private var nextSweep = UInt64.max
    /// The buffer that all connections read into. Input that is not consumed immediately is copied to the connection.
    let readBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 256 << 10, alignment: 64)
    var channels: [BroadcastChannel: Fanout] = [:]
    var dirty: [Int32] = []
    var dirtyChannels: [Fanout] = []
    /// A handler callback that is deferred to the end of the iteration, so that the handler is never re-entered.
    enum Notice {
        case overran(ConnectionID, mark: UInt64?)
        case emptied(ConnectionID)
        case writable(ConnectionID)
    }
    var notices: [Notice] = []
    var resuming: [Int32] = []
    var dead: [Int32] = []
    /// The last loop iteration that destroyed dead connections, and the time that it spent on them.
    private var cleanup: (turn: Int, microseconds: UInt64) = (0, 0)
    var report = Fanout.FlushReport()
    var head = ResponseHeadWriter()
    /// The queue of connections whose input was deferred, each with the start time of the iteration that deferred it.
    var yielding: [(id: ConnectionID, turn: UInt64)] = []
    /// The connection from the `yielding` queue whose input is being processed now. If `isFirst` is set, it may process
    /// one request even if the loop iteration has used up its time, so that the queue always advances.
    var continuing: (id: ConnectionID, isFirst: Bool)?
    private var counts = TransportCounters()
    let usage = ClientUsage()
    /// Set when the output has exceeded its total limit, until `limitOutput` has run.
    var hasTooMuchOutput = false

    /// A metrics callback for a batch of `count` responses with the same route label (see `setMetricsLabel`; 0 for
    /// none) and status. `since` is the start of the loop iteration in which their requests arrived. It must not call
    /// the server.
    package var onResponses: ((_ route: UInt8, _ status: UInt16, _ since: UInt64, _ count: UInt64) -> Void)?
    /// Consecutive responses with the same route, status and start time, which are counted here and then reported to
    /// `onResponses` in one call.
    private var responses: (route: UInt8, status: UInt16, since: UInt64, count: UInt64) = (0, 0, 0, 0)

    /// Creates a server that is not listening yet. The caller must keep `handler` alive.
    package init(_ loop: EventLoop, handler: any ClientHandler, settings: ClientSettings = ClientSettings()) {
        self.loop = loop
        self.handler = handler
        self.settings = settings
        head.standard = Array(settings.standardHeaders.utf8)
        loop.add(self)
    }

    deinit { readBuffer.deallocate() }

    package var counters: TransportCounters {
        var now = counts
        now.refusedConnections += listeners.reduce(0) { $0 + $1.socket.errors }
        (now.inputBytes, now.outputBytes) = (usage.total[.input], usage.total[.output])
        return now
    }

    func count(_ change: (inout TransportCounters) -> Void) { change(&counts) }

    /// Records a response for `onResponses`, batching consecutive similar ones.
    func countResponse(_ connection: ClientConnection, status: UInt16) {
        let (route, since) = connection.pipeline.removeFirst() ?? (connection.route, connection.requestedAt)
        if (responses.route, responses.status, responses.since) != (route, status, since) {
            reportResponses()
            responses = (route, status, since, 0)
        }
        responses.count &+= 1
    }

    /// Passes all unreported responses to `onResponses`.
    package func reportResponses() {
        guard responses.count > 0 else { return }
        onResponses?(responses.route, responses.status, responses.since, responses.count)
        responses.count = 0
    }

    /// Sets the label under which `onResponses` reports the connection's current request.
    package func setMetricsLabel(_ id: ConnectionID, _ route: UInt8) { connection(id)?.route = route }

    /// Lets the connection's next request reach `ClientHandler.pipelined` before the current one has its response.
    /// `heldBytes` is the size of that response's body. Call it again for each request.
    package func allowPipelining(_ id: ConnectionID, heldBytes: Int) {
        guard let connection = connection(id), connection.isWaiting else { return }
        connection.pipeline.isOpen = !connection.isHead && !connection.isHTTP10 && connection.originLines.isEmpty
        connection.pipeline.heldBytes += heldBytes
    }

    /// The number of the connection's requests that await their responses.
    package func pendingRequests(of id: ConnectionID) -> Int { connection(id)?.waiting ?? 0 }

    /// Starts accepting clients, and returns the bound address, which has the assigned port if `address` has port 0.
    ///
    /// - Parameters:
    ///   - option: The command-line flag that set the address, for error messages.
    ///   - identity: The certificate for TLS, or nil for plaintext.
    ///   - isLineProtocol: Passes raw input to `ClientHandler.received` instead of parsing HTTP. The server sends
    ///     `ClientHandler.greeting` first, before any TLS handshake.
    @discardableResult
    package func listen(
        on address: SocketAddress, option: String = "--http", as identity: TLSIdentity? = nil,
        isLineProtocol: Bool = false
    ) throws(SocketError) -> SocketAddress {
        if let identity { use(identity) }
        let isSecured = identity != nil
        let listener = try Listener(loop, on: address, option: option) { [unowned self] descriptor, remote in
            accept(descriptor, from: remote, isSecured: isSecured, isLineProtocol: isLineProtocol)
        }
        listeners.append((listener, isLineProtocol))
        return listener.address
    }

    /// Stops accepting line-protocol (NATS) clients. Their open connections continue.
    package func closeLineListeners() { closeListeners { isLineProtocol in isLineProtocol } }

    private func closeListeners(where isClosed: (_ isLineProtocol: Bool) -> Bool = { _ in true }) {
        for listener in listeners where isClosed(listener.isLineProtocol) {
            listener.socket.close()
            counts.refusedConnections += listener.socket.errors
        }
        listeners.removeAll { isClosed($0.isLineProtocol) }
    }

    /// Presents this certificate to new TLS clients.
    package func use(_ identity: TLSIdentity) {
        if let handshakes {
            handshakes.identity = identity
        } else {
            handshakes = TLSHandshakes(loop, identity) { [unowned self] in adopt($0, input: $1) }
        }
    }

    private func adopt(_ client: TLSHandshakes.Client, input: UnsafeRawBufferPointer) {
        guard let connection = add(client.socket, from: client.remote, isLineProtocol: client.isLineProtocol) else {
            return
        }
        connection.peer = client.socket.tls?.peer(trusting: client.authorities)
        counts.bytesIn += input.count
        connection.input.append(input)
        resume(connection)
        markDirty(connection)
    }

    private func accept(
        _ descriptor: consuming FileDescriptor, from remote: SocketAddress?, isSecured: Bool, isLineProtocol: Bool
    ) {
        // The greeting always fits into the empty send buffer of a new socket.
        if isLineProtocol {
            handler.greeting(remote, isSecured: isSecured).withUnsafeBytes { _ = Socket.send(descriptor.raw, $0) }
        }
        guard isSecured, let handshakes else {
            adopt(descriptor, from: remote, isLineProtocol: isLineProtocol)
            return
        }
        guard makeRoom() else {
            counts.refusedConnections += 1
            return handler.connectionLimitReached()
        }
        handshakes.accept(descriptor, from: remote, isLineProtocol: isLineProtocol)
    }

    /// The number of file descriptors that connections use.
    private var taken: Int { counts.open + (handshakes?.count ?? 0) }

    /// The file descriptors that connections use, and their limit.
    package var connectionUse: (used: Int, limit: Int) { (taken, settings.connections) }

    /// Starts serving a connected stream socket. Returns nil and closes the socket if the server is full or draining.
    @discardableResult
    package func adopt(
        _ descriptor: consuming FileDescriptor, from remote: SocketAddress? = nil, isLineProtocol: Bool = false
    ) -> ConnectionID? {
        add(StreamSocket(plain: descriptor.release()), from: remote, isLineProtocol: isLineProtocol)?.id
    }

    /// Takes ownership of the socket's descriptor.
    private func add(_ socket: StreamSocket, from remote: SocketAddress?, isLineProtocol: Bool) -> ClientConnection? {
        // Clients that only wait for a handshake must not use up the limit.
        while taken >= settings.connections, handshakes?.closeOldestWaiting() == true {}
        let isSpare = taken >= settings.connections
        if isSpare, !isDraining { handler.connectionLimitReached() }
        guard !isDraining, makeRoom() else {
            _ = Glibc.close(socket.descriptor)
            counts.refusedConnections += 1
            return nil
        }
        Socket.setNoDelay(socket.descriptor)
        let slot: Int
        if let free = freeSlots.popLast() {
            slot = Int(free)
        } else {
            slot = connections.count
            connections.append(nil)
        }
        serial += 1
        let id = ConnectionID(serial: serial, slot: slot)
        let connection = ClientConnection(id, socket, now: seconds)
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
        usage.set(.connections, of: connection.holding, to: 1)
        counts.accepted += 1
        counts.open += 1
        if nextSweep == .max { nextSweep = loop.now + 1_000_000 }
        return connection
    }

    /// Returns a unique id that belongs to no connection, for requests that the handler generates internally.
    package func makeConnectionID() -> ConnectionID {
        serial += 1
        return ConnectionID(serial: serial, slot: 0xff_ffff)
    }

    /// Returns whether the connection was accepted beyond the limit, and so closes after one response.
    package func isSpare(_ id: ConnectionID) -> Bool { connection(id)?.isSpare ?? false }

    /// Returns whether the connection uses TLS.
    package func isSecured(_ id: ConnectionID) -> Bool { connection(id)?.isSecured ?? false }

    /// Returns whether the client connected from a loopback address without TLS.
    package func isLocal(_ id: ConnectionID) -> Bool { connection(id)?.isLocal ?? false }

    /// Returns the subject of the client's certificate, if it presented one.
    package func peer(_ id: ConnectionID) -> TLSPeer? { connection(id)?.peer }

    /// Returns the client's address with port 0, or nil if it is unknown.
    package func host(_ id: ConnectionID) -> SocketAddress? { connection(id)?.remote?.withoutPort }

    /// Returns whether the server's end of the connection has a loopback address, and uses no TLS.
    package func isOverLoopback(_ id: ConnectionID) -> Bool {
        guard let connection = connection(id), !connection.isSecured else { return false }
        return SocketAddress.local(of: connection.descriptor)?.isLoopback ?? false
    }

    /// Frees a descriptor for a new connection if all `spareConnections` are in use, and returns whether it fits.
    ///
    /// It closes the oldest spare connections that await no response, and then TLS handshakes. A client that sends its
    /// request immediately is therefore unlikely to be closed.
    private func makeRoom() -> Bool {
        spares.removeAll { connection($0)?.isSpare != true }
        while taken >= settings.connections + settings.spareConnections {
            let open = spares.compactMap(connection)
            if let spare = open.first(where: { $0.isFull || !$0.isWaiting && $0.output.isEmpty }) {
                destroy(spare)
            } else if handshakes?.evict() != true {
                return false
            }
        }
        return true
    }

    /// Adds headers to the next response that keep pages of other origins from embedding it or detecting it (Fetch
    /// standard, section 3.7; CSP level 3, section 6.4.2).
    package func forbidEmbedding(_ id: ConnectionID) {
        var lines = HTTPHeaderLines()
        lines.add("Cross-Origin-Resource-Policy", "same-origin")
        lines.add("Content-Security-Policy", "frame-ancestors 'self'")
        connection(id)?.originLines = lines.bytes
    }

    /// Adds CORS headers to the next response that let pages of `origin` read it and all its headers (Fetch standard,
    /// section 3.3).
    package func allowOrigin(_ id: ConnectionID, _ origin: RawSpan) {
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

    // MARK: Event loop callbacks

    /// Zero if work is pending, so that the loop does not sleep. Otherwise the time of the next timeout check.
    package var deadline: UInt64 {
        dirty.isEmpty && dirtyChannels.isEmpty && resuming.isEmpty && dead.isEmpty && notices.isEmpty
            && !isDrainComplete && yielding.isEmpty ? min(nextSweep, handshakes?.deadline ?? .max) : 0
    }

    package func ready(_ token: UInt32, _ readiness: Readiness) {
        guard let connection = connections[Int(token)] else { return }
        if readiness.contains(.write) { flush(connection) }
        if !readiness.isDisjoint(with: [.read, .failed]), !connection.isDead {
            // Reading a failed socket surfaces the error. If reading is paused, close it instead, or epoll would report
            // it forever.
            if connection.watched.contains(.read) {
                read(connection)
            } else if !readiness.isDisjoint(with: .failed) {
                markDead(connection)
            }
        }
        if connection.isDead { cleanUp(connection) }
    }

    /// Flushes the output of this iteration, runs deferred callbacks, and checks timeouts.
    package func endTurn(now: UInt64) {
        if !yielding.isEmpty { continueYielding() }
        // Callbacks can produce more output. After eight rounds, leave the rest to the next iteration, which `deadline`
        // schedules immediately.
        for _ in 0..<8 {
            flushAll()
            limitOutput()
            resumeAll()
            deliverNotices()
            if !dead.isEmpty {
                let gone = dead
                dead.removeAll(keepingCapacity: true)
                for slot in gone {
                    guard let connection = connections[Int(slot)], connection.isDead else { continue }
                    if !cleanUp(connection) { dead.append(slot) }
                }
            }
            if deadline != 0 { break }
        }
        if isDrainComplete {
            isDrainComplete = false
            handler.drained()
        }
        handshakes?.advance(now: now)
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
            case .emptied(let id): if isOpen(id) { handler.emptied(id) } else { beginLoan(id) }
            case .writable(let id): if connection(id)?.unwrittenBytes ?? 0 > 0 { handler.writable(id) }
            }
        }
    }

    private func isOpen(_ id: ConnectionID) -> Bool { connection(id).map { $0.isOpen && !$0.isDead } ?? false }

    // MARK: Closing

    /// Marks a connection to be destroyed later, when no caller on the stack is using it.
    func markDead(_ connection: ClientConnection) {
        guard !connection.isDead else { return }
        connection.isDead = true
        dead.append(Int32(connection.id.slot))
    }

    /// Destroys a connection, or leaves it to a later loop iteration and returns false.
    ///
    /// Thousands of clients can disconnect at once, and the handler may have much to release for each. This work has
    /// its own time limit, so that a busy loop does not keep the handler serving a client that has gone.
    @discardableResult private func cleanUp(_ connection: ClientConnection) -> Bool {
        if cleanup.turn != loop.turns { cleanup = (loop.turns, 0) }
        guard cleanup.microseconds <= EventLoop.turnMicroseconds else {
            markDead(connection)
            return false
        }
        let start = loop.elapsedMicroseconds
        destroy(connection)
        cleanup.microseconds &+= loop.elapsedMicroseconds &- start
        return true
    }

    func destroy(_ connection: ClientConnection) {
        let slot = connection.id.slot
        guard connections[slot] === connection else { return }
        connection.isDead = true
        leaveChannel(connection)
        releaseCharges(of: connection)
        if case .active? = connection.loan.take() {
            shutdown(connection.descriptor, Int32(SHUT_RDWR))
        } else {
            connection.socket.tls?.sendCloseNotify()
        }
        loop.deregister(connection.descriptor)
        connections[slot] = nil
        freeSlots.append(Int32(slot))
        counts.open -= 1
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

    /// Starts a graceful shutdown: stops accepting clients, finishes pending requests, and calls
    /// `ClientHandler.drained` when the last connection has closed. The handler must close WebSockets and event streams
    /// itself, so that it can send them a final message.
    package func drain() {
        closeListeners()
        isDraining = true
        for case let connection? in connections {
            switch connection.phase {
            case .http where !connection.isWaiting && connection.requestStart == 0 && connection.input.isEmpty:
                finish(connection)
            case .finishing: finish(connection)
            case .http: connection.closesAfterResponse = true
            case .webSocket, .lines, .eventStream, .closing, .lingering: break
            }
        }
        isDrainComplete = counts.open == 0
    }

    /// Closes all listeners and connections immediately, without notifying the handler.
    package func shutDown() {
        closeListeners()
        handshakes?.advance(now: .max)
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

    /// Enforces timeouts and sends keep-alives, once per second. `late` is the number of seconds by which this call is
    /// overdue, for example because the process was suspended. That time does not count against clients.
    private func sweep(late: UInt32) {
        let now = seconds
        if late > 1 { for case let connection? in connections { connection.shiftDeadlines(late, now: now) } }
        for case let connection? in connections where !connection.isDead {
            let silence = now &- connection.lastActivity
            switch connection.phase {
            case .http:
                if connection.requestStart != 0, !connection.isWaiting {
                    if let failure = timeoutError(of: connection) {
                        counts.timeouts += 1
                        refuse(connection, failure)
                    }
                } else if !connection.isWaiting || connection.isFull,
                    silence >= (connection.isSpare ? settings.closeSeconds : settings.idleSeconds)
                {
                    counts.timeouts += 1
                    cleanUp(connection)
                }
            case .webSocket, .lines:
                if silence >= settings.idleSeconds {
                    counts.timeouts += 1
                    cleanUp(connection)
                } else if silence >= settings.pingSeconds, !connection.wasPinged, !connection.isFull {
                    connection.wasPinged = true
                    if connection.isLineProtocol {
                        appendPing(connection)
                    } else {
                        appendFrame(connection, .ping, RawSpan())
                    }
                }
            case .eventStream:
                // Send an empty comment as a keep-alive (WHATWG HTML, section 9.2.6).
                if silence >= settings.pingSeconds, !connection.isFull, !connection.isRelayed {
                    connection.lastActivity = now
                    let comment: StaticString = ":\n\n"
                    appendPiece(connection, UnsafeRawBufferPointer(start: comment.utf8Start, count: 3).bytes)
                }
            case .closing, .finishing, .lingering:
                if now >= connection.deadline {
                    if connection.phase != .lingering { counts.timeouts += 1 }
                    cleanUp(connection)
                }
            }
        }
        shrinkChannels()
        flushAll()
    }

    /// Returns the timeout error for an incomplete request, or nil if it still has time. This defends against slowloris
    /// attacks.
    ///
    /// A request starts with `requestSeconds` and earns one second for every `bodyBytesPerSecond` bytes received. The
    /// remaining time never exceeds `requestSeconds`, so neither a large declared length nor a fast start lets a client
    /// trickle.
    private func timeoutError(of connection: ClientConnection) -> HTTPRequestError? {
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
