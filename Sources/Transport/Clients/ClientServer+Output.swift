/// Writes responses and flushes pending output to client sockets.
extension ClientServer {
    // MARK: HTTP

    /// Sends the response to the connection's oldest pending request. Does nothing if there is none.
    ///
    /// - Parameters:
    ///   - contentType: The `Content-Type`, or nil to omit the header.
    ///   - header: The name of one extra header, which is omitted if `value` is empty. `value` is not sanitized, so it
    ///     must not come from a client.
    ///   - headers: More header lines, each ending with CR LF (see `HTTPHeaderLines`).
    ///   - body: Omitted for `HEAD` requests and for the statuses 204 and 304.
    package func respond(
        _ id: ConnectionID, status: UInt16, contentType: StaticString? = "application/json",
        header: StaticString = "", value: RawSpan = RawSpan(), headers: RawSpan = RawSpan(), body: RawSpan
    ) {
        limitOutput()
        guard let connection = connection(id), connection.isWaiting, connection.phase == .http else { return }
        connection.waiting -= 1
        connection.pipeline.heldBytes =
            connection.isWaiting ? max(0, connection.pipeline.heldBytes - body.byteCount) : 0
        countResponse(connection, status: status)
        // Reserve space for the remaining pipelined responses too, which are probably of similar size.
        let size = 384 + value.byteCount + headers.byteCount + body.byteCount
        connection.output.reserve(
            size + (connection.output.isEmpty ? min(size * Int(connection.waiting), 64 << 10) : 0))
        head.append(
            to: &connection.output, status: status, contentType: contentType, header: header, value: value,
            headers: headers, length: .bytes(body.byteCount), persistence: persistence(connection), second: seconds,
            origin: connection.originLines)
        if !connection.originLines.isEmpty { connection.originLines = [] }
        if !connection.isHead, status != 204, status != 304 { connection.output.append(body) }
        didRespond(connection)
    }

    /// Returns whether the connection stays open after the next response.
    func persistence(_ connection: ClientConnection) -> ResponseHeadWriter.Persistence {
        connection.closesAfterResponse && !connection.isWaiting ? .close : connection.isHTTP10 ? .keepHTTP10 : .keep
    }

    /// Closes the connection or resumes its input after a complete response has been queued.
    func didRespond(_ connection: ClientConnection) {
        if connection.closesAfterResponse, !connection.isWaiting {
            finish(connection)
        } else {
            markDirty(connection)
            if !connection.isProcessing, !connection.input.isEmpty || connection.hasEnded { resume(connection) }
        }
    }

    func resume(_ connection: ClientConnection) {
        guard !connection.isResuming else { return }
        connection.isResuming = true
        resuming.append(Int32(connection.id.slot))
    }

    /// Responds to a malformed request with an error, and closes the connection.
    func refuse(_ connection: ClientConnection, _ failure: HTTPRequestError) {
        count { $0.badRequests += 1 }
        beginRefusal(connection)
        refuse(connection, failure.status, failure.message)
    }

    /// Prepares the last response of a connection, for a request that has not arrived in full.
    func beginRefusal(_ connection: ClientConnection) {
        connection.waiting += 1
        connection.route = 0
        connection.requestedAt = loop.now
        connection.isHead = false
        connection.closesAfterResponse = true
    }

    /// Responds with an error in the API's format, a JSON object with `code` and `message`. Always returns false.
    @discardableResult func refuse(
        _ connection: ClientConnection, _ status: UInt16, _ message: StaticString, _ headers: StaticString = ""
    ) -> Bool {
        var text = "{\"code\":\"\(Self.errorCodes[status] ?? "invalid_request")\",\"message\":\"\(message)\"}"
        let lines = UnsafeRawBufferPointer(start: headers.utf8Start, count: headers.utf8CodeUnitCount)
        text.withUTF8 {
            respond(connection.id, status: status, headers: lines.bytes, body: UnsafeRawBufferPointer($0).bytes)
        }
        return false
    }

