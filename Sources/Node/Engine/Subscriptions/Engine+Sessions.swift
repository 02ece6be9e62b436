import CRDT
import Gossip
import JSON

/// The life cycle of sessions: connecting, subscribing and disconnecting.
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
        presence.close(session)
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
        guard let state = sessions[session] else { return }
        notifications.occurrences.append(.emptied(session))
        if var resume = state.resume {
            (resume.isWaiting, resume.sentBytes, resume.steps) = (false, 0, 0)
            sessions.setResume(session, resume)
        }
        signals.feed.drained(session)
    }

    // MARK: - Subscribing and sending

    mutating func subscribe(
        _ session: SessionID, _ filters: [Filter], _ cursor: CursorRequest, ref: [UInt8]?, _ reaction: inout Reaction
    ) throws(NodeError) {
        try checkChatSubscription(filters, sessions[session]?.agent)
        // Refuse cursors while this node catches up. Events that arrive as part of a snapshot are not delivered to
        // subscribers, so the client's cursor would silently skip them.
        guard cursor == .none || allows(.read) else { throw .catchingUp }
        var resume: Resume?
        if case .seen(let seen) = cursor {
            guard sessions[session]?.filters?.isEmpty ?? true else {
                throw NodeError(
                    .conflict,
                    "a cursor applies to the whole connection, which already has subscriptions; give all filters at "
                        + "once as \"filters\", unsubscribe first, or use another connection"
                )
            }
            resume = try begin(seen, now: reaction.now)
        }
        // Charge for the session's existing filters as well as the new ones, because all of them are indexed again.
        for filter in (sessions[session]?.filters ?? []).union(filters) {
            meter.charge(steps: 4 * (filter.types?.count ?? 1) * (filter.agents?.count ?? 1))
        }
        try sessions.subscribe(
            session, filters, wantsCursors: cursor != .none, resume: resume, into: &reaction.effects)
        // Send `resumed` first. It lists the events that can no longer be replayed, and the client must learn of them
        // before it receives a cursor that skips them.
        if resume != nil { sendResumed(session, &reaction) }
        guard ref != nil || cursor != .none else { return }
        let text = cursor == .none ? [] : cursorText(of: session)
        send("subscribed", to: session, ref: ref, &reaction) { out in
            guard !text.isEmpty else { return }
            out.append(constant: ",\"cursor\":\"")
            out += text
            out.append(UInt8(ascii: "\""))
        }
    }

    /// Refuses a subscription to chat messages from a client that has not identified its agent.
    func checkChatSubscription(_ filters: [Filter], _ agent: Name?) throws(NodeError) {
        guard agent == nil, filters.contains(where: { $0.kind == .chat }) else { return }
        throw NodeError(
            .forbidden,
            "chat messages are delivered only to members; identify your agent first, with ?agent=NAME or "
                + "{\"type\":\"identify\",\"agent_id\":\"NAME\"}")
    }

    /// Sends one message to a session. On an event stream, the event name is `name`, or `type` by default. `rest`
    /// appends further fields.
    package func send(
        _ type: StaticString, to session: SessionID, ref: [UInt8]?, name: StaticString? = nil,
        _ reaction: inout Reaction,
        _ rest: (inout [UInt8]) -> Void = { _ in }
    ) {
        // If the session has just been closed, assume WebSocket framing. The message is then the response to a command,
        // and event streams have no commands.
        let isStream = sessions[session].map { $0.form != .webSocket } ?? false
        let start = reaction.bytes.count
        if isStream {
            reaction.bytes.append(constant: "event: ")
            reaction.bytes.append(constant: name ?? type)
            reaction.bytes.append(constant: "\ndata: ")
        }
        reaction.bytes.append(constant: "{\"type\":\"")
        reaction.bytes.append(constant: type)
        reaction.bytes.append(UInt8(ascii: "\""))
        if let ref {
            reaction.bytes.append(constant: ",\"ref\":")
            reaction.bytes += ref
        }
        rest(&reaction.bytes)
        reaction.bytes.append(UInt8(ascii: "}"))
        if isStream {
            EventFrame.escapeSeparators(from: start, into: &reaction.bytes)
            reaction.bytes.append(constant: "\n\n")
        }
        reaction.effects.append(.send(session, start..<reaction.bytes.count))
    }
}

/// The cursor parameter of a subscription.
package enum CursorRequest: Equatable {
    /// The client wants no cursors.
    case none
    /// The client wants cursors, starting with the next event.
    case fromNow
    /// The client resumes from this cursor; nil requests all retained events.
    case seen(CompactVector?)

    /// Parses a cursor, `earliest`, or the empty string.
    package init(_ text: String) throws(NodeError) {
        switch text {
        case "": self = .fromNow
        case "earliest": self = .seen(nil)
        default:
            let bytes = Array(text.utf8)
            do throws(DecodeError) { self = .seen(try CompactVector(text: bytes.span.bytes)) } catch {
                throw .invalid(
                    field: "cursor",
                    "invalid cursor (\(error)); send a cursor unchanged, \"earliest\" for all retained events, or \"\" "
                        + "for new events only")
            }
        }
    }
}
