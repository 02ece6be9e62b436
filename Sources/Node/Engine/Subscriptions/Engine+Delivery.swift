import CRDT
import JSON

/// The buffers and the timer that live delivery keeps between inputs.
struct DeliveryState: Sendable {
    /// The cursor of clients that are fully caught up, and the log digest that it was made for.
    var latestCursor: (digest: UInt64, text: [UInt8]) = (0, [])
    /// When idle clients are next sent their cursor as a heartbeat.
    var heartbeatDue: Instant?
    /// The channels that match the current event.
    var channelScratch: [ChannelID] = []
}
import Gossip

/// Limits the work of delivering events to subscribers.
///
/// Subscribers normally get an event in the input that applies it. That work grows with the product of events and
/// subscriptions, so it has a limit. At the limit, delivery stops for the rest of the input, and all subscribers
/// continue from that position as resuming clients: they take turns reading the log, and return to their channels when
/// they have caught up.
struct FanOut: Sendable {
    /// The budget for delivery in one input, in work units (`Meter` steps).
    static let stepsPerInput = Meter.stepsPerUnit / 2

    var steps = 0
    /// The position of the first event that was not delivered in this input.
    var stoppedAt: Int?
    /// The last event loop iteration in which resuming clients were served, and the budget that they have left in it.
    var resuming: (turn: Instant?, slice: Meter.Slice) = (nil, .empty)
    /// When to continue with clients that were not served for lack of steps.
    var wake: Instant?
}

/// Live delivery of events from the log to subscribers.
extension Engine {
    /// How often an idle client is sent its cursor. Otherwise a client whose filter rarely matches would fall behind
    /// retention, and proxies would close the silent connection.
    private static let heartbeatMs: UInt64 = 15_000

    /// Sends a newly applied event to the matching subscribers. Events of private kinds are delivered by services.
    mutating func deliver(_ event: AppliedEvent, _ reaction: inout Reaction) {
        guard fanOut.stoppedAt == nil, holds(event.position) else { return }
        var channels: [ChannelID] = []
        swap(&channels, &delivery.channelScratch)
        let steps = findChannels(for: event, into: &channels)
        if mayDeliver(event.position, to: channels.count, steps: steps), !channels.isEmpty {
            broadcast(event.position, on: channels, &reaction)
        }
        channels.removeAll(keepingCapacity: true)
        swap(&channels, &delivery.channelScratch)
    }

    /// Finds the channels that match an event and may read it, and returns the cost in steps. Within a mutating method,
    /// the compiler would copy `sessions` for each event.
    @inline(never) private func findChannels(for event: AppliedEvent, into channels: inout [ChannelID]) -> Int {
        readEvent(at: event.position) { json in
            var steps = sessions.channels(for: event.view, json, into: &channels)
            guard sessions.restrictedChannels > 0 else { return steps }
            channels.removeAll { channel in
                guard let grants = sessions.subscription(of: channel).grants else { return false }
                steps += 2 + grants.all.count / 8
                return !mayRead(event.view, json, with: grants)
            }
            return steps
        }
    }

    /// Counts the work of matching an event and of sending it on channels. Returns false if that exceeds the limit of
    /// this input; the subscribers will then read the event from the log.
    private mutating func mayDeliver(_ position: Int, to channels: Int, steps: Int) -> Bool {
        let bytes = Int(cluster.log.record(at: position).length)
        // The publisher's request is charged for the first copy of the event, so only further copies count here.
        fanOut.steps += steps + max(0, channels - 1) * (2 + bytes / Meter.bytesPerStep / 4)
        if fanOut.steps > FanOut.stepsPerInput { fanOut.stoppedAt = position }
        return fanOut.stoppedAt == nil
    }

    /// Ends the delivery of an input. If it has stopped, the subscribers become resuming clients.
    mutating func finishDelivery(_ reaction: inout Reaction) {
        fanOut.steps = 0
        guard let position = fanOut.stoppedAt.take() else { return }
        counters.deferredDeliveries += 1
        let seen = cluster.log.seen(through: position - 1)
        let resume = Resume(
            seen: CompactVector(seen), since: reaction.now, covered: cluster.log.expanded(seen), first: position,
            through: position)
        for session in sessions.ids where sessions[session]?.channel != nil {
            sessions.setResume(session, resume)
            sessions.setChannel(session, into: &reaction.effects)
        }
    }

