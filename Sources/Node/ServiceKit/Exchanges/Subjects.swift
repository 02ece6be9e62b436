import Engine
import JSON

/// An input from a client of the publish-subscribe protocol, in which messages are addressed by subject.
package enum SubjectInput: Sendable {
    /// A client has connected and presented its options and credential.
    case opened(SessionID, SubjectClient, identity: Credential.Identity)
    /// A batch of a client's commands, in order. Their ranges point into the bytes of the input.
    case commands(SessionID, [SubjectCommand])
    /// Deliver a message that an adapter is handling to its subscribers as well, if the client may publish it.
    case pass(SessionID, SubjectCommand)
    /// Deliver an adapter's response. Only this connection's subscriptions receive it, so a client can neither make the
    /// node publish to other clients nor read their responses.
    case respond(SessionID, SubjectCommand)
    case closed(SessionID)

    /// Whether a message of this input becomes an event.
    package var storesEvents: Bool {
        guard case .commands(_, let commands) = self else { return false }
        return commands.contains { if case .publish(_, _, _, _, let isStored) = $0 { isStored } else { false } }
    }

    package var session: SessionID {
        switch self {
        case .opened(let session, _, _), .commands(let session, _), .pass(let session, _),
            .respond(let session, _), .closed(let session):
            session
        }
    }
}

/// The options that a publish-subscribe client sets when it connects.
package struct SubjectClient: Sendable {
    /// The client's name, which becomes the `source` of the events that it publishes.
    package var name: String?
    /// Whether the client receives its own messages.
    package var hasEcho = true
    package var wantsHeaders = false
    /// Whether the client is notified immediately if its request has no subscriber.
    package var wantsNoResponders = false
    /// Whether the server acknowledges every command.
    package var isVerbose = false
    /// Whether the client accepts news about the servers, including the notice that this one is about to stop.
    package var wantsUpdates = false

    package init() {}
}

/// A parsed command of a publish-subscribe client. Its ranges point into the bytes of the input.
package enum SubjectCommand: Sendable {
    /// `number` identifies the subscription in the messages that are delivered for it.
    case subscribe(number: UInt32, subject: Range<Int>, queue: Range<Int>)
    /// End a subscription once it has received `after` messages in total, or immediately if `after` is 0.
    case unsubscribe(number: UInt32, after: Int)
    /// With `isStored`, the message becomes an event, which is stored unless its topic is live. Otherwise it is transient.
    case publish(subject: Range<Int>, reply: Range<Int>, headers: Range<Int>, payload: Range<Int>, isStored: Bool)
    /// An adapter handles the command. The core only acknowledges it to a verbose client, in order.
    case acknowledge
    /// The reply is sent once all earlier commands have been processed.
    case ping
}

/// A message that a publish-subscribe client sends to the node itself.
package struct SubjectCall: Sendable {
    package let subject: String
    /// The subject on which the client expects a response; empty for none.
    package let reply: String
    private let headers: MessageHeaders
    package let payload: [UInt8]
    /// The name that the client gave when it connected.
    package let name: String
    private let isAuthenticated: Bool

    package init(
        subject: String, reply: String = "", headers: [UInt8], payload: [UInt8], name: String, isAuthenticated: Bool
    ) {
        (self.subject, self.payload, self.name, self.isAuthenticated) = (subject, payload, name, isAuthenticated)
        (self.reply, self.headers) = (reply, MessageHeaders(block: headers))
    }

    /// The value of a header, by its lower-case name.
    package func header(_ name: String) -> String? { headers.values(name).first }

    /// Whether the payload is UTF-8. If it is not, `value` loses bytes.
    package var isText: Bool { String(validating: payload, as: UTF8.self) != nil }

    /// The payload as JSON, or else as text.
    package var value: JSONValue { (try? JSONValue(payload)) ?? .string(String(decoding: payload, as: UTF8.self)) }

    /// The agent that the client claims to be: the header `Hypha-Agent`, or else the name of an unauthenticated client.
    /// Nil means that the client's credential identifies the agent.
    package var agent: String? { header("hypha-agent") ?? (isAuthenticated ? nil : name) }
}

/// Routes the messages whose subjects have a given prefix to an adapter, which handles each with an exchange.
package struct SubjectRoute: Sendable {
    package let prefix: [UInt8]
    /// Whether these messages are also delivered to ordinary subscribers of their subject, besides the adapter.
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
