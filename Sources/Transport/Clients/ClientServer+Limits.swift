/// Enforces the limits that all connections share: their number, their input and their output (see `ClientUsage`).
extension ClientServer {
    /// For a connection without an accepted credential: the size of a read, and the amount of pending output or of
    /// unfinished messages that it may have.
    static var unverifiedBytes: Int { 8 << 10 }

    // MARK: Accounts

    /// Charges a connection and its buffers to an account from now on. If it was accepted beyond the connection limit,
    /// it takes the place of a connection of a larger user, if there is one.
    package func assign(_ id: ConnectionID, to account: ClientAccount) {
        guard let connection = connection(id) else { return }
        usage.move(connection.holding, to: account)
        connection.isVerified = account.kind != .unverified
        connection.unsentLimit = connection.isVerified ? settings.unsentBytes : Self.unverifiedBytes
        if connection.isSpare, connection.isVerified, displaceConnection(for: account) { connection.isSpare = false }
    }

    package func account(of id: ConnectionID) -> ClientAccount { connection(id)?.holding.account ?? .unverified }

    /// Closes one connection of the largest user, preferably the one that has been idle for the longest time.
    private func displaceConnection(for newcomer: ClientAccount) -> Bool {
        let largest = usage.largestUser(of: .connections, limit: settings.connections, newcomer: newcomer)
        guard largest != newcomer else { return false }
        func rank(_ connection: ClientConnection) -> (Int, UInt32) {
            (connection.isWaiting || connection.isOpen ? 1 : 0, connection.lastActivity)
        }
        let candidates = connections.lazy.compactMap(\.self).filter {
            !$0.isSpare && !$0.isDead && $0.holding.account == largest
        }
        guard let victim = candidates.min(by: { rank($0) < rank($1) }) else { return false }
        evict(victim)
        return true
    }

    /// Closes a connection at once, without its pending output. The handler is notified as if the client had gone.
    package func abort(_ id: ConnectionID) {
        guard let connection = connection(id) else { return }
        markDead(connection)
        connection.phase = .lingering
        connection.output.clear()
        leaveChannel(connection)
        releaseCharges(of: connection)
    }

    func evict(_ connection: ClientConnection) {
        count { $0.evictions += 1 }
        abort(connection.id)
    }

    func releaseCharges(of connection: ClientConnection) {
        for resource in [ClientUsage.Resource.connections, .input, .output] {
            usage.set(resource, of: connection.holding, to: 0)
        }
    }

    // MARK: Input

    /// Counts input that the handler has copied and still holds against `ClientSettings.totalInputBytes`. A negative
    /// amount releases it, and so does the end of the connection.
    package func retainInput(_ bytes: Int, for id: ConnectionID) {
        guard let connection = connection(id), !connection.isDead else { return }
        connection.retainedBytes += bytes
        usage.set(.input, of: connection.holding, to: connection.inputBytes)
    }

    /// Charges the input that a connection still holds after processing, and enforces the limits.
    func chargeInput(_ connection: ClientConnection) {
        let bytes = connection.inputBytes
        guard bytes > 0 || connection.holding.amounts[.input] > 0 else { return }
        usage.set(.input, of: connection.holding, to: bytes)
        if !connection.isVerified, connection.phase != .http, !connection.isYielding,
            connection.input.count + (connection.receiver?.assembly.count ?? 0)
                > Self.unverifiedBytes + connection.socket.readAhead
        {
            refuseInput(of: connection)
        }
        guard usage.total[.input] > settings.totalInputBytes else { return }
        // A request that the handler has not seen can be refused cleanly, and the newest has made the least progress.
        func rank(_ connection: ClientConnection) -> (Int, Int, ConnectionID) {
            (connection.retainedBytes == 0 ? 1 : 0, connection.holding.amounts[.input], connection.id)
        }
        let holders = connections.compactMap(\.self).filter { $0.holding.amounts[.input] > 0 }
        usage.shed(
            .input, limit: settings.totalInputBytes, among: holders.sorted { rank($0) > rank($1) },
            account: \.holding.account, evict: refuseInput)
    }

    private func refuseInput(of connection: ClientConnection) {
        guard !connection.isWaiting, connection.retainedBytes == 0 else { return evict(connection) }
        count { $0.evictions += 1 }
        let reason = "too many unfinished messages at this node; connect again, and send fewer at a time"
        switch connection.phase {
        case .http:
            beginRefusal(connection)
            refuse(
                connection, 503,
                "the limit for unfinished request bodies is reached, and this caller holds the most; finish or close its other uploads, then retry",
                "Retry-After: 1\r\n")
        case .webSocket: close(connection.id, code: 1_013, reason: reason)
        case .lines: close(connection.id, code: 1_013, reason: "-ERR '\(reason)'\r\n")
        case .eventStream, .closing, .finishing, .lingering: break
        }
        if connection.phase == .closing { finish(connection) }
        connection.discardInput()
        usage.set(.input, of: connection.holding, to: 0)
    }

    // MARK: Output

    /// Charges a connection's output buffer. The caller may be in the middle of a change, so the limit is enforced by
    /// the next `limitOutput`.
    func chargeOutput(_ connection: ClientConnection) {
        guard !connection.isDead else { return }
        connection.chargedOutput = connection.outputBytes
        usage.set(.output, of: connection.holding, to: connection.chargedOutput)
        if usage.total[.output] > settings.totalOutputBytes { hasTooMuchOutput = true }
    }

    /// Charges a channel's ring to its slowest subscriber, for which the ring is kept.
    func chargeOutput(_ fanout: Fanout) {
        usage.set(.output, of: fanout.holding, to: fanout.ring.growth)
        guard fanout.ring.growth > 0 else { return }
        if let slot = fanout.slowest, let connection = connections[Int(slot)] {
            usage.move(fanout.holding, to: connection.holding.account)
        }
        if usage.total[.output] > settings.totalOutputBytes { hasTooMuchOutput = true }
    }

    func shrinkChannels() {
        for channel in channels.values {
            shrink(channel)
            if let bare = channel.bare { shrink(bare) }
        }
    }

    func shrink(_ fanout: Fanout) {
        fanout.releaseUnused()
        chargeOutput(fanout)
    }

    /// Enforces `ClientSettings.totalOutputBytes`. Every method that queues output calls it first, so the limit is
    /// exceeded by at most one message.
    @inline(__always) func limitOutput() { if hasTooMuchOutput { shedOutput() } }

    @inline(never) private func shedOutput() {
        // Only output that the sockets do not accept counts against a client.
        flushAll()
        shrinkChannels()
        let holders = connections.compactMap { connection -> (connection: ClientConnection, bytes: Int)? in
            guard let connection else { return nil }
            let bytes = connection.outputBytes + (connection.fanout?.pendingBytes(connection.member) ?? 0)
            return bytes > 0 ? (connection, bytes) : nil
        }
        usage.shed(
            .output, limit: settings.totalOutputBytes, among: holders.sorted { $0.bytes > $1.bytes }.map(\.connection),
            account: \.holding.account
        ) { connection in
            let fanout = connection.fanout
            evict(connection)
            if let fanout { shrink(fanout) }
        }
        hasTooMuchOutput = false
    }
}
