import CRDT
import Gossip
import JSON

/// Clients that listen: how they come and go, and the commands on `/ws` that the engine answers.
extension Engine {
    // MARK: - Coming and going

    /// The caller connected to `/ws`, or to an event stream.
    package mutating func opened(
        _ session: SessionID, _ form: Sessions.Form, agent: Name?, _ reaction: inout Reaction
    ) {
        let agent = agent ?? (caller.isOperator ? nil : caller.agent)
        sessions.open(session, form, agent: agent, by: caller, into: &reaction.effects)
        presence.open(session, agent: agent, isStream: form != .webSocket, nowMs: nowMs(reaction))
        occurrences.append(.opened(session, agent: agent))
    }

    /// A client's connection is gone. Ignored for a session that has ended.
    package mutating func closed(_ session: SessionID, _ reaction: inout Reaction) {
        acks.remove(session)
        guard let state = sessions[session] else { return }
        occurrences.append(.closed(session, agent: state.agent))
        sessions.close(session, into: &reaction.effects)
        presence.close(session)
    }

    /// The client of a request may be gone.
    package mutating func noteClosing(_ id: RequestID) { occurrences.append(.closing(id)) }

    /// The client of a request is gone. The request may have become a stream that has not left yet.
    package mutating func abandoned(_ id: RequestID, _ reaction: inout Reaction) {
        waits.remove(id)
        acks.remove(id)
        deferrals[id] = nil
        occurrences.append(.abandoned(id))
        closed(SessionID(id.rawValue), &reaction)
    }

    /// What was sent to a session has left this process.
    package mutating func emptied(_ session: SessionID, _ reaction: inout Reaction) {
        guard let state = sessions[session] else { return }
        occurrences.append(.emptied(session))
        if var resume = state.resume {
            (resume.isWaiting, resume.sentBytes, resume.steps) = (false, 0, 0)
            sessions.setResume(session, resume)
        }
        if state.signals != nil { signalFeed.drained.append(session) }
    }

    // MARK: - Commands

    /// Answers a command on `/ws`; false if the command is not the engine's.
    package mutating func perform(
        _ command: String, of session: SessionID, _ message: SessionMessage, _ bytes: RawSpan,
        _ reaction: inout Reaction
    ) throws(NodeError) -> Bool {
        switch command {
        case "ping":
            try message.checkMembers([], bytes)
            send("pong", to: session, ref: message.ref, &reaction)
        case "publish":
            try message.checkMembers(["event", "ack"], bytes)
            guard let event = message.value("event", bytes) else {
                throw .invalid(
                    field: "event",
                    message.has("event", bytes) ? "expected an object, found null" : "required, the event to publish")
            }
            let goal = try goal(of: try Self.level(message, bytes))
            let (_, body) = try postEvent(bytes.extracting(event.range), &reaction)
            guard let id = EventView(reaction.bytes.span.bytes.extracting(body))?.id else { break }
            confirmPublished(session, ref: message.ref, id, goal, &reaction)
        case "subscribe": try subscribe(session, message, bytes, &reaction)
        case "unsubscribe": try unsubscribe(session, message, bytes, &reaction)
        case "identify":
            try message.checkMembers(["agent"], bytes)
            guard let agent = try message.text("agent", bytes).map({ Name($0) }) else {
                throw .invalid(field: "agent", "required, the name of the agent that is connected here")
            }
            try check(.act, .agent, agent.text)
            sessions.identify(session, agent)
            presence.identify(session, agent)
            // Which messages of chats a client may see depends on who it is.
            sessions.tune(session, into: &reaction.effects)
            occurrences.append(.opened(session, agent: agent))
            if message.ref != nil { send("identified", to: session, ref: message.ref, &reaction) }
        default: return false
        }
        return true
    }

