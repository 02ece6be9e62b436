import Engine

/// What clients of core NATS do (docs/guides/nats.md).
package enum SubjectInput: Sendable {
    /// A client has connected, and said who it is.
    case opened(SessionID, SubjectClient, credential: Credential)
    /// A client has sent these, in this order. Ranges point into the bytes of the input.
    case commands(SessionID, [SubjectCommand])
    /// Something is published that is not stored, if the publisher may do so. Receivers see the subject `shown`, if it
    /// is not empty.
    case pass(SubjectCommand, shown: Range<Int>, by: Publisher)
    case closed(SessionID)

    /// The party whose rights decide whether an adapter may publish a message.
    package enum Publisher: Sendable {
        case client(Credential)
        /// The node's own authority, for subjects that the node has chosen.
        case node
    }

    /// The client that it comes from; nil for what is passed on.
    package var session: SessionID? {
        switch self {
        case .opened(let session, _, _), .commands(let session, _), .closed(let session): session
        case .pass: nil
        }
    }
}

/// What a client wants to be told.
package struct SubjectClient: Sendable {
    /// Its name, the source of events that it publishes.
    package var name = "nats"
    /// It gets what it has published itself.
    package var hasEcho = true
    package var wantsHeaders = false
    /// It is told at once when nobody wants its request.
    package var wantsNoResponders = false
    /// Each command is confirmed.
    package var isVerbose = false

    package init() {}
}

package enum SubjectCommand: Sendable {
    /// `number` is the client's own, by which it knows what comes.
    case subscribe(number: UInt32, subject: Range<Int>, queue: Range<Int>)
    /// `after` messages in all; with 0 at once.
    case unsubscribe(number: UInt32, after: Int)
    /// `isStored`: it becomes an event, which every node keeps.
    case publish(subject: Range<Int>, reply: Range<Int>, headers: Range<Int>, payload: Range<Int>, isStored: Bool)
    /// Answered once everything before it was done.
    case ping
}