    private mutating func broadcast(_ position: Int, on channels: [ChannelID], _ reaction: inout Reaction) {
        let start = reaction.bytes.count
        reaction.bytes.append(constant: EventFrame.opening)
        let from = reaction.bytes.count
        readEvent(at: position) { reaction.bytes.append(copying: $0) }
        let json = from..<reaction.bytes.count
        reaction.bytes.append(UInt8(ascii: "}"))
        let plain = start..<reaction.bytes.count
        // Each kind of frame is built at most once, on first use.
        var frames: (withCursor: Range<Int>?, stream: Range<Int>?)
        for channel in channels {
            let subscription = sessions.subscription(of: channel)
            let bytes: Range<Int>
            switch (subscription.form, subscription.wantsCursors) {
            case (.webSocket, false): bytes = plain
            case (.webSocket, true):
                bytes = frames.withCursor ?? appendFrame(json, .webSocket, position, &reaction)
                frames.withCursor = bytes
            case (.eventStream, _), (.adapterStream, _):
                bytes = frames.stream ?? appendFrame(json, .eventStream, position, &reaction)
                frames.stream = bytes
            }
            reaction.effects.append(.broadcast(channel, bytes, mark: UInt64(position) + 1))
        }
        counters.delivered += channels.count
    }

    private mutating func appendFrame(
        _ json: Range<Int>, _ form: Sessions.Form, _ position: Int, _ reaction: inout Reaction
    ) -> Range<Int> {
        EventFrame.append(json, form, cursor: cursorText(through: position), into: &reaction.bytes)
    }

    // MARK: - Cursors

    /// The cursor that covers all entries up to and including a position.
    mutating func cursorText(through position: Int) -> [UInt8] {
        guard position + 1 < cluster.log.end else { return latestCursorText() }
        var text: [UInt8] = []
        CompactVector(cluster.log.seen(through: position)).encode(into: &text)
        return text
    }

    /// The cursor that covers all entries.
    private mutating func latestCursorText() -> [UInt8] {
        let digest = cluster.log.digest
        if delivery.latestCursor.digest != digest || delivery.latestCursor.text.isEmpty {
            delivery.latestCursor = (digest, [])
            CompactVector(cluster.log.seen(through: cluster.log.end - 1)).encode(into: &delivery.latestCursor.text)
        }
        return delivery.latestCursor.text
    }

    /// The cursor of a session: the position of live delivery, or for a resuming session the last event sent to it.
    mutating func cursorText(of session: SessionID) -> [UInt8] {
        guard let resume = sessions[session]?.resume else {
            return fanOut.stoppedAt.map { cursorText(through: $0 - 1) } ?? latestCursorText()
        }
        return resume.cursorText(cluster.log)
    }

    /// Sends idle clients their cursors.
    mutating func sendHeartbeats(_ reaction: inout Reaction) {
        guard sessions.needsHeartbeat else { return delivery.heartbeatDue = nil }
        guard let due = delivery.heartbeatDue else {
            return delivery.heartbeatDue = reaction.now.advanced(milliseconds: Self.heartbeatMs)
        }
        guard reaction.now >= due else { return }
        delivery.heartbeatDue = reaction.now.advanced(milliseconds: Self.heartbeatMs)
        let cursor = latestCursorText()
        let mark = UInt64(index.end)
        var frames: [Sessions.Form: Range<Int>] = [:]
        for channel in sessions.channelsWithCursors {
            let form = sessions.subscription(of: channel).form
            let frame = frames[form] ?? EventFrame.append(cursor: cursor, form, into: &reaction.bytes)
            frames[form] = frame
            reaction.effects.append(.broadcast(channel, frame, mark: mark))
        }
        // Resuming sessions are on no channel and need their own heartbeat. They can stay in that state for long if
        // their cursor is ahead of this node.
        for session in sessions.resuming.sorted() {
            guard let state = sessions[session], state.wantsCursors, state.resume?.isWaiting == false else { continue }
            let frame = EventFrame.append(cursor: cursorText(of: session), state.form, into: &reaction.bytes)
            reaction.effects.append(.send(session, frame))
        }
    }

