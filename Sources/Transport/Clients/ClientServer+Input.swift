import Glibc

/// Reads from client sockets and parses the input into requests and messages.
extension ClientServer {
    /// Reading pauses when this many bytes are buffered after a request that awaits its response.
    static let waitingBytes = 64 << 10

    func read(_ connection: ClientConnection) {
        let isLimited = !connection.isVerified && connection.phase != .lingering
        let size = isLimited ? Self.unverifiedBytes + connection.socket.readAhead : readBuffer.count
        switch connection.socket.receive(into: .init(start: readBuffer.baseAddress, count: size)) {
        case .nothing: break
        case .failed: markDead(connection)
        case .end:
            connection.hasEnded = true
            ended(connection)
        case .bytes(let count):
            self.count { $0.bytesIn += count }
            connection.lastActivity = seconds
            connection.wasPinged = false
            switch connection.phase {
            case .finishing, .lingering, .eventStream: return
            case .http, .webSocket, .lines, .closing: break
            }
            let fresh = UnsafeMutableRawBufferPointer(rebasing: readBuffer[..<count])
            if connection.input.isEmpty {
                let (used, drop) = process(connection, fresh)
                if connection.isDead { return }
                connection.input.append(UnsafeRawBufferPointer(rebasing: fresh[used..<drop.lowerBound]))
                reserveBody(connection)
                connection.input.append(UnsafeRawBufferPointer(rebasing: fresh[drop.upperBound...]))
            } else {
                connection.input.append(UnsafeRawBufferPointer(fresh))
                processInput(connection)
            }
        }
        settle(connection)
    }

    /// Reserves memory for the whole body at once, so that the buffer does not grow with each read.
    private func reserveBody(_ connection: ClientConnection) {
        guard connection.parser.isAdmitted, connection.phase == .http, let expected = connection.parser.expectedBytes
        else { return }
        connection.input.reserve(exactly: expected - connection.input.count)
    }

    private func processInput(_ connection: ClientConnection) {
        let (used, drop) = process(connection, connection.input.readable)
        if connection.input.isEmpty { return }
        connection.input.remove(drop)
        connection.input.consume(used)
        reserveBody(connection)
    }

    /// Processes buffered input that was waiting for a response, for the socket to drain, or for a later loop
    /// iteration.
    func processWaiting(_ connection: ClientConnection) {
        guard !connection.isDead else { return }
        if !connection.input.isEmpty { processInput(connection) }
        handler.passedWaitingRequests()
        if connection.hasEnded { ended(connection) }
        settle(connection)
    }

    /// Returns whether the connection must defer its next request or message to a later loop iteration.
    ///
    /// A single client can pipeline thousands of expensive requests. Once an iteration has used up its time
    /// (`EventLoop.isOverdue`), connections therefore join a queue that later iterations serve in order, so that timers
    /// and peers get to run in between.
    private func mustYield(_ connection: ClientConnection) -> Bool {
        let isContinuing = continuing?.id == connection.id
        if isContinuing, continuing?.isFirst == true {
            continuing?.isFirst = false
            return false
        }
        guard !isContinuing && !yielding.isEmpty || loop.isOverdue else { return false }
        if !connection.isYielding { yielding.append((connection.id, loop.now)) }
        connection.isYielding = true
        return true
    }

    /// Serves the queue of deferred connections until this iteration has used up its time.
    func continueYielding() {
        var isFirst = yielding[0].turn != loop.now
        defer { continuing = nil }
        while !yielding.isEmpty, isFirst || !loop.isOverdue {
            guard let connection = connection(yielding.removeFirst().id) else { continue }
            (connection.isYielding, continuing, isFirst) = (false, (connection.id, isFirst), false)
            processWaiting(connection)
        }
    }

    /// Discards input that will never be processed, charges the rest, and updates the socket's epoll interest.
    private func settle(_ connection: ClientConnection) {
        guard !connection.isDead else { return }
        switch connection.phase {
        case .finishing, .lingering, .eventStream: connection.discardInput()
        case .http, .webSocket, .lines, .closing: break
        }
        chargeInput(connection)
        updateInterest(connection)
    }

    /// Handles the end of the client's input. Requests that it has already sent still get their responses.
    private func ended(_ connection: ClientConnection) {
        guard !connection.isYielding else { return }
        switch connection.phase {
        case .http:
            if connection.isWaiting, !connection.isResuming { handler.closing(connection.id) }
            if connection.isWaiting || connection.isResuming { return }
            if !connection.input.isEmpty, connection.output.count > connection.unsentLimit { return }
            if connection.output.isEmpty, !connection.isFull { markDead(connection) } else { finish(connection) }
        case .finishing: markDirty(connection)
        case .webSocket, .lines, .eventStream, .closing, .lingering: markDead(connection)
        }
    }