    private static let errorCodes: [UInt16: String] = [
        408: "request_timeout", 413: "too_large", 417: "expectation_failed", 426: "upgrade_required",
        431: "headers_too_large", 501: "not_implemented", 503: "unavailable", 505: "unsupported_version",
    ]

    private static let shuttingDown: StaticString = "this node is shutting down; connect to another one"

    /// Upgrades the connection to a WebSocket. Call this only from `ClientHandler.request`, with its arguments. Returns
    /// false after responding with 400 or 426 if the handshake is invalid, or with 503 if the server is draining.
    ///
    /// - Parameter messageBytes: The maximum message size, or nil for `ClientSettings.messageBytes`.
    package func upgrade(
        _ id: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, messageBytes: Int? = nil
    ) -> Bool {
        guard let connection = connection(id), connection.isWaiting, connection.phase == .http else { return false }
        if isDraining { return refuse(connection, 503, Self.shuttingDown) }
        switch WebSocketHandshake.check(head, bytes) {
        case .notUpgrade:
            return refuse(
                connection, 426,
                "this is a WebSocket endpoint; send a GET with Connection: Upgrade and Upgrade: websocket",
                "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n")
        case .wrongVersion:
            return refuse(
                connection, 426, "this WebSocket version is not supported; send Sec-WebSocket-Version: 13",
                "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n")
        case .badKey:
            return refuse(
                connection, 400, "Sec-WebSocket-Key must be 16 bytes in base64; use a WebSocket library")
        case .accept(let value):
            connection.waiting -= 1
            connection.phase = .webSocket
            connection.framing = .frames
            countResponse(connection, status: 101)
            connection.receiver = WebSocketReceiver(.server, limit: messageBytes ?? settings.messageBytes)
            connection.output.append(
                "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: "
            )
            value.withUnsafeBytes { connection.output.append($0) }
            connection.output.append("\r\n\r\n")
            count { $0.webSockets += 1 }
            markDirty(connection)
            return true
        }
    }

    /// Responds to the pending request with an event stream (`text/event-stream`), which lasts until either side closes
    /// it. The caller formats the events. Returns false if no stream was started: there is no pending request, the
    /// method is `HEAD`, or the server is draining (503).
    ///
    /// - Parameter relayed: The headers, including `Content-Type`, of a body that comes from another server. Such a stream
    ///   gets no keep-alive comments, because it may hold anything.
    package func stream(_ id: ConnectionID, relaying relayed: HTTPHeaderLines? = nil) -> Bool {
        let headers = relayed?.bytes ?? []
        guard let connection = connection(id), connection.isWaiting, connection.phase == .http else { return false }
        if isDraining { return refuse(connection, 503, Self.shuttingDown) }
        let isBare = connection.isHTTP10
        connection.waiting -= 1
        countResponse(connection, status: 200)
        head.append(
            to: &connection.output, status: 200, contentType: relayed == nil ? "text/event-stream; charset=utf-8" : nil,
            headers: headers.span.bytes,
            length: isBare ? .untilClose : .chunked, persistence: connection.isHead ? persistence(connection) : .close,
            second: seconds, also: "Cache-Control: no-store\r\nX-Accel-Buffering: no\r\n",
            origin: connection.originLines)
        connection.originLines = []
        if connection.isHead {
            didRespond(connection)
            return false
        }
        (connection.phase, connection.isRelayed) = (.eventStream, relayed != nil)
        connection.framing = isBare ? .bare : .chunks
        connection.lastActivity = seconds
        Socket.setUserTimeout(connection.descriptor, seconds: settings.unacknowledgedSeconds)
        count { $0.eventStreams += 1 }
        markDirty(connection)
        // Discard any input after the request, and end the stream if the client has already closed its side.
        if !connection.isProcessing, !connection.input.isEmpty || connection.hasEnded { resume(connection) }
        return true
    }

    // MARK: Sending

    func markDirty(_ connection: ClientConnection) {
        // Most output leaves in the same loop iteration, so a small buffer is charged only if the socket is full.
        if connection.output.reserved > connection.chargedOutput &+ (connection.isFull ? 0 : 16 << 10) {
            chargeOutput(connection)
        }
        guard !connection.isDirty else { return }
        connection.isDirty = true
        dirty.append(Int32(connection.id.slot))
    }

