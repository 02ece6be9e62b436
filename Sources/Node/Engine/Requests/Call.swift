import CRDT
import JSON

/// One request on its way to the service that answers it.
package struct Call: Sendable {
    /// What the reply is given to.
    package let id: RequestID
    /// Who asks.
    package let caller: Caller
    /// Where the client is that gave a command on `/ws`; such a call has no request to reply to.
    package var session: SessionCall?

    package init(id: RequestID, caller: Caller) { (self.id, self.caller) = (id, caller) }

    package init(_ session: SessionCall, caller: Caller) {
        (id, self.caller, self.session) = (RequestID(.max), caller, session)
    }
}

/// A command on `/ws` that is answered later, once a coordinator has decided.
package struct SessionCall: Sendable {
    package let session: SessionID
    /// The client's own mark of the command; without it only a refusal is sent.
    package let ref: [UInt8]?
    /// The type of the answer if it went well.
    package let done: StaticString

    package init(_ session: SessionID, ref: [UInt8]?, done: StaticString) {
        (self.session, self.ref, self.done) = (session, ref, done)
    }
}

extension Engine {
    /// Answers a command on `/ws`; with the message of a refusal if it was refused.
    package func answer(_ call: SessionCall, refusal: String?, _ reaction: inout Reaction) {
        guard sessions[call.session] != nil else { return }
        if let refusal {
            send("error", to: call.session, ref: call.ref, &reaction) { out in
                out.append(key: "message")
                out.append(json: refusal)
            }
        } else if call.ref != nil {
            send(call.done, to: call.session, ref: call.ref, &reaction)
        }
    }
}

/// What the node has to know of a request before it is answered.
package struct RequestTraits: Sendable {
    package enum Kind: Sendable {
        /// Shows what was read from the logs.
        case read
        /// Adds to the own log.
        case write
        /// Says how the node is, whatever it has read.
        case status
        /// Does not end: the stream says by itself how far it has come.
        case stream
    }

    package var kind: Kind
    /// The answer is a list, which can hold no more than this node knows of: it tells how much of the cluster it sees.
    package var isList: Bool
    /// The answer would be wrong while this node has not read what its peers have.
    package var needsState: Bool
    /// It ends something, and may write that also where there is no room for more.
    package var frees: Bool
    /// Soorma's SDKs ask: refusals carry `detail` besides, and 400 becomes 422.
    package var isSoorma: Bool

    package init(
        _ kind: Kind, isList: Bool = false, needsState: Bool = true, frees: Bool = false, isSoorma: Bool = false
    ) {
        self.frees = frees
        (self.kind, self.isList, self.needsState, self.isSoorma) = (kind, isList, needsState, isSoorma)
    }

    /// The same as `kind == .write`, which costs more instructions outside this module.
    package var isWrite: Bool { kind == .write }

    package static let read = RequestTraits(.read)
    package static let list = RequestTraits(.read, isList: true)
    package static let write = RequestTraits(.write)
    /// A write that ends something.
    package static let end = RequestTraits(.write, frees: true)
}

/// What a client can ask of a service.
package protocol ServiceRequest: Sendable {
    var traits: RequestTraits { get }
    /// What the caller needs grants for. Nothing for events that the request writes or shows: the engine checks each.
    var needs: [Need] { get }
}
