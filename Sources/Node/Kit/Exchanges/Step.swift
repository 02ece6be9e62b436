import CRDT
import JSON

/// A request to the node's own API, as any client could send it.
///
/// Doors for other protocols do all their work with such requests. So they can do no more than their clients may, and a cluster
/// that another node has joined looks the same through each of them.
package struct APIRequest: Sendable {
    package let method: Method
    package let url: URLText
    package let body: JSONValue?
    /// Such as `If-Match`.
    package var headers: [(name: String, value: String)] = []

    init(_ method: Method, _ url: URLText, _ body: JSONValue?) {
        (self.method, self.url, self.body) = (method, url, body)
    }

    static func get(_ url: URLText) -> APIRequest { APIRequest(.get, url, nil) }
    static func delete(_ url: URLText) -> APIRequest { APIRequest(.delete, url, nil) }
    static func post(_ url: URLText, _ body: JSONValue? = nil) -> APIRequest { APIRequest(.post, url, body) }
    static func put(_ url: URLText, _ body: JSONValue) -> APIRequest { APIRequest(.put, url, body) }
    static func patch(_ url: URLText, _ body: JSONValue) -> APIRequest { APIRequest(.patch, url, body) }
}

/// What the node has answered.
package struct APIAnswer: Sendable {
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

    var isGood: Bool { status < 300 }
    /// Why it was refused.
    var message: String { body["message"]?.string ?? "the node answered with status \(status)" }
}

/// What a door does next with the request of a client. A door is a value without a clock, sockets or threads: whoever carries out
/// its steps has those.
package indirect enum Step: Sendable {
    /// Ask the node, for all of these at once, and go on with the answers in the same order.
    case ask([APIRequest], then: @Sendable ([APIAnswer]) -> Step)
    /// Send the client a message. The first one makes its answer an event stream.
    case send(JSONValue, then: @Sendable () -> Step)
    /// Send the NATS client a message on one of its subscriptions. No other client gets it.
    case publish(Publication, then: @Sendable () -> Step)
    /// Wait for a message of NATS or an event on a subject, at most so long; nil if none came. From the first such step on, all are kept
    /// until the exchange takes them.
    case listen(String, milliseconds: Int, then: @Sendable ([UInt8]?) -> Step)
    /// Find out whether the client is subscribed to a subject of its own.
    case isHeard(String, then: @Sendable (Bool) -> Step)
    /// Let something else begin for the same client, and go on.
    case beside(Step, then: @Sendable () -> Step)
    /// Go on after so many milliseconds.
    case pause(milliseconds: Int, then: @Sendable () -> Step)
    /// Send the last message, which is the whole answer if there was none before.
    case end(Ending)

    package struct Publication: Sendable {
        package let subject: String
        /// Where answers are wanted.
        package var reply = ""
        /// The subject that receivers see, if it is not the same.
        package var shown = ""
        /// From `NATS/1.0` to an empty line; empty for none.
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
        /// What the client has to send with further requests (`Mcp-Session-Id`).
        package var session: String?
        /// For clients of NATS: headers from `NATS/1.0` to an empty line; and whether nothing more is sent, not even an empty message.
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
    package var guarded: Step {
        guard case .end = self else { return self }
        return .ask(.get("/api/access/me")) { _ in self }
    }

    static func ask(_ request: APIRequest, then: @escaping @Sendable (APIAnswer) -> Step) -> Step {
        .ask([request]) { then($0[0]) }
    }
    static func end(_ body: JSONValue?, status: Int = 200) -> Step { .end(Ending(status: status, body: body)) }
    /// Ends without a word to a client of NATS.
    static var silence: Step { .end(Ending(isSilent: true)) }
}

/// The request of a client, as doors see it.
package struct DoorCall: Sendable {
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
    /// When it came, by the clock of `APIAnswer.atMs`.
    package var atMs: UInt64 = 0

    package init() {}

    /// Begins in the name of the agent that the request proves, unless it names another one; then, or without a proof, as `name`.
    func begin(
        as name: String, refuse: @escaping @Sendable (_ message: String) -> Step,
        _ answer: @escaping @Sendable (_ agent: String) -> Step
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

/// What a door makes of a request: who asks, and the first step.
package struct Exchange: Sendable {
    /// The agent in whose name the node is asked; nil for whom the client's proof names, else an operator.
    package var agent: String?
    /// It begins when those of the same client before it that are in order, too, have ended or paused.
    package let isInOrder: Bool
    package let first: Step

    init(_ agent: String?, isInOrder: Bool = false, _ first: Step) {
        (self.agent, self.isInOrder, self.first) = (agent, isInOrder, first)
    }
}

extension String {
    /// The text whose bytes stand in base64url or base64; nil if that is none.
    init?(base64: some StringProtocol) {
        guard let bytes = try? Base64URL.decode(any: String(base64)) else { return nil }
        self.init(validating: bytes, as: UTF8.self)
    }
}

extension JSONValue {
    /// The name of a capability, as agents describe them.
    var skillName: String { self["name"]?.string ?? self["taskName"]?.string ?? plain }
}
