import Engine

/// What clients of core NATS do (docs/guides/nats.md).
package enum SubjectInput: Sendable {
    /// A client has connected, and said who it is.
    case opened(SessionID, SubjectClient, credential: Credential)
    /// A client has sent these, in this order. Ranges point into the bytes of the input.
    case commands(SessionID, [SubjectCommand])
    /// A client's message that an adapter handles is also passed on to subscribers, if the client may publish it.
    case pass(SessionID, SubjectCommand)
    /// A message of an adapter. Only subscriptions of this connection get it, so a client cannot make the node publish
    /// to other clients, and they cannot listen in. They see the subject `shown`, if it is not empty.
    case respond(SessionID, SubjectCommand, shown: Range<Int>)
    case closed(SessionID)

    /// The client that the input is about.
    package var session: SessionID {
        switch self {
        case .opened(let session, _, _), .commands(let session, _), .pass(let session, _),
            .respond(let session, _, _), .closed(let session):
            session
        }
    }
}

/// What a client wants to be told.
package struct SubjectClient: Sendable {
    /// Its name, the source of events that it publishes; nil if it gave none.
    package var name: String?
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
