import CRDT
import Gossip
import JSON

/// The callers of sessions, and single messages to them.
extension Sessions {
    /// The caller of a session with its current rights; `Caller.nobody` if the session has ended.
    package func currentCaller(of session: SessionID) -> Caller { caller(of: session) ?? .nobody }

    /// Sends the body of an error response to a client on `/ws`, as a message of the type `error`.
    package func send(error body: [UInt8], to session: SessionID, ref: [UInt8]?, _ reaction: inout Reaction) {
        send("error", to: session, ref: ref, &reaction) { out in
            if body.count > 2 { out += [UInt8(ascii: ",")] + body.dropFirst().dropLast() }
        }
    }

    /// Makes a session's caller the current one. Returns false if the session has ended.
    package mutating func adoptCaller(of session: SessionID, _ kernel: inout Kernel) -> Bool {
        guard let caller = callerInPlace(of: session) else { return false }
        kernel.currentRequest.caller = caller
        return true
    }

    /// Sends one message to a session. `EventFrame.append(message:)` describes the parameters.
    package func send(
        _ type: StaticString, to session: SessionID, ref: [UInt8]?, name: StaticString? = nil,
        _ reaction: inout Reaction,
        _ rest: (inout [UInt8]) -> Void = { _ in }
    ) {
        // If the session has just been closed, assume WebSocket framing. The message is then the response to a command,
        // and event streams have no commands.
        let form = self[session]?.form ?? .webSocket
        let frame = EventFrame.append(message: type, form, ref: ref, name: name, into: &reaction.bytes, rest)
        reaction.effects.append(.send(session, frame))
    }
}
