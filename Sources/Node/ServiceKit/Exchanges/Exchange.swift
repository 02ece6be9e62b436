import CRDT
import JSON

/// A request to the node's own API, as any client could send it.
///
/// Protocol adapters do all their work through these requests. An adapter therefore has no more rights than its client,
/// and every adapter shows the same view of the cluster.
package struct APIRequest: Sendable {
    package let method: Method
    package let url: URLText
    package let body: JSONValue?
    /// Additional request headers, such as `If-Match`.
    package var headers: [(name: String, value: String)] = []
    /// JSON that replaces `body`, for an adapter that must preserve its exact text.
    package var bytes: [UInt8]?
    /// Whether the response is wanted in `APIResponse.bytes` too.
    package var wantsBytes = false
    /// Whether this is an `upload` or a `download`. An adapter that passes on JSON cannot use those routes.
    package private(set) var carriesBlob = false

    /// The size limit of `upload` and `download`, whose bytes are held in memory.
    package static let maximumBlobBytes = 8 << 20

    package init(_ method: Method, _ url: URLText, _ body: JSONValue?) {
        (self.method, self.url, self.body) = (method, url, body)
    }

    package static func get(_ url: URLText) -> APIRequest { APIRequest(.get, url, nil) }
    package static func delete(_ url: URLText) -> APIRequest { APIRequest(.delete, url, nil) }
    package static func post(_ url: URLText, _ body: JSONValue? = nil) -> APIRequest { APIRequest(.post, url, body) }
    package static func put(_ url: URLText, _ body: JSONValue) -> APIRequest { APIRequest(.put, url, body) }
    package static func patch(_ url: URLText, _ body: JSONValue) -> APIRequest { APIRequest(.patch, url, body) }

    /// Stores bytes as a blob. The response's `body` is the reference.
    package static func upload(_ bytes: [UInt8], mediaType: String) -> APIRequest {
        var request = post("/api/blobs")
        (request.bytes, request.headers, request.carriesBlob) = (bytes, [("Content-Type", mediaType)], true)
        return request
    }

    /// Reads a blob into the response's `bytes`. `digest` is the field `$blob` of a reference.
    package static func download(_ digest: String) -> APIRequest {
        var request = get("/api/blobs/\(digest)")
        request.carriesBlob = true
        return request
    }
}

/// The node's response to an `APIRequest`.
package struct APIResponse: Sendable {
    package let status: Int
    /// Null if the response has no body.
    package let body: JSONValue
    /// The unparsed body, if the request has `wantsBytes` or is a `download`.
    package var bytes: [UInt8] = []
    /// The arrival time, in milliseconds of a monotonic clock.
    package let atMs: UInt64
    /// The values of the headers `ETag` (including its quotes) and `Hypha-Stamp`.
    package var tag: String?
    package var stamp: String?
    /// The cursor of the next page, if a list continues.
    package var cursor: String?

    package init(status: Int, body: JSONValue, atMs: UInt64) {
        (self.status, self.body, self.atMs) = (status, body, atMs)
    }

    package var isGood: Bool { status < 300 }
    /// Whether the subject of the request does not exist on this node (`ErrorCode.Category.absent`).
    package var isAbsent: Bool { status == 404 }
    /// The error message of a failed request.
    package var message: String { body["message"]?.string ?? "the node responded with status \(status)" }
}

/// An adapter's next step in handling a client's request.
///
/// An *exchange* is a chain of steps in continuation-passing style: each step names an action, and a closure that turns
/// its result into the next step. Adapters therefore need no clocks, sockets or threads. The server's
/// `AdapterExchanges` performs the actions, and a test can perform them directly.
package indirect enum ExchangeStep: Sendable {
    /// Send these requests to the node concurrently, and continue with the responses in the same order.
    case ask([APIRequest], then: @Sendable ([APIResponse]) -> ExchangeStep)
    /// Send the client a message. The first message turns the response into an event stream.
    case send(JSONValue, then: @Sendable () -> ExchangeStep)
    /// Send a publish-subscribe client a message on one of its subscriptions. No other client gets it.
    case publish(Publication, then: @Sendable () -> ExchangeStep)
    /// Start a concurrent exchange for the same client, and continue.
    case beside(ExchangeStep, then: @Sendable () -> ExchangeStep)
    /// Make all further requests on behalf of another agent.
    case acting(as: String, then: @Sendable () -> ExchangeStep)
    /// Continue after a delay.
    case pause(milliseconds: Int, then: @Sendable () -> ExchangeStep)
    /// Send the last message. It is the whole response if none was sent before.
    case end(Ending)

    package struct Publication: Sendable {
        package let subject: String
        package var reply = ""
        /// The header block of the protocol; empty for none.
        package var headers: [UInt8] = []
        package var payload: [UInt8]

        package init(subject: String, reply: String = "", headers: [UInt8] = [], payload: [UInt8]) {
            (self.subject, self.reply, self.headers, self.payload) = (subject, reply, headers, payload)
        }
    }

    package struct Ending: Sendable {
        package var status = 200
        /// Nil for a response without a body.
        package var body: JSONValue?
        /// Replaces `body` if the response is not JSON. `headers` must then name its `Content-Type`.
        package var bytes: [UInt8]?
        /// Headers of the HTTP response.
        package var headers: [(name: String, value: String)] = []
        /// Whether a publish-subscribe client gets no final message.
        package var isSilent = false

        package init(
            status: Int = 200, body: JSONValue? = nil, bytes: [UInt8]? = nil,
            headers: [(name: String, value: String)] = [],
            isSilent: Bool = false
        ) {
            (self.status, self.body, self.bytes) = (status, body, bytes)
            (self.headers, self.isSilent) = (headers, isSilent)
        }
    }

    /// This step, made to require authentication. A step that ends the exchange at once makes no API request, so
    /// nothing would check the client's credential. Such a step is preceded by `GET /api/access/me`.
    package var guarded: ExchangeStep {
        guard case .end = self else { return self }
        return .ask(.get("/api/access/me")) { _ in self }
    }

    package static func ask(_ request: APIRequest, then: @escaping @Sendable (APIResponse) -> ExchangeStep)
        -> ExchangeStep
    {
        .ask([request]) { then($0[0]) }
    }
    /// Sends several messages, one after the other.
    package static func send(each messages: ArraySlice<JSONValue>, then: @escaping @Sendable () -> Self) -> Self {
        guard let first = messages.first else { return then() }
        return .send(first) { .send(each: messages.dropFirst(), then: then) }
    }
    package static func end(_ body: JSONValue?, status: Int = 200) -> ExchangeStep {
        .end(Ending(status: status, body: body))
    }
    /// Ends the exchange without sending a message to the publish-subscribe client.
    package static var silence: ExchangeStep { .end(Ending(isSilent: true)) }
}

