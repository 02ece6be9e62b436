/// Sends messages to WebSockets and event streams: to one, or to all of a channel.
extension ClientServer {
    // MARK: One connection

    /// Sends one message to a WebSocket or an event stream, for which the kind makes no difference and an empty message
    /// is nothing. Ignored if the connection is closing, has overrun, or is gone.
    public func send(_ id: ConnectionID, _ kind: WebSocketMessage = .text, _ bytes: RawSpan) {
        guard let connection = connection(id), connection.isOpen, !connection.hasOverrun, !connection.isCutOff else {
            return
        }
        if connection.output.count > settings.subscriberBytes {
            connection.hasOverrun = true
            overrun(connection)
        } else if connection.phase == .webSocket {
            appendFrame(connection, kind == .text ? .text : .binary, bytes)
        } else {
            appendPiece(connection, bytes)
        }
    }

    /// Asks for one call of `emptied`, once the socket has taken everything that was sent and broadcast to this
    /// connection so far. Several calls before that have the effect of one. No call comes for a connection that is
    /// closing.
    public func notify(_ id: ConnectionID) {
        guard let connection = connection(id), connection.isOpen else { return }
        connection.wantsNotice = true
        // The answer comes from `flush`.
        markDirty(connection)
    }

    /// Closes a WebSocket or an event stream, after everything that was sent and broadcast to it before.
    ///
    /// - Parameters:
    ///   - code: what `closed` will say, too.
    ///   - reason: for WebSockets, cut to 123 bytes; where lines are spoken, the last of them, with CR LF.
    ///   - abruptly: without the close frame or the last chunk, so that the client takes it for a lost connection.
    public func close(_ id: ConnectionID, code: UInt16, reason: String, abruptly: Bool = false) {
        guard let connection = connection(id), connection.isOpen else { return }
        setChannel(id, nil)
        if connection.phase == .webSocket, !abruptly { return sendClose(connection, code, reason) }
        if connection.framing == .chunks, !abruptly { connection.output.append("0\r\n\r\n") }
        if connection.isLineProtocol { connection.output.append(Array(reason.utf8).span.bytes) }
        connection.closeCode = code
        connection.input.clear()
        finish(connection)
    }

    private func sendClose(_ connection: ClientConnection, _ code: UInt16, _ reason: String) {
        WebSocketFrame.closePayload(code, reason).withUnsafeBytes { appendFrame(connection, .close, $0.bytes) }
        connection.closeCode = code
        connection.phase = .closing
        connection.deadline = seconds + settings.closeSeconds
    }

    /// The handler has heard that a connection overran (`ClientHandler.overran`): what it sends from now on follows that
    /// gap. Everything until then was dropped.
    public func resumeSending(_ id: ConnectionID) { connection(id)?.isCutOff = false }

    /// A subscriber reads too slowly. Its unsent frames of the channel are dropped, and the handler is told.
    private func overrun(_ connection: ClientConnection) {
        count { $0.slowSubscribers += 1 }
        let mark = connection.fanout?.mark(connection.member, behind: connection.joinedAt)
        leaveChannel(connection)
        connection.isCutOff = true
        notices.append(.overran(connection.id, mark: mark))
    }

    /// Appends a frame for this connection alone.
    func appendFrame(_ connection: ClientConnection, _ opcode: WebSocketFrame.Opcode, _ payload: RawSpan) {
        holdMember(connection)
        FrameHeader(opcode.rawValue, payload.byteCount).withBytes { connection.output.append($0) }
        connection.output.append(payload)
        markDirty(connection)
    }

    /// Reads nothing more from a connection of lines until it is released, which has to be soon.
    public func hold(_ id: ConnectionID) { connection(id)?.isHeld = true }

    /// Reads on from a connection that was held.
    public func release(_ id: ConnectionID) {
        guard let connection = connection(id), connection.isHeld else { return }
        connection.isHeld = false
        resume(connection)
    }

    /// Sends three pieces that belong together to a connection of lines.
    public func send(_ id: ConnectionID, _ first: RawSpan, _ second: RawSpan, _ third: RawSpan) {
        guard let connection = lineConnection(id) else { return }
        connection.output.append(first)
        connection.output.append(second)
        connection.output.append(third)
        markDirty(connection)
    }

    /// The same with a number in the middle, in decimal digits.
    public func send(_ id: ConnectionID, _ first: RawSpan, _ number: Int, _ third: RawSpan) {
        guard let connection = lineConnection(id) else { return }
        connection.output.append(first)
        connection.output.append(decimal: number)
        connection.output.append(third)
        markDirty(connection)
    }

