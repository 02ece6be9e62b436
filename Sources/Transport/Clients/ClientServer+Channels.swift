/// Sends messages to WebSockets, event streams and line-protocol connections, individually or through broadcast
/// channels.
extension ClientServer {
    // MARK: One connection

    /// Sends one message to a WebSocket or an event stream. An event stream ignores `kind` and empty messages. Does
    /// nothing if the connection is closing or closed, or was cut off for reading too slowly.
    package func send(_ id: ConnectionID, _ kind: WebSocketMessage = .text, _ bytes: RawSpan) {
        limitOutput()
        guard let connection = connection(id), connection.isOpen, !connection.hasOverrun, !connection.isCutOff else {
            return
        }
        let limit = connection.isRelayed ? settings.relayedBytes : settings.subscriberBytes
        if connection.output.count > limit, !connection.isPaced {
            connection.hasOverrun = true
            overrun(connection)
        } else if connection.phase == .webSocket {
            appendFrame(connection, kind == .text ? .text : .binary, bytes)
        } else {
            appendPiece(connection, bytes)
        }
    }

    /// Requests one call of `ClientHandler.emptied` when everything sent or broadcast to this connection so far has
    /// been written to its socket. Repeated requests are coalesced, and a closing connection gets no call.
    package func notify(_ id: ConnectionID) {
        guard let connection = connection(id), connection.isOpen else { return }
        connection.wantsNotice = true
        // `flush` queues the notification.
        markDirty(connection)
    }

    /// Closes a WebSocket, event stream or line-protocol connection after its pending messages.
    ///
    /// - Parameters:
    ///   - code: The WebSocket close code, which is also passed to `ClientHandler.closed`.
    ///   - reason: For a WebSocket, the close reason, truncated to 123 bytes. For a line protocol, the last line
    ///     including its CR LF.
    ///   - abruptly: Omits the close frame or the last chunk, so that the client sees a lost connection.
    package func close(_ id: ConnectionID, code: UInt16, reason: String, abruptly: Bool = false) {
        guard let connection = connection(id), connection.isOpen else { return }
        setChannel(id, nil)
        guard connection.isOpen else { return }
        if connection.phase == .webSocket, !abruptly { return sendClose(connection, code, reason) }
        if connection.framing == .chunks, !abruptly { connection.output.append("0\r\n\r\n") }
        if connection.isLineProtocol { connection.output.append(Array(reason.utf8).span.bytes) }
        connection.closeCode = code
        // The handler may still be reading the input.
        if !connection.isProcessing { connection.input.clear() }
        finish(connection)
    }

    private func sendClose(_ connection: ClientConnection, _ code: UInt16, _ reason: String) {
        WebSocketFrame.closePayload(code, reason).withUnsafeBytes { appendFrame(connection, .close, $0.bytes) }
        connection.closeCode = code
        connection.phase = .closing
        connection.deadline = seconds + settings.closeSeconds
    }

    /// Lets the handler send to a slow subscriber again, after `ClientHandler.overran` has reported that the subscriber
    /// lost messages. Until this call, all messages to it are dropped.
    package func resumeSending(_ id: ConnectionID) { connection(id)?.isCutOff = false }

    /// Handles a slow subscriber: drops its unsent broadcasts and queues a call of `ClientHandler.overran`.
    private func overrun(_ connection: ClientConnection) {
        count { $0.slowSubscribers += 1 }
        // Each subscriber would get its own copy of a partly sent frame.
        guard !hasTooMuchOutput else { return evict(connection) }
        let mark = connection.fanout?.mark(connection.member, behind: connection.joinedAt)
        leaveChannel(connection)
        chargeOutput(connection)
        connection.isCutOff = true
        notices.append(.overran(connection.id, mark: mark))
    }

    /// Queues a WebSocket frame for this connection only.
    func appendFrame(_ connection: ClientConnection, _ opcode: WebSocketFrame.Opcode, _ payload: RawSpan) {
        holdMember(connection)
        connection.output.append(FrameHeader(opcode.rawValue, payload.byteCount), payload)
        markDirty(connection)
    }