    // MARK: - Slow clients

    /// Disconnects a client that reads too slowly, after sending it the cursor to resume from.
    package mutating func overran(_ session: SessionID, mark: UInt64?, _ reaction: inout Reaction) {
        guard let state = sessions[session] else { return }
        notifications.occurrences.append(.overran(session))
        counters.overrun += 1
        guard state.form != .adapterStream else { return end(session, code: 1_006, "connect again", &reaction) }
        // Send a cursor only if it is reliable. It is not if the client has received nothing from its current channel,
        // because its progress is then unknown, or if retention has dropped the last position that it received.
        let isKnown = state.resume == nil && state.channel != nil && mark ?? 0 >= UInt64(cluster.log.start)
        let cursor = mark.map { isKnown ? cursorText(through: Int($0) - 1) : [] } ?? []
        sessions.overran(session, into: &reaction.effects)
        signals.feed.endWatch(of: session)
        send("overrun", to: session, ref: nil, &reaction) { out in
            if !cursor.isEmpty {
                out.append(constant: ",\"cursor\":\"")
                out += cursor
                out.append(UInt8(ascii: "\""))
            }
            out.append(
                constant:
                    ",\"message\":\"too slow: read faster or use narrower filters; connect again, to any node, and")
            out.append(constant: " resume from this cursor or the last one received\"")
        }
        let hint = cursor.isEmpty || cursor.count > 64 ? "" : "; resume from \(String(decoding: cursor, as: UTF8.self))"
        reaction.effects.append(.close(session, code: 1_013, reason: "too slow\(hint)"))
    }

    /// Closes a session from the server side.
    package mutating func end(_ session: SessionID, code: UInt16, _ reason: String, _ reaction: inout Reaction) {
        reaction.effects.append(.close(session, code: code, reason: reason))
        closed(session, &reaction)
    }

    // MARK: - Leaving

    /// The message for clients when all other nodes serve only their own machines.
    private static let noReachableNode: StaticString =
        ",\"message\":\"the other nodes listen only on loopback; give one an --http address that is reachable over the network\""

    /// Sends every client its cursor and the addresses of other nodes, and disconnects it.
    mutating func disconnectSessions(_ reaction: inout Reaction) {
        let others = cluster.membership.members.filter { $0.state == .alive && $0.replica != settings.replica }
        let (nodes, hasOthers) = (others.compactMap(\.url), !others.isEmpty)
        for session in sessions.ids {
            let cursor = cursorText(of: session)
            // Take the session off its broadcast channel first. Otherwise the `drain` message could overtake events
            // that are still queued there, although its cursor already covers them.
            reaction.effects.append(.setChannel(session, nil))
            send("drain", to: session, ref: nil, &reaction) { out in
                out.append(constant: ",\"nodes\":[")
                for (i, node) in nodes.enumerated() {
                    if i > 0 { out.append(UInt8(ascii: ",")) }
                    out.append(json: node)
                }
                out.append(constant: "]")
                if nodes.isEmpty, hasOthers { out.append(constant: Self.noReachableNode) }
                out.append(constant: ",\"cursor\":\"")
                out += cursor
                out.append(UInt8(ascii: "\""))
            }
        }
        endSessions(
            code: 1_001, reason: "this node is shutting down; connect to another one", &reaction)
    }

    /// Disconnects the clients that have cursors, because this node has merged a peer's state in place of entries that
    /// it cannot deliver. When they resume, here or elsewhere, they are notified of any gaps.
    mutating func disconnectReaders(_ reaction: inout Reaction) {
        for session in sessions.ids where sessions[session]?.wantsCursors == true {
            end(session, code: 1_012, "this node has caught up from a snapshot; resume from the last cursor", &reaction)
        }
    }

    mutating func endSessions(code: UInt16, reason: String, _ reaction: inout Reaction) {
        for session in sessions.ids {
            // Close an adapter's stream as a lost connection (code 1006). Client SDKs wait before reconnecting after
            // that, but reconnect in a tight loop after a clean end.
            let isSDK = sessions[session]?.form == .adapterStream
            end(session, code: isSDK ? 1_006 : code, reason, &reaction)
        }
    }
}
