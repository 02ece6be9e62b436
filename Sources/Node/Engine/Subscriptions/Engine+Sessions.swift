import CRDT
import Gossip
import JSON

/// The life cycle of sessions: connecting, subscribing and disconnecting. `Sessions` keeps their subscriptions, and
/// `Presence` reports them to the peers.
extension Engine {
    // MARK: - Connecting and disconnecting

    /// Registers a new connection to `/ws` or to an event stream, for the current caller.
    package mutating func opened(
        _ session: SessionID, _ form: Sessions.Form, agent: Name?, _ reaction: inout Reaction
    ) {
        let agent = agent ?? (currentRequest.caller.isOperator ? nil : currentRequest.caller.agent)
        sessions.open(session, form, agent: agent, by: currentRequest.caller, into: &reaction.effects)
        presence.open(session, agent: agent, isStream: form != .webSocket, nowMs: nowMs(reaction))
        notifications.occurrences.append(.opened(session, agent: agent))
    }

    /// Removes the session of a client that has disconnected. Does nothing if the session has already ended.
    package mutating func closed(_ session: SessionID, _ reaction: inout Reaction) {
        acks.remove(session)
        guard let state = sessions[session] else { return }
        notifications.occurrences.append(.closed(session, agent: state.agent))
        sessions.close(session, into: &reaction.effects)
        signals.feed.endWatch(of: session)
        presence.close(session, now: reaction.now)
    }

    /// Notifies the services that a request's client has stopped sending and may be gone.
    package mutating func noteClosing(_ id: RequestID) { notifications.occurrences.append(.closing(id)) }

    /// Cleans up after a request whose client has disconnected. If the request had just become a stream, that session
    /// is closed too.
    package mutating func abandoned(_ id: RequestID, _ reaction: inout Reaction) {
        waits.remove(id)
        acks.remove(id)
        pipelinedReplies.remove(id, &acks.pool)
        deferrals[id] = nil
        notifications.occurrences.append(.abandoned(id))
        closed(SessionID(id.rawValue), &reaction)
    }

    /// Continues sending to a session once all of its earlier output has left this process.
    package mutating func emptied(_ session: SessionID, _ reaction: inout Reaction) {
        guard sessions[session] != nil else { return }
        notifications.occurrences.append(.emptied(session))
        sessions.drained(session)
        signals.feed.drained(session)
    }

    // MARK: - Subscribing and sending

    /// Makes a session's caller the current one. Returns false if the session has ended.
    package mutating func adoptCaller(of session: SessionID) -> Bool {
        guard let caller = sessions.callerInPlace(of: session) else { return false }
        currentRequest.caller = caller
        return true
    }

    mutating func subscribe(
        _ session: SessionID, _ filters: [Filter], _ cursor: CursorRequest, ref: [UInt8]?, _ reaction: inout Reaction
    ) throws(NodeError) {
        try Sessions.checkChatSubscription(filters, sessions[session]?.agent)
        // Refuse cursors while this node catches up. Events that arrive as part of a snapshot are not delivered to
        // subscribers, so the client's cursor would silently skip them.
        guard cursor == .none || allows(.read) else { throw .catchingUp }
        var resume: Resume?
        if case .seen(let seen) = cursor {
            try sessions.checkMayResume(session)
            resume = try begin(seen, now: reaction.now)
        }
        meter.charge(steps: sessions.steps(toSubscribe: session, to: filters))
        try sessions.subscribe(
            session, filters, wantsCursors: cursor != .none, resume: resume, into: &reaction.effects)
        // Send `resumed` first. It lists the events that can no longer be replayed, and the client must learn of them
        // before it receives a cursor that skips them.
        if resume != nil { sendResumed(session, &reaction) }
        guard ref != nil || cursor != .none else { return }
        let text = cursor == .none ? [] : cursorText(of: session)
        send("subscribed", to: session, ref: ref, &reaction) { out in
            if !text.isEmpty { EventFrame.append(cursorField: text, into: &out) }
        }
    }