    /// Treats the messages of a WebSocket as requests: as with HTTP, the server stops reading them while too much output is
    /// unsent, instead of cutting the client off. `heldBytes` is the size of the responses that the handler will send later.
    package func pace(_ id: ConnectionID, heldBytes: Int) {
        guard let connection = connection(id) else { return }
        (connection.isPaced, connection.pipeline.heldBytes) = (true, heldBytes)
    }

    /// Stops reading a streamed body, a WebSocket or a line-protocol connection, as backpressure, until `release`.
    package func hold(_ id: ConnectionID) { connection(id)?.isHeld = true }

    /// Resumes reading from a connection after `hold`.
    package func release(_ id: ConnectionID) {
        guard let connection = connection(id), connection.isHeld else { return }
        connection.isHeld = false
        resume(connection)
    }

    /// Sends the concatenation of three pieces to a line-protocol connection.
    package func send(_ id: ConnectionID, _ first: RawSpan, _ second: RawSpan, _ third: RawSpan) {
        guard let connection = lineConnection(id) else { return }
        connection.output.append(first)
        connection.output.append(second)
        connection.output.append(third)
        markDirty(connection)
    }

    /// Sends `first`, `number` in decimal, and `third` to a line-protocol connection.
    package func send(_ id: ConnectionID, _ first: RawSpan, _ number: Int, _ third: RawSpan) {
        guard let connection = lineConnection(id) else { return }
        connection.output.append(first)
        connection.output.append(decimal: number)
        connection.output.append(third)
        markDirty(connection)
    }

    /// Returns a line-protocol connection if it can take more output. If it has too much pending, reports it as a slow
    /// subscriber and returns nil.
    private func lineConnection(_ id: ConnectionID) -> ClientConnection? {
        limitOutput()
        guard let connection = connection(id), connection.phase == .lines, !connection.hasOverrun else { return nil }
        guard connection.output.count > settings.subscriberBytes else { return connection }
        connection.hasOverrun = true
        overrun(connection)
        return nil
    }

    func appendPing(_ connection: ClientConnection) {
        connection.output.append("PING\r\n")
        markDirty(connection)
    }

    /// Queues event-stream data for this connection only.
    func appendPiece(_ connection: ClientConnection, _ bytes: RawSpan) {
        holdMember(connection)
        if connection.framing == .chunks {
            connection.output.append(chunk: bytes)
        } else {
            connection.output.append(bytes)
        }
        markDirty(connection)
    }

    /// Pauses broadcasts to a connection until its direct output has been sent. The rest of a partly sent broadcast
    /// frame is moved to the output buffer first, so that the direct output does not land inside that frame.
    private func holdMember(_ connection: ClientConnection) {
        guard let channel = connection.fanout else { return }
        channel.takeFrameRest(connection.member, into: &connection.output)
        channel.setHeld(connection.member, true)
    }

    // MARK: Channels

    /// Subscribes a WebSocket or an event stream to `channel` instead of its current one, or to none if `channel` is
    /// nil. Pending messages of the old channel are delivered first. A channel must not mix WebSockets and event
    /// streams.
    package func setChannel(_ id: ConnectionID, _ channel: BroadcastChannel?) {
        limitOutput()
        guard let connection = connection(id), connection.isOpen, !connection.isCutOff, let framing = connection.framing
        else { return }
        let wanted = channel.map { Int32($0.rawValue) } ?? -1
        if connection.channel == wanted { return }
        if let old = connection.fanout, old.pendingBytes(connection.member) > 0 {
            old.takeRest(connection.member, into: &connection.output)
            markDirty(connection)
        }
        leaveChannel(connection)
        guard wanted >= 0 else { return }
        let fanout = fanout(BroadcastChannel(UInt32(wanted)), framing)
        connection.channel = wanted
        connection.fanout = fanout
        connection.joinedAt = fanout.ring.head
        connection.member = fanout.add(
            connection.socket, slot: Int32(connection.id.slot),
            isHeld: connection.isFull || !connection.output.isEmpty)
    }

