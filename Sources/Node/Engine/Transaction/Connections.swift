import CRDT
import Gossip
import JSON

/// The clients that stay connected, on `/ws` or to an event stream.
package struct Connections: ~Copyable, EngineView {
    let scope: Transaction.Scope

    /// The sessions at this node, and their subscriptions.
    package var sessions: Sessions { _read { yield engine.sessions } }

    /// The sessions at all nodes, and the groups that they consume. Changes are sent to the peers.
    package var presence: Presence {
        _read { yield engine.presence }
        _modify { yield &engine.presence }
    }

    /// The caller of a session with its current rights; `Caller.nobody` if the session has ended.
    package func caller(of session: SessionID) -> Caller { engine.caller(of: session) }

    /// Answers the request with an event stream, and returns its session. The caller subscribes it.
    ///
    /// - Throws: 503 while the node leaves.
    package mutating func openStream(
        _ request: RequestID, _ form: Sessions.Form = .eventStream, agent: Name?
    ) throws(NodeError) -> SessionID {
        try engine.checkOpen()
        let session = SessionID(request.rawValue)
        reaction.effects.append(.stream(request))
        engine.opened(session, form, agent: agent, &reaction)
        return session
    }

    /// Sends `{"type": type, "ref": ref, …}`. `fields` appends further fields, each with a leading comma. On an event
    /// stream, the event is called `name`, or else like the type.
    package mutating func send(
        _ type: StaticString, to session: SessionID, ref: [UInt8]? = nil, name: StaticString? = nil,
        _ fields: (inout [UInt8]) -> Void = { _ in }
    ) { engine.send(type, to: session, ref: ref, name: name, &reaction, fields) }

    /// Bytes that were written once for any number of clients.
    package struct Frame {
        let range: Range<Int>

        package var byteCount: Int { range.count }
    }

    /// Builds a frame in the output buffer. `build` may only append to it.
    package mutating func frame(_ build: (inout [UInt8], borrowing LogReader) -> Void) -> Frame {
        let start = reaction.bytes.count
        build(&reaction.bytes, LogReader(scope: scope))
        return Frame(range: start..<reaction.bytes.count)
    }

    package mutating func send(_ frame: Frame, to session: SessionID) {
        reaction.effects.append(.send(session, frame.range))
    }

    /// Sends the frame of the event at a position to all sessions of a channel.
    package mutating func broadcast(_ frame: Frame, on channel: ChannelID, position: Int) {
        reaction.effects.append(.broadcast(channel, frame.range, mark: UInt64(position) + 1))
    }

    /// Requests `Occurrence.emptied` for when all that was sent to a session has left this process.
    package mutating func notifyWhenEmptied(_ session: SessionID) { reaction.effects.append(.notify(session)) }

    /// Ends a session with a WebSocket close code (RFC 6455, section 7.4.1).
    package mutating func end(_ session: SessionID, code: UInt16, _ reason: String) {
        engine.end(session, code: code, reason, &reaction)
    }
}