    /// A connection of lines, unless it reads too slowly.
    private func lineConnection(_ id: ConnectionID) -> ClientConnection? {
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

    /// Appends a piece of an event stream for this connection alone.
    func appendPiece(_ connection: ClientConnection, _ bytes: RawSpan) {
        holdMember(connection)
        if connection.framing == .chunks {
            connection.output.append(chunk: bytes)
        } else {
            connection.output.append(bytes)
        }
        markDirty(connection)
    }

    /// A connection's own bytes go before those of the channel, but never into the middle of a frame.
    private func holdMember(_ connection: ClientConnection) {
        guard let channel = connection.fanout else { return }
        channel.takeFrameRest(connection.member, into: &connection.output)
        channel.setHeld(connection.member, true)
    }

    // MARK: Channels

    /// Moves a WebSocket or an event stream to `channel`: from now on it gets the messages of that channel and of no
    /// other. Nil for none. Unsent messages of its former channel still come, first. The members of a channel must all
    /// be WebSockets, or all event streams.
    public func setChannel(_ id: ConnectionID, _ channel: BroadcastChannel?) {
        guard let connection = connection(id), connection.isOpen, !connection.isCutOff, let framing = connection.framing
        else { return }
        let wanted = channel.map { Int32($0.rawValue) } ?? -1
        if connection.channel == wanted { return }
        if let old = connection.fanout, old.owes(connection.member) {
            old.takeRest(connection.member, into: &connection.output)
            markDirty(connection)
        }
        leaveChannel(connection)
        guard wanted >= 0 else { return }
        let fanout = fanout(UInt32(wanted), framing)
        connection.channel = wanted
        connection.fanout = fanout
        connection.joinedAt = fanout.ring.head
        connection.member = fanout.add(
            connection.descriptor, slot: Int32(connection.id.slot),
            isHeld: connection.isFull || !connection.output.isEmpty)
    }

    /// The members of a channel with this framing; made if there are none.
    private func fanout(_ index: UInt32, _ framing: Framing) -> Fanout {
        let base: Framing = framing.isStream ? .chunks : .frames
        let found: Fanout
        if let fanout = channels[index], fanout.ring.framing == base || fanout.totalCount > 0 {
            precondition(fanout.ring.framing == base, "channel \(index) has members of the other form")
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

    /// Removes a connection from its channel. The rest of a partly sent frame becomes its own bytes.
    func leaveChannel(_ connection: ClientConnection) {
        guard let channel = connection.fanout else { return }
        if !connection.isDead { channel.takeFrameRest(connection.member, into: &connection.output) }
        if let moved = channel.remove(connection.member) { connections[Int(moved)]?.member = connection.member }
        connection.fanout = nil
        connection.channel = -1
        connection.member = -1
    }

    /// Sends one message to every connection of a channel. It leaves at the end of the turn, or earlier if there are
    /// many.
    ///
    /// - Parameter mark: what `overran` says of the last one that a member got.
    public func broadcast(_ channel: BroadcastChannel, _ bytes: RawSpan, mark: UInt64 = 0) {
        guard let fanout = channels[channel.rawValue] else { return }
        broadcast(fanout, bytes, mark)
        if let bare = fanout.bare { broadcast(bare, bytes, mark) }
    }

    private func broadcast(_ fanout: Fanout, _ bytes: RawSpan, _ mark: UInt64) {
        guard fanout.count > 0, bytes.byteCount > 0 || !fanout.ring.framing.isStream else { return }
        if !fanout.hasCapacity(forMessage: bytes.byteCount) {
            // All connections, since members with bytes of their own would keep the ring full.
            flushAll()
            if !fanout.hasCapacity(forMessage: bytes.byteCount) {
                fanout.findSlow(beforeMessage: bytes.byteCount, into: &report)
                handleFlushReport()
                fanout.release()
            }
        }
        fanout.append(bytes, mark: mark)
        if !fanout.isDirty {
            fanout.isDirty = true
            dirtyChannels.append(fanout)
        }
    }

    /// Ends a channel. Members still get their unsent messages. The number may then be used again.
    public func closeChannel(_ channel: BroadcastChannel) {
        guard let fanout = channels.removeValue(forKey: channel.rawValue) else { return }
        empty(fanout)
        if let bare = fanout.bare { empty(bare) }
    }

    private func empty(_ fanout: Fanout) {
        while fanout.count > 0 {
            guard let connection = connections[Int(fanout.slot(fanout.count - 1))] else {
                preconditionFailure("a member of a channel has no connection")
            }
            setChannel(connection.id, nil)
            // A closing connection has left its channel already, and a doomed one gets nothing more.
            if connection.fanout != nil { leaveChannel(connection) }
        }
    }

    /// Handles the members that a flush could not serve.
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
            connection.isFull = true
            updateInterest(connection)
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