    /// Returns the broadcast buffer (`Fanout`) of a channel for connections that use this framing, creating it if
    /// necessary.
    private func fanout(_ index: BroadcastChannel, _ framing: Framing) -> Fanout {
        let base: Framing = framing.isStream ? .chunks : .frames
        let found: Fanout
        if let fanout = channels[index], fanout.ring.framing == base || fanout.totalCount > 0 {
            precondition(fanout.ring.framing == base, "channel \(index.rawValue) mixes WebSockets and event streams")
            found = fanout
        } else {
            found = Fanout(base, budget: settings.subscriberBytes)
            channels[index] = found
        }
        if framing == base { return found }
        let bare = found.bare ?? Fanout(framing, budget: settings.subscriberBytes)
        found.bare = bare
        return bare
    }

    /// Removes a connection from its channel. The rest of a partly sent frame moves to its output buffer.
    func leaveChannel(_ connection: ClientConnection) {
        guard let channel = connection.fanout else { return }
        if !connection.isDead { channel.takeFrameRest(connection.member, into: &connection.output) }
        if let moved = channel.remove(connection.member) { connections[Int(moved)]?.member = connection.member }
        connection.fanout = nil
        connection.channel = -1
        connection.member = -1
        if channel.count == 0 { shrink(channel) }
    }

    /// Sends one message to every member of a channel. It is written at the end of the loop iteration, or earlier if
    /// the channel's ring fills up.
    ///
    /// - Parameter mark: An opaque tag for the message, such as its log position. If a member is dropped for being
    ///   slow, `ClientHandler.overran` reports the mark of the last message that it receives.
    package func broadcast(_ channel: BroadcastChannel, _ bytes: RawSpan, mark: UInt64 = 0) {
        limitOutput()
        guard let fanout = channels[channel] else { return }
        broadcast(fanout, bytes, mark)
        if let bare = fanout.bare { broadcast(bare, bytes, mark) }
    }

    private func broadcast(_ fanout: Fanout, _ bytes: RawSpan, _ mark: UInt64) {
        guard fanout.count > 0, bytes.byteCount > 0 || !fanout.ring.framing.isStream else { return }
        let isFull = !fanout.hasCapacity(forMessage: bytes.byteCount)
        if isFull, fanout.ring.held + bytes.byteCount > Fanout.batchBytes || fanout.ring.capacity >= Fanout.batchBytes {
            // The channel's ring buffer is full, so try to free space by writing to the sockets. Flush all output and
            // not only the broadcasts: a subscriber is sent no broadcasts while other output is queued for it.
            flushAll()
            if !fanout.hasCapacity(forMessage: bytes.byteCount) {
                fanout.findSlow(beforeMessage: bytes.byteCount, into: &report)
                handleFlushReport()
                fanout.release()
            }
            guard fanout.count > 0 else { return }
        }
        fanout.append(bytes, mark: mark)
        if isFull { chargeOutput(fanout) }
        if !fanout.isDirty {
            fanout.isDirty = true
            dirtyChannels.append(fanout)
        }
    }

    /// Removes all members from a channel, after which its number can be reused. They still receive their pending
    /// messages.
    package func closeChannel(_ channel: BroadcastChannel) {
        guard let fanout = channels.removeValue(forKey: channel) else { return }
        empty(fanout)
        if let bare = fanout.bare { empty(bare) }
    }

    private func empty(_ fanout: Fanout) {
        while fanout.count > 0 {
            guard let connection = connections[Int(fanout.slot(fanout.count - 1))] else {
                preconditionFailure("a member of a channel has no connection")
            }
            setChannel(connection.id, nil)
            // `setChannel` ignores a connection that is closing or cut off, so remove it directly.
            if connection.fanout != nil { leaveChannel(connection) }
        }
    }

    /// Updates the counters after broadcasts were written, and handles the subscribers whose sockets were full or
    /// failed, or that have fallen too far behind.
    func handleFlushReport() {
        guard !report.isEmpty || report.sends > 0 else { return }
        let found = report
        report = Fanout.FlushReport()
        count {
            $0.bytesOut += found.bytes
            $0.deliveries += found.sends
        }
        for slot in found.full {
            guard let connection = connections[Int(slot)] else { continue }
            becomeFull(connection)
        }
        for slot in found.failed {
            guard let connection = connections[Int(slot)] else { continue }
            count { $0.sendErrors += 1 }
            markDead(connection)
        }
        for slot in found.slow {
            if let connection = connections[Int(slot)], connection.isOpen { overrun(connection) }
        }
    }
}
