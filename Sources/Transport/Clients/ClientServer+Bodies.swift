/// The handler's decision about a request whose body has not arrived yet (`ClientHandler.admit`).
package enum BodyPlan: Sendable {
    /// Buffer the body, within `ClientSettings.request`, and then call `ClientHandler.request`.
    case collect
    /// Call `ClientHandler.request` at once, with an empty body. The handler reads the body through `ClientServer.lend`,
    /// and limits its size. A response before the end of the body closes the connection.
    case stream
    /// Send this JSON response without reading the body, and close the connection.
    case refuse(status: UInt16, headers: HTTPHeaderLines, body: [UInt8])
}

/// A request body that the server leaves to its handler (`BodyPlan.stream`).
package struct UnreadBody {
    enum Framing {
        /// This many bytes are left.
        case length(Int)
        case chunks(ChunkReader)
    }

    var framing: Framing
    let awaitsContinue: Bool
    let keepsAlive: Bool

    /// The `Content-Length`, clamped to 32 bits; nil for a chunked body.
    package var length: Int? { if case .length(let count) = framing { count } else { nil } }
}

/// The state of `ClientServer.lend` for one connection.
enum Loan {
    /// The connection's earlier output is still being sent.
    case requested((LentSocket) -> Void)
    case active
}

/// Admits request bodies, and streams bodies in both directions. A streamed body takes no more memory than one read,
/// whatever its size.
extension ClientServer {
    /// A body of up to this size is buffered without `ClientHandler.admit`. Many clients send even a small body in a
    /// packet of its own, and checking those requests twice would save no memory.
    private static var smallBodyBytes: Int { 4 << 10 }

    // MARK: Request bodies

    /// Whether the handler must decide about the incomplete request. A request that is pipelined after an unanswered
    /// one is decided once that has its response.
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
        case .stream?:
            leaveBodyUnread(connection, head)
            handler.request(connection.id, head, bytes, body: RawSpan())
            return Int(head.end)
        }
        return 0
    }

    private func leaveBodyUnread(_ connection: ClientConnection, _ head: HTTPRequestHead) {
        connection.unreadBody = UnreadBody(
            framing: connection.parser.isChunked ? .chunks(ChunkReader()) : .length(Int(head.contentLength)),
            awaitsContinue: connection.parser.awaitsContinue, keepsAlive: head.keepsAlive)
        connection.parser.reset()
        (connection.requestStart, connection.isHeld) = (0, true)
        begin(connection, head)
        // After a response that comes before the end of the body, the start of the next request is unknown.
        connection.closesAfterResponse = true
    }

    /// The body of the pending request, if the handler has to read it.
    package func unreadBody(of id: ConnectionID) -> UnreadBody? { connection(id)?.unreadBody }

    func sendContinue(_ connection: ClientConnection) {
        connection.parser.sentContinue()
        connection.output.append("HTTP/1.1 100 Continue\r\n\r\n")
        markDirty(connection)
    }

    // MARK: Other threads

    /// Lets another thread read the `unreadBody`, or send the body after `beginResponse`.
    ///
    /// `borrow` is called at the end of a loop iteration, once the earlier output has been sent. The server then leaves
    /// the socket alone until `takeBack`. If the connection ends before that, the handler gets `abandoned`.
    package func lend(_ id: ConnectionID, to borrow: @escaping (LentSocket) -> Void) {
        guard let connection = connection(id) else { return }
        if connection.unreadBody?.awaitsContinue == true { sendContinue(connection) }
        (connection.loan, connection.isHeld, connection.wantsNotice) = (.requested(borrow), true, true)
        markDirty(connection)
    }

    func beginLoan(_ id: ConnectionID) {
        guard let connection = connection(id), !connection.isDead, case .requested(let borrow)? = connection.loan
        else { return }
        connection.loan = .active
        let socket = LentSocket(connection, settings)
        chargeInput(connection)
        borrow(socket)
    }

    /// Ends a loan, after the other thread has stopped using the socket. If a response is incomplete, this closes the
    /// connection.
    package func takeBack(_ socket: LentSocket) {
        count {
            $0.bytesIn += socket.receivedBytes
            $0.bytesOut += socket.sentBytes
            if socket.hasTimedOut { $0.timeouts += 1 }
        }
        let connection = socket.connection
        guard !connection.isDead else { return }
        // The loan stays active then, so the socket is shut down even if the borrower still holds its descriptor.
        guard socket.hasUnreadBody || socket.sentBytes == connection.unwrittenBytes else { return abort(connection.id) }
        (connection.loan, connection.lastActivity) = (nil, seconds)
        guard !socket.hasUnreadBody else { return }
        connection.input.append(UnsafeRawBufferPointer(socket.input.readable))
        release(connection.id)
        if let body = connection.unreadBody.take() {
            connection.closesAfterResponse = !body.keepsAlive || isDraining || connection.isSpare
        } else {
            (connection.waiting, connection.unwrittenBytes) = (0, 0)
            didRespond(connection)
        }
    }

    // MARK: Response bodies

    /// Sends the head of a response whose body of `length` bytes follows through `write` or `lend`. Returns false if
    /// no body is to be written: it is empty, the method is `HEAD`, or the client is gone.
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

    /// Writes the next bytes of a body from memory directly to the socket, and returns how many it has accepted. If those are not
    /// all, `ClientHandler.writable` is called when it accepts more.
    package func write(_ id: ConnectionID, _ bytes: RawSpan) -> Int {
        guard let connection = connection(id), !connection.isDead, !connection.isFull, !bytes.isEmpty else { return 0 }
        precondition(bytes.byteCount <= connection.unwrittenBytes, "a body is longer than its Content-Length")
        guard let sent = bytes.withUnsafeBytes({ connection.socket.send($0) }) else {
            sendFailed(connection)
            return 0
        }
        count { $0.bytesOut += sent }
        connection.unwrittenBytes -= sent
        connection.lastActivity = seconds
        if sent < bytes.byteCount || connection.socket.hasUnsent { becomeFull(connection) }
        if connection.unwrittenBytes == 0 {
            connection.waiting = 0
            didRespond(connection)
        }
        return sent
    }
}