    /// Sends one message to a session. `EventFrame.append(message:)` describes the parameters.
    package func send(
        _ type: StaticString, to session: SessionID, ref: [UInt8]?, name: StaticString? = nil,
        _ reaction: inout Reaction,
        _ rest: (inout [UInt8]) -> Void = { _ in }
    ) {
        // If the session has just been closed, assume WebSocket framing. The message is then the response to a command,
        // and event streams have no commands.
        let form = sessions[session]?.form ?? .webSocket
        let frame = EventFrame.append(message: type, form, ref: ref, name: name, into: &reaction.bytes, rest)
        reaction.effects.append(.send(session, frame))
    }

    // MARK: - Ending sessions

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
        let farewell = Farewell.overrun(cursor: cursor)
        send(farewell.type, to: session, ref: nil, &reaction) { farewell.appendFields(to: &$0) }
        let hint = cursor.isEmpty || cursor.count > 64 ? "" : "; resume from \(String(decoding: cursor, as: UTF8.self))"
        reaction.effects.append(.close(session, code: 1_013, reason: "too slow\(hint)"))
    }

    /// Closes a session from the server side.
    package mutating func end(_ session: SessionID, code: UInt16, _ reason: String, _ reaction: inout Reaction) {
        reaction.effects.append(.close(session, code: code, reason: reason))
        closed(session, &reaction)
    }

    /// Sends every client its cursor and the addresses of other nodes, and disconnects it.
    mutating func disconnectSessions(_ reaction: inout Reaction) {
        let others = cluster.membership.members.filter { $0.state == .alive && $0.replica != settings.replica }
        let (nodes, hasOthers) = (others.compactMap(\.url), !others.isEmpty)
        for session in sessions.ids {
            // A subscription may still be on its way, with an older cursor that the client must keep.
            let cursor = sessions[session]?.filters?.isEmpty == false ? cursorText(of: session) : []
            let farewell = Farewell.drain(cursor: cursor, nodes: nodes, hasOthers: hasOthers)
            // Take the session off its broadcast channel first. Otherwise the `drain` message could overtake events
            // that are still queued there, although its cursor already covers them.
            reaction.effects.append(.setChannel(session, nil))
            send(farewell.type, to: session, ref: nil, &reaction) { farewell.appendFields(to: &$0) }
        }
        endSessions(code: 1_001, reason: "this node is shutting down; connect to another one", &reaction)
    }

    /// Disconnects all subscribers, because this node has merged a peer's state in place of entries that it cannot
    /// deliver. Those that resume from a cursor, here or elsewhere, are notified of any gaps.
    ///
    /// A cursor must not move past the gap, so those sessions end at once. The others end with this input, after the
    /// requests that the merge has postponed.
    mutating func disconnectReaders(_ reaction: inout Reaction) {
        for id in sessions.ids {
            guard let session = sessions[id] else { continue }
            if session.wantsCursors {
                end(id, code: 1_012, "\(Self.caughtUp); resume from the last cursor", &reaction)
            } else if session.channel != nil || session.resume != nil || signals.feed.isWatching(id) {
                fanOut.readersWithGaps.append(id)
            }
        }
        note(.eventsSkipped)
    }

    mutating func disconnectReadersWithGaps(_ reaction: inout Reaction) {
        let reason = "\(Self.caughtUp), so you may have missed events; list them, and subscribe again"
        for id in exchange(&fanOut.readersWithGaps, with: []) where sessions[id] != nil {
            end(id, code: 1_012, reason, &reaction)
        }
    }

    private static let caughtUp = "this node has caught up from a snapshot"

    mutating func endSessions(code: UInt16, reason: String, _ reaction: inout Reaction) {
        for session in sessions.ids {
            // Close an adapter's stream as a lost connection (code 1006). Client SDKs wait before reconnecting after
            // that, but reconnect in a tight loop after a clean end.
            let isSDK = sessions[session]?.form == .adapterStream
            end(session, code: isSDK ? 1_006 : code, reason, &reaction)
        }
    }
}
