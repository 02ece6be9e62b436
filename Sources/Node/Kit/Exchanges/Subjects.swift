import Engine
import JSON

/// The operations of a publish-subscribe client.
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

/// A message that a publish-subscribe client sends to the node itself.
package struct SubjectCall: Sendable {
    package let subject: String
    private let headers: [(name: String, value: String)]
    package let payload: [UInt8]
    /// The name that the client gave when it connected.
    package let name: String
    private let isAuthenticated: Bool

    /// `headers` is the header block as it arrived. Its first line names the protocol.
    package init(subject: String, headers: String, payload: [UInt8], name: String, isAuthenticated: Bool) {
        (self.subject, self.payload, self.name, self.isAuthenticated) = (subject, payload, name, isAuthenticated)
        self.headers = headers.split(separator: "\r\n").dropFirst().compactMap { line in
            line.firstIndex(of: ":").map { colon in
                (line[..<colon].lowercased(), String(line[line.index(after: colon)...].drop { $0 == " " }))
            }
        }
    }

    /// The value of a header, by its lower-case name.
    package func header(_ name: String) -> String? { headers.first { $0.name == name }?.value }

    /// The payload as JSON, or else as text.
    package var value: JSONValue { (try? JSONValue(payload)) ?? .string(String(decoding: payload, as: UTF8.self)) }

    /// The agent that the client claims to be; nil if its credential decides.
    package var agent: String? { header("hypha-agent") ?? (isAuthenticated ? nil : name) }
}

/// The subjects with one prefix, whose messages an adapter handles with an exchange.
package struct SubjectRoute: Sendable {
    package let prefix: [UInt8]
    /// Whether subscribers receive the messages, too.
    package let isPassedOn: Bool
    /// Whether only the first message of a connection on each subject begins an exchange.
    package let isOnce: Bool
    package let begin: @Sendable (SubjectCall) -> Exchange

    /// `begin` also receives the subject without the prefix.
    package init(
        _ prefix: String, isPassedOn: Bool = false, isOnce: Bool = false,
        begin: @escaping @Sendable (SubjectCall, String) -> Exchange
    ) {
        (self.prefix, self.isPassedOn, self.isOnce) = (Array(prefix.utf8), isPassedOn, isOnce)
        self.begin = { begin($0, $0.subject.dropping(bytes: prefix.utf8.count)) }
    }
}