    /// Writes all pending output to the sockets: first each connection's own buffer, then the broadcasts.
    func flushAll() {
        if !dirty.isEmpty {
            let count = dirty.count
            defer { dirty.removeFirst(count) }
            for at in 0..<count {
                guard let connection = connections[Int(dirty[at])], connection.isDirty else { continue }
                connection.isDirty = false
                if !connection.isFull { flush(connection) }
            }
        }
        if !dirtyChannels.isEmpty {
            let flushing = dirtyChannels
            dirtyChannels.removeAll(keepingCapacity: true)
            for channel in flushing {
                channel.isDirty = false
                channel.flush(into: &report)
                handleFlushReport()
            }
        }
    }

    /// Writes as much of a connection's pending output as its socket accepts.
    func flush(_ connection: ClientConnection) {
        guard !connection.isDead else { return }
        let socket = connection.socket
        if !connection.output.isEmpty || socket.hasUnsent {
            let waiting = UnsafeRawBufferPointer(connection.output.readable)
            guard let sent = socket.send(waiting) else { return sendFailed(connection) }
            count { $0.bytesOut += sent }
            if sent > 0 {
                connection.output.consume(sent)
                switch connection.phase {
                case .http: connection.lastActivity = seconds
                case .finishing: connection.deadline = seconds + connection.patienceSeconds
                // Do not count the write as activity. It does not show that the client is alive, because the kernel
                // also accepts data for a dead one.
                case .webSocket, .lines, .eventStream, .closing, .lingering: break
                }
            }
            if !connection.output.isEmpty || socket.hasUnsent { return becomeFull(connection) }
            if connection.chargedOutput > 0 { chargeOutput(connection) }
        }
        if let channel = connection.fanout {
            var bytes = 0
            guard let isDone = channel.flush(connection.member, bytes: &bytes) else { return sendFailed(connection) }
            if bytes > 0 {
                count {
                    $0.bytesOut += bytes
                    $0.deliveries += 1
                }
            }
            channel.setHeld(connection.member, !isDone)
            if !isDone { return becomeFull(connection) }
        }
        if connection.isFull, connection.unwrittenBytes > 0 { notices.append(.writable(connection.id)) }
        connection.isFull = false
        if connection.wantsNotice {
            connection.wantsNotice = false
            notices.append(.emptied(connection.id))
        }
        switch connection.phase {
        case .finishing:
            if connection.hasEnded { return markDead(connection) }
            guard socket.endOutput() else { return becomeFull(connection) }
            connection.phase = .lingering
            connection.deadline = seconds + 2
        case .http where connection.input.count > 0 && !connection.isWaiting && !connection.isProcessing:
            resume(connection)
        case .webSocket where connection.isPaced && connection.input.count > 0 && !connection.isProcessing:
            resume(connection)
        case .http, .webSocket, .lines, .eventStream, .closing, .lingering: break
        }
        updateInterest(connection)
    }

    func becomeFull(_ connection: ClientConnection) {
        connection.isFull = true
        chargeOutput(connection)
        updateInterest(connection)
    }

    func sendFailed(_ connection: ClientConnection) {
        count { $0.sendErrors += 1 }
        markDead(connection)
    }

    /// Updates the events that epoll watches for on this socket, skipping the system call if they are unchanged.
    func updateInterest(_ connection: ClientConnection) {
        guard !connection.isDead else { return }
        var wanted: Readiness = []
        let isPaused =
            connection.hasEnded || connection.isHeld || connection.isYielding || connection.isCongested
            || connection.output.count > connection.unsentLimit
            || (connection.isWaiting
                && connection.input.count > (connection.isVerified ? Self.waitingBytes : Self.unverifiedBytes))
        if !isPaused { wanted.insert(.read) }
        if connection.isFull { wanted.insert(.write) }
        if wanted != connection.watched {
            connection.watched = wanted
            loop.watch(connection.descriptor, for: wanted)
        }
    }
}
