import CRDT
import JSON

/// A request to the node's own API, as any client could send it.
///
/// Adapters for other protocols do all their work with such requests. So they can do no more than their clients may, and a cluster
/// that another node has joined looks the same through each of them.
package struct APIRequest: Sendable {
    package let method: Method
    package let url: URLText
    package let body: JSONValue?
    /// Such as `If-Match`.
    package var headers: [(name: String, value: String)] = []

    package init(_ method: Method, _ url: URLText, _ body: JSONValue?) {
        (self.method, self.url, self.body) = (method, url, body)
    }

    package static func get(_ url: URLText) -> APIRequest { APIRequest(.get, url, nil) }
    package static func delete(_ url: URLText) -> APIRequest { APIRequest(.delete, url, nil) }
    package static func post(_ url: URLText, _ body: JSONValue? = nil) -> APIRequest { APIRequest(.post, url, body) }
    package static func put(_ url: URLText, _ body: JSONValue) -> APIRequest { APIRequest(.put, url, body) }
    package static func patch(_ url: URLText, _ body: JSONValue) -> APIRequest { APIRequest(.patch, url, body) }
}

/// What the node has answered.
package struct APIResponse: Sendable {
    package let status: Int
    /// Null if there is none.
    package let body: JSONValue
    /// When it came, in milliseconds of a clock that never runs backwards.
    package let atMs: UInt64
    /// `ETag`, with its quotes, and `Hypha-Stamp`.
    package var tag: String?
    package var stamp: String?

    package init(status: Int, body: JSONValue, atMs: UInt64) {
        (self.status, self.body, self.atMs) = (status, body, atMs)
    }

    package var isGood: Bool { status < 300 }
    /// Why it was refused.
    package var message: String { body["message"]?.string ?? "the node answered with status \(status)" }
}

/// What an adapter does next with the request of a client. An adapter is a value without a clock, sockets or threads: whoever carries out
/// its steps has those.
package indirect enum ExchangeStep: Sendable {
    /// Ask the node, for all of these at once, and go on with the answers in the same order.
    case ask([APIRequest], then: @Sendable ([APIResponse]) -> ExchangeStep)
    /// Send the client a message. The first one makes its answer an event stream.
    case send(JSONValue, then: @Sendable () -> ExchangeStep)
    /// Send a publish-subscribe client a message on one of its subscriptions. No other client gets it.
    case publish(Publication, then: @Sendable () -> ExchangeStep)
    /// Wait for a message or an event on a subject, at most so long; nil if none came. From the first such step on, all are kept
    /// until the exchange takes them.
    case listen(String, milliseconds: Int, then: @Sendable ([UInt8]?) -> ExchangeStep)
    /// Find out whether the client is subscribed to a subject of its own.
    case isHeard(String, then: @Sendable (Bool) -> ExchangeStep)
    /// Let something else begin for the same client, and go on.
    case beside(ExchangeStep, then: @Sendable () -> ExchangeStep)
    /// Go on after so many milliseconds.
    case pause(milliseconds: Int, then: @Sendable () -> ExchangeStep)
    /// Send the last message, which is the whole answer if there was none before.
    case end(Ending)

    package struct Publication: Sendable {
        package let subject: String
        /// Where answers are wanted.
        package var reply = ""
        /// The subject that receivers see, if it is not the same.
        package var shown = ""
        /// The header block of the protocol; empty for none.
        package var headers = ""
        package var payload: [UInt8]

        package init(
            subject: String, reply: String = "", shown: String = "", headers: String = "",
            payload: [UInt8]
        ) {
            (self.subject, self.reply, self.shown) = (subject, reply, shown)
            (self.headers, self.payload) = (headers, payload)
        }
    }

    package struct Ending: Sendable {
        package var status = 200
        /// Nil for an answer without a body.
        package var body: JSONValue?
        /// What the client has to send with further requests.
        package var session: String?
        /// For publish-subscribe clients: the header block, and whether nothing more is sent, not even an empty message.
        package var headers = ""
        package var isSilent = false

        package init(
            status: Int = 200, body: JSONValue? = nil, session: String? = nil, headers: String = "",
            isSilent: Bool = false
        ) {
            (self.status, self.body, self.session) = (status, body, session)
            (self.headers, self.isSilent) = (headers, isSilent)
        }
    }

    /// The same, but nobody is told anything whom the node does not know.
    package var guarded: ExchangeStep {
        guard case .end = self else { return self }
        return .ask(.get("/api/access/me")) { _ in self }
    }

    package static func ask(_ request: APIRequest, then: @escaping @Sendable (APIResponse) -> ExchangeStep)
        -> ExchangeStep
    {
        .ask([request]) { then($0[0]) }
    }
    package static func end(_ body: JSONValue?, status: Int = 200) -> ExchangeStep {
        .end(Ending(status: status, body: body))
    }
    /// Ends without a message to a publish-subscribe client.
    package static var silence: ExchangeStep { .end(Ending(isSilent: true)) }
}