    private mutating func subscribe(
        _ session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) {
        try message.checkMembers(["filter", "filters", "signals", "cursor"], bytes)
        let filters = try message.filters(bytes)
        if try message.flag("signals", bytes) {
            try watchSignals(session, filters)
            if message.ref != nil { send("subscribed", to: session, ref: message.ref, &reaction) }
            return
        }
        try checkMayListen(filters, sessions[session]?.agent)
        let cursor = try Self.cursor(message, bytes)
        // Clients are not shown the entries that follow a snapshot. A client with a cursor would skip them without knowing.
        guard cursor == .none || !isCatchingUp else { throw .catchingUp }
        var resume: Resume?
        if case .seen(let seen) = cursor {
            guard sessions[session]?.filters?.isEmpty ?? true else {
                throw NodeError(
                    status: 409,
                    message: "a cursor says how far the whole connection has read, and this one has subscriptions "
                        + "already; give all filters at once as \"filters\", unsubscribe first, or use another connection"
                )
            }
            resume = try begin(seen, now: reaction.now)
        }
        // The filters that the session has already are indexed again.
        for filter in (sessions[session]?.filters ?? []).union(filters) {
            meter.charge(steps: 4 * (filter.types?.count ?? 1) * (filter.agents?.count ?? 1))
        }
        try sessions.subscribe(
            session, filters, wantsCursors: cursor != .none, resume: resume, into: &reaction.effects)
        // What the client has missed comes before the cursor that is behind it.
        if resume != nil { sendResumed(session, &reaction) }
        guard message.ref != nil || cursor != .none else { return }
        let text = cursor == .none ? [] : cursorText(of: session)
        send("subscribed", to: session, ref: message.ref, &reaction) { out in
            guard !text.isEmpty else { return }
            out.append(constant: ",\"cursor\":\"")
            out += text
            out.append(UInt8(ascii: "\""))
        }
    }

    private mutating func unsubscribe(
        _ session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ reaction: inout Reaction
    ) throws(NodeError) {
        try message.checkMembers(["filter", "signals"], bytes)
        if try message.flag("signals", bytes) {
            sessions.setSignals(session, nil)
        } else {
            let filter = try message.value("filter", bytes).map { value throws(NodeError) in try Filter(value, bytes) }
            sessions.unsubscribe(session, filter, into: &reaction.effects)
        }
        if message.ref != nil { send("unsubscribed", to: session, ref: message.ref, &reaction) }
    }

    /// Refuses to show the messages of chats to a client that has not said which agent it is.
    func checkMayListen(_ filters: [Filter], _ agent: Name?) throws(NodeError) {
        guard agent == nil, filters.contains(where: { $0.kind == .chat }) else { return }
        throw NodeError(
            status: 403,
            message: "messages in chats are shown to their members: say who you are first, with ?agent=NAME or "
                + "{\"type\":\"identify\",\"agent\":\"NAME\"}")
    }

    /// What a client says about cursors.
    package enum CursorRequest: Equatable {
        /// It wants none.
        case none
        /// It wants them from now on.
        case fromNow
        /// It has seen this; nil stands for a client that asks for all that is kept.
        case seen(CompactVector?)

        /// Reads the text of a cursor, `earliest`, or nothing.
        package init(_ text: String) throws(NodeError) {
            switch text {
            case "": self = .fromNow
            case "earliest": self = .seen(nil)
            default:
                let bytes = Array(text.utf8)
                do throws(DecodeError) { self = .seen(try CompactVector(text: bytes.span.bytes)) } catch {
                    throw .invalid(
                        field: "cursor",
                        "no cursor of an event (\(error)); send it back unchanged, \"earliest\" for all that is kept, or "
                            + "\"\" for what comes from now on")
                }
            }
        }
    }

    private static func cursor(_ message: SessionMessage, _ bytes: RawSpan) throws(NodeError) -> CursorRequest {
        guard let value = message.value("cursor", bytes) else { return .none }
        switch value.kind {
        case .true_: return .fromNow
        case .false_: return .none
        case .string: return try CursorRequest(JSONText.text(value, bytes))
        case .object, .array, .number, .null:
            throw .invalid(field: "cursor", "expected the text of a cursor, or true for cursors from now on")
        }
    }

    /// The level that a message asks for.
    private static func level(_ message: SessionMessage, _ bytes: RawSpan) throws(NodeError) -> AckLevel {
        guard let ack = message.value("ack", bytes) else { return .local }
        let text =
            switch ack.kind {
            case .string: JSONText.text(ack, bytes)
            case .number: bytes.extracting(ack.range).withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
            case .null, .true_, .false_, .array, .object: ""
            }
        guard let level = AckLevel(text) else {
            throw .invalid("ack: expected \(AckLevel.expected)")
        }
        return level
    }

    /// Sends one message to a session. On an event stream, the event is called `name`, or else like the type. `rest` appends
    /// members.
    package func send(
        _ type: StaticString, to session: SessionID, ref: [UInt8]?, name: StaticString? = nil,
        _ reaction: inout Reaction,
        _ rest: (inout [UInt8]) -> Void = { _ in }
    ) {
        // A session that has just been closed was on `/ws`: streams have nothing to wait for.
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
