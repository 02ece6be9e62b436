/// The handler's decision about a request whose body has not arrived yet (`ClientHandler.admit`).
package enum BodyPlan: Sendable {
    /// Buffer the body, within `ClientSettings.request`, and then call `ClientHandler.request`.
    case collect
    /// Pass the body to `ClientHandler.body` piece by piece. `limit` is its maximum size, and must be below 4 GiB.
    case stream(limit: Int)
    /// Send this JSON response without reading the body, and close the connection.
    case refuse(status: UInt16, headers: HTTPHeaderLines, body: [UInt8])
}

/// The progress of a request body that is passed to the handler in pieces.
struct Upload {
    /// Nil for a body with a `Content-Length`.
    var chunks: ChunkReader?
    /// The `Content-Length`, or the limit of a chunked body.
    let length: Int
    let keepsAlive: Bool
    var received = 0
}

/// Admits request bodies, and streams bodies in both directions. A streamed body takes no more memory than one read,
/// whatever its size.
extension ClientServer {
    /// A body of up to this size is buffered without `ClientHandler.admit`. Many clients send even a small body in a
    /// packet of its own, and checking those requests twice would save no memory.
    private static var smallBodyBytes: Int { 4 << 10 }

    // MARK: Request bodies

    /// Whether the handler must decide about the incomplete request. A request that is pipelined after an unanswered
    /// one with the same head is decided once that has its response.
    func needsPlan(_ connection: ClientConnection) -> Bool {
        guard connection.parser.hasHead, !connection.parser.isAdmitted, !connection.isWaiting else { return false }
        return connection.parser.isChunked || connection.parser.awaitsContinue
            || connection.parser.head.contentLength > Self.smallBodyBytes
    }

    /// Continues a request for which `ClientHandler.admit` has returned nil.
    package func decide(_ id: ConnectionID, _ plan: BodyPlan) {
        connection(id)?.plan = plan
        release(id)
    }

    /// Gets and applies the plan for the request at the start of `bytes`. Returns the number of bytes consumed.
    func planBody(_ connection: ClientConnection, _ bytes: RawSpan) -> Int {
        let head = connection.parser.head
        // Discard any chunks that the parser has decoded. They are still in `bytes`.
        connection.parser.reset()
        connection.parser.begin(with: head)
        (connection.requestStart, connection.creditedBytes) = (max(1, seconds), 0)
        switch connection.plan.take() ?? handler.admit(connection.id, head, bytes) {
        case nil: connection.isHeld = true
        case .collect?: connection.parser.isAdmitted = true
        case .refuse(let status, let headers, let body)?:
            beginRefusal(connection)
            let lines = headers.bytes
            respond(connection.id, status: status, headers: lines.span.bytes, body: body.span.bytes)
        case .stream(let limit)?:
            beginUpload(connection, head, limit: limit)
            return Int(head.end)
        }
        return 0
    }

    private func beginUpload(_ connection: ClientConnection, _ head: HTTPRequestHead, limit: Int) {
        precondition(limit < UInt32.max, "the parser clamps a Content-Length to 32 bits")
        let isChunked = connection.parser.isChunked
        connection.upload = Upload(
            chunks: isChunked ? ChunkReader() : nil, length: isChunked ? limit : Int(head.contentLength),
            keepsAlive: head.keepsAlive)
        begin(connection, head)
        // After a response that comes before the end of the body, the start of the next request is unknown.
        connection.closesAfterResponse = true
        guard head.contentLength <= limit else { return failUpload(connection, .bodyTooLong) }
        sendContinue(connection)
    }

    func sendContinue(_ connection: ClientConnection) {
        guard connection.parser.awaitsContinue else { return }
        connection.parser.sentContinue()
        connection.output.append("HTTP/1.1 100 Continue\r\n\r\n")
        markDirty(connection)
    }

    /// Passes the next piece of a streamed body to the handler. Returns the number of bytes consumed.
    func continueUpload(_ connection: ClientConnection, _ bytes: RawSpan) -> Int {
        guard var upload = connection.upload, !connection.isHeld else { return 0 }
        let left = upload.length - upload.received
        var (used, decoded) = (min(left, bytes.byteCount), [UInt8]())
        do throws(HTTPRequestError) {
            if let end = try upload.chunks?.read(bytes, from: 0, limit: left, into: &decoded) { used = end }
        } catch {
            failUpload(connection, error)
            return bytes.byteCount
        }
        upload.received += upload.chunks == nil ? used : decoded.count
        let isLast = upload.chunks?.isDone ?? (used == left)
        connection.upload = isLast ? nil : upload
        if isLast {
            connection.parser.reset()
            connection.requestStart = 0
            connection.closesAfterResponse = !upload.keepsAlive || isDraining || connection.isSpare
        }
        if upload.chunks == nil {
            if used > 0 { handler.body(connection.id, bytes.extracting(0..<used), isLast: isLast) }
        } else if isLast || !decoded.isEmpty {
            handler.body(connection.id, decoded.span.bytes, isLast: isLast)
        }
        return used
    }

    func failUpload(_ connection: ClientConnection, _ failure: HTTPRequestError) {
        count { $0.badRequests += 1 }
        connection.upload = nil
        let tooLong: StaticString = "the body exceeds the limit of this route; send a smaller one"
        refuse(connection, failure.status, failure == .bodyTooLong ? tooLong : failure.message)
        handler.abandoned(connection.id)
    }

    // MARK: Response bodies

    /// Sends the head of a response whose body of `length` bytes follows through `write`. Returns false if no body is
    /// to be written: it is empty, the method is `HEAD`, or the client is gone.
    ///
    /// The request stays pending until the last byte, so the handler gets `abandoned` if the client disconnects or
    /// stops reading for `ClientSettings.idleSeconds`. A handler that cannot finish the body calls `abort`.
    package func beginResponse(_ id: ConnectionID, status: UInt16, headers: HTTPHeaderLines, length: Int) -> Bool {
        guard let connection = connection(id), connection.waiting == 1, connection.phase == .http else { return false }
        connection.waiting = 0
        countResponse(connection, status: status)
        let lines = headers.bytes
        head.append(
            to: &connection.output, status: status, contentType: nil, headers: lines.span.bytes, length: .bytes(length),
            persistence: persistence(connection), second: seconds, origin: connection.originLines)
        connection.originLines = []
        guard length > 0, !connection.isHead else {
            didRespond(connection)
            return false
        }
        (connection.waiting, connection.unwrittenBytes) = (1, length)
        flush(connection)
        return true
    }

    /// Writes the next bytes of a body directly to the socket, and returns how many it has accepted. If those are not
    /// all, `ClientHandler.writable` is called when it accepts more.
    package func write(_ id: ConnectionID, _ bytes: RawSpan) -> Int {
        guard let connection = connection(id), !connection.isDead, !connection.isFull, !bytes.isEmpty else { return 0 }
        precondition(bytes.byteCount <= connection.unwrittenBytes, "a body is longer than its Content-Length")
        guard let sent = bytes.withUnsafeBytes({ Socket.send(connection.descriptor, $0) }) else {
            sendFailed(connection)
            return 0
        }
        count { $0.bytesOut += sent }
        connection.unwrittenBytes -= sent
        connection.lastActivity = seconds
        if sent < bytes.byteCount { becomeFull(connection) }
        if connection.unwrittenBytes == 0 {
            connection.waiting = 0
            didRespond(connection)
        }
        return sent
    }
}