/// The request of a client, as adapters see it.
package struct AdapterCall: Sendable {
    package var body: [UInt8] = []
    /// The agent that the request names (`Hypha-Agent` or `?agent=`).
    package var agent: String?
    /// It brings a proof of who sends it.
    package var isProven = false
    /// How the client reaches this node, such as `http://127.0.0.1:5000`.
    package var base = ""
    /// The client takes event streams.
    package var acceptsStream = false
    /// The values of the headers that protocols add, by their names in lower case.
    package var headers: [String: String] = [:]
    /// When it came, by the clock of `APIResponse.atMs`.
    package var atMs: UInt64 = 0
    /// The version of this node.
    package var version = ""

    package init() {}

    /// Begins in the name of the agent that the request proves, unless it names another one; then, or without a proof, as `name`.
    package func begin(
        as name: String, refuse: @escaping @Sendable (_ message: String) -> ExchangeStep,
        _ answer: @escaping @Sendable (_ agent: String) -> ExchangeStep
    ) -> Exchange {
        guard agent == nil, isProven else { return Exchange(name, answer(name)) }
        return Exchange(
            nil,
            .ask(.get("/api/access/me")) { known in
                guard known.isGood else { return refuse(known.message) }
                return answer(known.body["agent"]?.string ?? known.body["subject"]?.string ?? name)
            })
    }
}

/// What an adapter makes of a request: who asks, and the first step.
package struct Exchange: Sendable {
    /// The agent in whose name the node is asked; nil for whom the client's proof names, else an operator.
    package var agent: String?
    /// It begins when those of the same client before it that are in order, too, have ended or paused.
    package let isInOrder: Bool
    package let first: ExchangeStep

    package init(_ agent: String?, isInOrder: Bool = false, _ first: ExchangeStep) {
        (self.agent, self.isInOrder, self.first) = (agent, isInOrder, first)
    }
}

extension String {
    /// The text whose bytes stand in base64url or base64; nil if that is none.
    package init?(base64: some StringProtocol) {
        guard let bytes = try? Base64URL.decode(any: String(base64)) else { return nil }
        self.init(validating: bytes, as: UTF8.self)
    }
}

extension JSONValue {
    /// The name of a capability, as agents describe them.
    package var skillName: String { self["name"]?.string ?? self["taskName"]?.string ?? plain }
}

/// A route of an adapter that is handled by an exchange of requests with the node's own API.
package struct ExchangeRoute: Sendable {
    package let operation: Operation
    /// The headers of its protocol, in lower case. They are passed in `AdapterCall.headers`.
    package let headers: [StaticString]
    package let begin: @Sendable (AdapterCall, RequestParameters) -> Exchange

    package init(
        _ operation: Operation, headers: [StaticString] = [],
        begin: @escaping @Sendable (AdapterCall, RequestParameters) -> Exchange
    ) { (self.operation, self.headers, self.begin) = (operation, headers, begin) }
}