/// A client's HTTP request, in the form that adapters receive.
package struct AdapterCall: Sendable {
    package var body: [UInt8] = []
    /// The agent that the request names (`Hypha-Agent` or `?agent=`).
    package var agent: String?
    /// Whether the request carries a credential.
    package var isAuthenticated = false
    /// The node's `--public-url`, or else the URL that the client used, such as `http://127.0.0.1:5000`.
    package var base = ""
    /// Whether the client accepts event streams.
    package var acceptsStream = false
    /// The values of protocol-specific headers, by lower-case name.
    package var headers: [String: String] = [:]
    /// The arrival time, on the clock of `APIResponse.atMs`.
    package var atMs: UInt64 = 0
    package var version = ""
    /// See `NodeSettings.keepFinishedMs`.
    package var keepFinishedMs: UInt64 = 0
    /// A random UUID, for an adapter that must invent an id.
    package var uniqueID = ""

    package init() {}

    /// Determines the acting agent, and begins an exchange with the step that `answer` returns for it. If the request
    /// has a credential and names no agent, the agent is looked up with `GET /api/access/me`. Otherwise it is `name`.
    package func begin(
        as name: String, refuse: @escaping @Sendable (_ message: String) -> ExchangeStep,
        _ answer: @escaping @Sendable (_ agent: String) -> ExchangeStep
    ) -> Exchange {
        guard agent == nil, isAuthenticated else { return Exchange(name, answer(name)) }
        return Exchange(
            nil,
            .ask(.get("/api/access/me")) { known in
                guard known.isGood else { return refuse(known.message) }
                return answer(known.body["agent_id"]?.string ?? known.body["subject"]?.string ?? name)
            })
    }
}

/// An adapter's handling of one request: the acting agent and the first step.
package struct Exchange: Sendable {
    /// The agent on whose behalf requests are made. Nil means the credential's identity, or else an operator.
    package var agent: String?
    /// Whether this exchange starts only after the same client's earlier exchanges with this flag have ended or paused.
    /// This keeps the client's requests in the order in which it sent them.
    package let isInOrder: Bool
    package let first: ExchangeStep
    /// The name by which the same caller can cancel this exchange at this node, and the response that it then gets.
    package var cancellation: (name: String, response: JSONValue)?
    /// The name of the exchanges that this one cancels before it begins.
    package var cancels: String?

    package init(_ agent: String?, isInOrder: Bool = false, _ first: ExchangeStep) {
        (self.agent, self.isInOrder, self.first) = (agent, isInOrder, first)
    }
}

extension String {
    /// Decodes base64url or base64 text; nil if it is invalid.
    package init?(base64: some StringProtocol) {
        guard let bytes = try? Base64URL.decode(any: String(base64)) else { return nil }
        self.init(validating: bytes, as: UTF8.self)
    }
}

extension JSONValue {
    /// The name of a capability, which is given either as an object with a `name` or as a string.
    package var skillName: String { self["name"]?.string ?? plain }
}

/// A route of an adapter that is handled by an exchange of requests with the node's own API.
package struct ExchangeRoute: Sendable {
    package let operation: Operation
    /// The headers of its protocol, in lower case. A name that ends with `-` selects all headers with that prefix. They
    /// are passed in `AdapterCall.headers`.
    package let headers: [StaticString]
    package let begin: @Sendable (AdapterCall, RequestParameters) -> Exchange

    package init(
        _ operation: Operation, headers: [StaticString] = [],
        begin: @escaping @Sendable (AdapterCall, RequestParameters) -> Exchange
    ) { (self.operation, self.headers, self.begin) = (operation, headers, begin) }
}