    /// Closes the connection once its pending output has been sent.
    func finish(_ connection: ClientConnection) {
        // The last response of a connection may be long, and its reader gets as much time as that of any other.
        let isResponse = connection.phase == .http && !connection.isSpare && !isDraining
        connection.patienceSeconds = isResponse ? settings.idleSeconds : settings.closeSeconds
        connection.phase = .finishing
        // Discard the rest of the body, because many clients read the response only after they have sent it all.
        if connection.unreadBody.take() != nil { connection.isHeld = false }
        connection.deadline = seconds + connection.patienceSeconds
        markDirty(connection)
    }

    /// Processes input. Returns the number of bytes consumed at the start of `bytes`, and a further range that the
    /// caller can discard because it holds HTTP chunks that the parser has already copied.
    private func process(
        _ connection: ClientConnection, _ bytes: UnsafeMutableRawBufferPointer
    ) -> (used: Int, drop: Range<Int>) {
        connection.isProcessing = true
        defer { connection.isProcessing = false }
        var used = 0
        if connection.phase == .http {
            let drop = processRequests(connection, bytes, &used)
            if connection.phase == .http { return (used, drop) }
        }
        switch connection.phase {
        case .webSocket, .closing: processFrames(connection, bytes, &used)
        case .lines:
            guard !connection.isHeld, !mustYield(connection) else { break }
            used = handler.received(connection.id, UnsafeRawBufferPointer(bytes).bytes)
            // The handler leaves input unconsumed if this loop iteration has run too long. In that case, queue the
            // connection so that a later iteration processes the rest.
            if used > 0, used < bytes.count { _ = mustYield(connection) }
        case .http, .eventStream, .finishing, .lingering: used = bytes.count
        }
        return (used, used..<used)
    }

    private func processRequests(
        _ connection: ClientConnection, _ bytes: UnsafeMutableRawBufferPointer, _ used: inout Int
    ) -> Range<Int> {
        let handler = handler
        reading: while connection.phase == .http, used < bytes.count {
            if connection.output.count > connection.unsentLimit || connection.isHeld { break }
            if connection.isWaiting && !mayPipeline(connection) || mustYield(connection) { break }
            let rest = UnsafeRawBufferPointer(rebasing: bytes[used...]).bytes
            let step = connection.parser.read(rest, limits: settings.request)
            if connection.isWaiting, !fitsPipeline(step, connection) {
                waitForResponses(connection)
                break
            }
            switch step {
            case .needMore where connection.requestStart == 0 && !connection.isWaiting && Links.isFrame(rest),
                .refused where connection.requestStart == 0 && Links.isFrame(rest):
                // The input is a frame of the peer protocol, so another node has dialled the HTTP port by mistake.
                // Reject it now, because that node waits for a reply and will never complete an HTTP request.
                if let remote = SocketAddress.remote(of: connection.descriptor) { handler.receivedPeerFrame(remote) }
                refuse(connection, .badMethod)
                used = bytes.count
            case .needMore where needsPlan(connection), .refused(.bodyTooLong) where needsPlan(connection):
                used += planBody(connection, rest)
            case .needMore(let drop):
                if connection.requestStart == 0 {
                    connection.requestStart = max(1, seconds)
                    connection.creditedBytes = 0
                }
                if connection.parser.awaitsContinue { sendContinue(connection) }
                return drop.isEmpty ? used..<used : used + drop.lowerBound..<used + drop.upperBound
            case .request(let size):
                guard deliver(connection, rest, to: handler) else {
                    waitForResponses(connection)
                    break reading
                }
                connection.parser.reset()
                // More requests follow. Reserve space for their responses at once, so that the buffer is not copied.
                if used == 0, size < bytes.count, !connection.output.isEmpty {
                    connection.output.reserve(min(2 * (bytes.count - size), 256 << 10))
                }
                used += size
            case .refused(let failure):
                refuse(connection, failure)
                used = bytes.count
            }
        }
        return used..<used
    }

    /// Whether another request may be parsed while earlier ones await their responses.
    private func mayPipeline(_ connection: ClientConnection) -> Bool {
        connection.pipeline.isOpen && !connection.closesAfterResponse && connection.waiting < Pipeline.maximumRequests
            && connection.output.count + connection.pipeline.heldBytes <= connection.unsentLimit
    }

