import CRDT
import JSON

extension Connections {
    /// Responds with a stream of the events that match a filter, starting now or at a cursor.
    package mutating func openStream(
        _ request: RequestID, of filter: Filter, cursor: String?, agent: Name?
    ) throws(NodeError) { try engine.openStream(request, filter, cursor: cursor, agent: agent, &reaction) }

    /// Adds filters to a session, and sends `subscribed` if there is a `ref` or a cursor.
    package mutating func subscribe(
        _ session: SessionID, to filters: [Filter], cursor: CursorRequest, ref: [UInt8]?
    ) throws(NodeError) { try engine.subscribe(session, filters, cursor, ref: ref, &reaction) }

    /// Ends the subscription to all SEMP events that a session has until it first subscribes.
    package mutating func endDefaultSubscription(of session: SessionID) throws(NodeError) {
        try engine.sessions.subscribe(session, [], wantsCursors: false, resume: nil, into: &reaction.effects)
    }

    /// Removes one filter of a session, or all of them.
    package mutating func unsubscribe(_ session: SessionID, from filter: Filter?) {
        engine.sessions.unsubscribe(session, filter, into: &reaction.effects)
    }

    /// Sends a session the changes of the signals in the scopes of these filters.
    package mutating func watchSignals(_ session: SessionID, _ filters: [Filter]) throws(NodeError) {
        try engine.watchSignals(session, filters)
    }

    package mutating func stopWatchingSignals(_ session: SessionID) { engine.sessions.setSignals(session, nil) }

    /// Sets the agent of a session. The caller's right to act as that agent is not checked here.
    package mutating func identify(_ session: SessionID, as agent: Name) {
        engine.sessions.identify(session, agent)
        engine.presence.identify(session, agent)
        // The agent decides which chat messages the client may see.
        engine.sessions.tune(session, into: &reaction.effects)
        engine.occurrences.append(.opened(session, agent: agent))
    }

    /// Sends `{"type":"event",…,"data":…}` with the event at a position, which the session must be allowed to read.
    /// `fields` appends further fields, each with a leading comma.
    package mutating func send(eventAt position: Int, to session: SessionID, _ fields: (inout [UInt8]) -> Void) {
        engine.send("event", to: session, ref: nil, name: "message", &reaction) { out in
            fields(&out)
            out.append(constant: ",\"data\":")
            _ = engine.readEvent(at: position, for: engine.caller(of: session)) { out.append(copying: $0) }
        }
    }
}