    /// False for a malformed request too, because its error must follow the earlier responses.
    private func fitsPipeline(_ step: HTTPParser.Step, _ connection: ClientConnection) -> Bool {
        if case .refused = step { return false }
        return !connection.parser.hasHead || connection.parser.head.mayPipeline
    }

    /// Leaves the current request to be parsed again once the earlier ones have their responses.
    private func waitForResponses(_ connection: ClientConnection) {
        (connection.pipeline.isOpen, connection.requestStart) = (false, 0)
        connection.parser.reset()
    }

    /// Passes the parsed request to the handler. Returns false if it has to wait for the earlier responses.
    @inline(__always) private func deliver(
        _ connection: ClientConnection, _ bytes: RawSpan, to handler: any ClientHandler
    ) -> Bool {
        if connection.isVerified, let name = settings.changingHeader {
            connection.parser.keepHead(bytes, changing: name)
        }
        let (head, isPipelined) = (connection.parser.head, connection.isWaiting)
        connection.requestStart = 0
        if isPipelined { connection.pipeline.append((connection.route, connection.requestedAt)) }
        begin(connection, head)
        if connection.parser.isChunked {
            let body = connection.parser.decoded
            body.withUnsafeBytes { handler.request(connection.id, head, bytes, body: $0.bytes) }
        } else if !isPipelined {
            handler.request(connection.id, head, bytes, body: bytes.extracting(connection.parser.bodyRange))
        } else if !handler.pipelined(connection.id, head, bytes, body: bytes.extracting(connection.parser.bodyRange)) {
            count { $0.requests -= 1 }
            connection.waiting -= 1
            (connection.route, connection.requestedAt) = connection.pipeline.removeLast()
            connection.closesAfterResponse = isDraining
            return false
        }
        return true
    }

    /// Records that the handler owes a response to this request.
    @inline(__always) func begin(_ connection: ClientConnection, _ head: HTTPRequestHead) {
        count { $0.requests += 1 }
        connection.waiting += 1
        connection.route = 0
        connection.pipeline.isOpen = false
        connection.requestedAt = loop.now
        connection.isHead = head.method == .head
        connection.closesAfterResponse = !head.keepsAlive || isDraining || connection.isSpare
        connection.isHTTP10 = head.flags.contains(.http10)
    }

    private func processFrames(
        _ connection: ClientConnection, _ bytes: UnsafeMutableRawBufferPointer, _ used: inout Int
    ) {
        // Move the receiver out of the connection, so that appending a fragment does not copy the message on write.
        guard var receiver = connection.receiver.take() else { return }
        defer { connection.receiver = receiver }
        var span = bytes.mutableBytes
        reading: while !connection.isDead {
            if used < bytes.count, connection.isHeld || connection.isCongested || mustYield(connection) { break }
            let step = receiver.read(&span, at: &used)
            switch step {
            case .needMore: break reading
            case .message(let kind, let range):
                guard connection.phase == .webSocket else { continue }
                count { $0.messages += 1 }
                handler.message(connection.id, kind, UnsafeRawBufferPointer(rebasing: bytes[range]).bytes)
            case .assembled(let kind):
                guard connection.phase == .webSocket else { continue }
                count { $0.messages += 1 }
                receiver.assembly.withUnsafeBytes { handler.message(connection.id, kind, $0.bytes) }
            case .ping(let range):
                guard connection.phase == .webSocket else { continue }
                // Skip the pong if the client is not reading, so that a flood of pings cannot exhaust memory.
                if connection.output.count > connection.unsentLimit { continue }
                appendFrame(connection, .pong, UnsafeRawBufferPointer(rebasing: bytes[range]).bytes)
            case .pong: continue
            case .close(let code, _):
                used = bytes.count
                peerClosed(connection, code)
                break reading
            case .failed(let code, let reason):
                used = bytes.count
                count { $0.badFrames += 1 }
                if connection.phase == .webSocket {
                    close(connection.id, code: code, reason: reason)
                    connection.closeCode = code
                }
                finish(connection)
                break reading
            }
        }
    }

    /// Handles the client's close frame, and echoes its code unless the server has already sent its own.
    private func peerClosed(_ connection: ClientConnection, _ code: UInt16?) {
        if connection.phase == .webSocket {
            leaveChannel(connection)
            var payload: [UInt8] = []
            if let code { payload = WebSocketFrame.closePayload(code, "") }
            payload.withUnsafeBytes { appendFrame(connection, .close, $0.bytes) }
            connection.closeCode = code ?? 1005
        }
        connection.hasEnded = true
        finish(connection)
    }
}
