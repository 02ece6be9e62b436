import CRDT
import JSON

/// The protocol between a node and a model gateway (docs/internals/models.md).
///
/// A gateway opens a WebSocket to every node. Each binary message holds one or more frames: a type byte, the number of
/// the attempt as a varint, and a length-prefixed payload. An *attempt* is one request to one provider:
///
///     node                     gateway
///      │── offer, body… ─────────►│   parses and translates the request
///      │◄───────────── estimate ──│
///      │── start ────────────────►│   once limits and budgets allow it; only now is the provider called
///      │◄── keepAlive…, head ─────│   `head` waits for the first token, so the node can fall back until then
///      │◄── data…, end ───────────│
///
/// `end` may come at any point. The gateway sends it exactly once for each attempt, also after `cancel`. If the node may
/// have missed one that has a receipt, the gateway repeats it to all nodes, with the number 0.
package enum GatewayFrame: Sendable {
    // From the node.
    case offer(Offer)
    case body([UInt8])
    /// `outputTokens` is the length cap to add to the request, if any.
    case start(outputTokens: Int?)
    case cancel
    /// Requests an announcement with the models that providers list. Other gateways have calls at the `busy` servers.
    case listModels(busy: [Name])
    /// The response to `listServers`: the servers that other gateways are using.
    case serversInUse([Name: ServerTolerance])

    // From the gateway.
    /// Precedes a poll that no node has requested. It may also precede the first announcement.
    case listServers
    case announce(Announcement)
    /// The heartbeat, with the state of each provider by name.
    case status([Name: ProviderStatus])
    case estimate(Estimate)
    /// Requests more output for a stream that has outgrown the model's assumed maximum.
    case extend(tokens: TokenUsage)
    /// The most that a stream has used so far. The node charges it if it loses the gateway.
    case progress(TokenUsage)
    /// The headers are for the client if this frame begins its response.
    case keepAlive(headers: [Name: String])
    case head(Head)
    case data([UInt8])
    case end(Ending)

    /// The most bytes in one `body` or `data` frame.
    package static let maximumPieceBytes = 256 << 10
    /// The longest time between two `status` frames.
    package static let heartbeatMs = 500

    /// The `data` frames for a part of a response.
    package static func pieces(of bytes: [UInt8]) -> [GatewayFrame] {
        stride(from: 0, to: bytes.count, by: maximumPieceBytes).map {
            .data(Array(bytes[$0...].prefix(maximumPieceBytes)))
        }
    }

    package func encode(attempt: UInt64, into out: inout [UInt8]) {
        let (type, payload): (UInt8, [UInt8]) =
            switch self {
            case .offer(let offer): (1, offer.encoded())
            case .body(let bytes): (2, bytes)
            case .start(let tokens): (3, tokens?.encoded() ?? [])
            case .cancel: (4, [])
            case .listModels(let busy): (5, JSONType.list(of: .name).encoded(busy))
            case .announce(let announcement): (6, announcement.encoded())
            case .status(let providers): (7, ProviderStatus.byName.encoded(providers))
            case .estimate(let estimate): (8, estimate.encoded())
            case .keepAlive(let headers): (9, headers.isEmpty ? [] : JSONType.map(of: .shortText).encoded(headers))
            case .head(let head): (10, head.encoded())
            case .data(let bytes): (11, bytes)
            case .end(let ending): (12, ending.encoded())
            case .extend(let tokens): (13, tokens.encoded())
            case .progress(let usage): (14, usage.encoded())
            case .listServers: (15, [])
            case .serversInUse(let servers): (16, ServerTolerance.byServer.encoded(servers))
            }
        out.append(type)
        out.append(varint: attempt)
        out.append(varint: UInt64(payload.count))
        out += payload
    }

    /// Decodes the frames of one message. Throws 400 if any is malformed.
    package static func decode(_ message: RawSpan) throws(NodeError) -> [(attempt: UInt64, frame: GatewayFrame)] {
        var (cursor, frames) = (ByteCursor(message), [(attempt: UInt64, frame: GatewayFrame)]())
        while cursor.remaining > 0 {
            guard let type = try? cursor.u8(message), let attempt = try? cursor.varint(message),
                let range = try? cursor.block(message, limit: message.byteCount)
            else { throw .invalid("a frame is truncated") }
            frames.append((attempt, try GatewayFrame(type, message.extracting(range).array)))
        }
        return frames
    }

    private init(_ type: UInt8, _ payload: [UInt8]) throws(NodeError) {
        func read<Value>(_ type: JSONType<Value>) throws(NodeError) -> Value {
            try type.read(JSONValue(request: payload.span.bytes), .stored)
        }
        switch type {
        case 1: self = .offer(try read(.record))
        case 2: self = .body(payload)
        case 3: self = .start(outputTokens: payload.isEmpty ? nil : try read(.count))
        case 4: self = .cancel
        case 5: self = .listModels(busy: try read(.list(of: .name)))
        case 6: self = .announce(try read(.record))
        case 7: self = .status(try read(ProviderStatus.byName))
        case 8: self = .estimate(try read(.record))
        case 9: self = .keepAlive(headers: payload.isEmpty ? [:] : try read(.map(of: .shortText)))
        case 10: self = .head(try read(.record))
        case 11: self = .data(payload)
        case 12: self = .end(try read(.record))
        case 13: self = .extend(tokens: try read(.record))
        case 14: self = .progress(try read(.record))
        case 15: self = .listServers
        case 16: self = .serversInUse(try read(ServerTolerance.byServer))
        default: throw .invalid("unknown frame type \(type)")
        }
    }
}

// MARK: - Attempts

extension GatewayFrame {
    package struct Offer: JSONRecord {
        package var endpoint = ModelEndpoint.chat
        package var route = ModelRoute()
        package var contentType = ""
        /// The client's values for `ModelEndpoint.featureHeaders`.
        package var headers: [Name: String] = [:]
        /// Whether the request has the query `beta=true` of Anthropic's clients.
        package var isBeta = false
        /// Whether a budget covers the call.
        package var isBudgeted = false
        /// The total size of the `body` frames that follow.
        package var bodyBytes = 0
        /// The name in the request.
        package var model: Name = ""
        /// Empty unless the caller is in a tenant, or uses the Responses API.
        package var account = ResponseAccount()
        /// The tenant, and the caller's owner or, without a credential, its agent. Processor time is shared by it.
        package var caller = ""
        /// If set, there is no body, estimate or `start`, and the gateway responds at once.
        package var lookup: ResponseLookup?

        package static let fields: [JSONField<Self>] = [
            .required("endpoint", \.endpoint, .choice), .inline(\.route), .field("type", \.contentType, .text),
            .field("headers", \.headers, .map(of: .text)), .flag("beta", \.isBeta),
            .required("requested", \.model, .name), .field("account", \.account, .record),
            .field("caller", \.caller, .text), .ifSet("lookup", \.lookup, .record),
            .flag("budgeted", \.isBudgeted),
            .required("bytes", \.bodyBytes, .integer(0...ModelEndpoint.maximumBodyBytes)),
        ]

        package init() {}
    }

    /// The most tokens that a request is expected to use.
    package struct Estimate: JSONRecord {
        /// The part of a request that decides its reservation.
        package enum Basis: String, CaseIterable, Sendable { case text, reference, compaction, tools }

        package var basis = Basis.text
        /// The input that budgets reserve beyond `inputTokens`, for the densest text and for hosted tools.
        package var marginTokens = 0
        /// For each choice: the length that the provider may reach unless `outputTokens` is sent as a cap.
        package var uncappedTokens: Int?
        package var inputTokens = 0
        /// For each choice: the request's own limit or, if `needsCap`, the most that the model is assumed to write.
        package var outputTokens = 0
        package var choices = 1
        /// Whether the request does not limit its output.
        package var needsCap = false
        /// The likely size of the prompt.
        package var typicalInputTokens = 0
        /// Whether the provider may finish and bill the call although its connection is closed.
        package var outlivesConnection = false
        /// Under a budget, a secret with which the gateway can report the usage at any node.
        package var receipt: Name?
        /// The provider's names of the further models that the request may run, such as advisors and fallbacks.
        package var otherModels: [Name] = []
        /// The most that those models may use, beside the tokens of the requested one.
        package var otherTokens = TokenUsage()

        /// The tokens of the call if each choice has this length.
        package func tokens(length: Int) -> TokenUsage {
            TokenUsage(
                promptTokens: min(inputTokens + marginTokens + otherTokens.promptTokens, TokenUsage.range.upperBound),
                completionTokens: length * choices + otherTokens.completionTokens)
        }

        package static let maximumChoices = 1_024, maximumOtherModels = 16
        package static let fields: [JSONField<Self>] = [
            .field("input", \.inputTokens, TokenUsage.count), .field("output", \.outputTokens, TokenUsage.count),
            .field("choices", \.choices, .integer(1...maximumChoices)), .flag("needs_cap", \.needsCap),
            .field("typical", \.typicalInputTokens, TokenUsage.count), .flag("outlives", \.outlivesConnection),
            .ifSet("receipt", \.receipt, .name),
            .field("basis", \.basis, .choice), .field("margin", \.marginTokens, TokenUsage.count),
            .ifSet("uncapped", \.uncappedTokens, TokenUsage.count),
            .field("others", \.otherModels, .list(of: .name, count: 0...maximumOtherModels)).omitting(json: "[]"),
            .field("other_tokens", \.otherTokens, .record),
        ]

        package init() {}
    }

    /// The start of the response for the client.
    package struct Head: JSONRecord {
        package var status = 200
        package var contentType = "application/json"
        package var headers: [Name: String] = [:]
        /// Whether `data` frames go to the client as they arrive. Otherwise the node collects them until `end`.
        package var isStream = false

        package static let fields: [JSONField<Self>] = [
            .field("status", \.status, .integer(200...599)), .field("type", \.contentType, .shortText),
            .field("headers", \.headers, .map(of: .shortText)), .flag("stream", \.isStream),
        ]

        package init() {}

        package static let eventStream = {
            var head = Head()
            (head.contentType, head.isStream) = ("text/event-stream; charset=utf-8", true)
            return head
        }()
    }

    package struct Ending: JSONRecord {
        /// Nil if the provider cannot have billed anything.
        package var usage: TokenUsage?
        /// Whether the gateway has estimated `usage`, because the provider reported none.
        package var isEstimated = false
        /// For an estimate, the most that the provider may have billed; nil if that is all that the request allows.
        package var bound: TokenUsage?
        /// Nil if the response is complete.
        package var failure: AttemptFailure?
        /// That of the estimate.
        package var receipt: Name?
        /// The parts of `usage` that the provider attributes to other models than the route's.
        package var otherUsage: [Name: TokenUsage] = [:]

        package static let fields: [JSONField<Self>] = [
            .ifSet("usage", \.usage, .record), .flag("estimated", \.isEstimated), .ifSet("bound", \.bound, .record),
            .ifSet("failure", \.failure, .record), .ifSet("receipt", \.receipt, .name),
            .field("others", \.otherUsage, .map(of: .record, atMost: Estimate.maximumOtherModels)).omitting(json: "{}"),
        ]

        package init() {}
    }
}

/// The reason why a provider has not delivered a complete response.
package struct AttemptFailure: Error, JSONRecord {
    package enum Kind: String, CaseIterable, Sendable {
        /// All slots of the provider are taken. The call waits for one, or uses another route.
        case busy
        /// The request is wrong for every provider.
        case invalid
        /// The request has no translation into the provider's dialect.
        case unsupported
        /// The provider does not serve this call, and will not on a retry.
        case refused
        /// A retry may succeed.
        case transient
    }

    package var kind = Kind.transient
    /// The provider's HTTP status; 0 if it sent none.
    package var status = 0
    package var message = ""
    package var retryAfterMs: Int?
    /// The provider's own error, if clients act on its code. They receive it if no other route succeeds.
    package var response: JSONValue?

    package static let fields: [JSONField<Self>] = [
        .required("kind", \.kind, .choice), .field("status", \.status, .integer(0...999)),
        .field("message", \.message, .text), .ifSet("retry_after_ms", \.retryAfterMs, .integer(0...60_000)),
        .ifSet("response", \.response, .json),
    ]

    package init() {}

    package init(_ kind: Kind, _ message: String, status: Int = 0) {
        (self.kind, self.message, self.status) = (kind, message, status)
    }
}

/// The tokens of one model call. The cached and the cache-write tokens are parts of `promptTokens`.
package struct TokenUsage: Equatable, JSONRecord {
    package var promptTokens = 0, completionTokens = 0, cachedTokens = 0, cacheWriteTokens = 0

    /// The valid counts. Sums of many of them still fit an `Int`.
    package static let range = 0...1 << 40
    static let count = JSONType<Int>.integer(range)
    package static let fields: [JSONField<Self>] = [
        .field("prompt_tokens", \.promptTokens, count), .field("completion_tokens", \.completionTokens, count),
        .field("cached_tokens", \.cachedTokens, count, "The prompt tokens that were read from the provider's cache.")
            .omitting(json: "0"),
        .field("cache_write_tokens", \.cacheWriteTokens, count, "The prompt tokens that were written to that cache.")
            .omitting(json: "0"),
    ]

    package init() {}

    package init(promptTokens: Int, completionTokens: Int) {
        (self.promptTokens, self.completionTokens) = (promptTokens, completionTokens)
    }

    package var total: Int { promptTokens + completionTokens }

    /// Combines each count with that of another usage, and keeps the results valid.
    package func combined(with other: TokenUsage, by operation: (Int, Int) -> Int) -> TokenUsage {
        var result = self
        for count in [\Self.promptTokens, \.completionTokens, \.cachedTokens, \.cacheWriteTokens] {
            let value = operation(self[keyPath: count], other[keyPath: count])
            result[keyPath: count] = min(max(value, 0), Self.range.upperBound)
        }
        return result
    }
}

// MARK: - Announcements

/// One model at one provider.
package struct ModelRoute: Hashable, JSONRecord, CustomStringConvertible {
    /// As a name, it matches every model that has no route of its own. As a model, it is the requested name.
    package static let wildcard: Name = "*"

    package var provider: Name = "", model: Name = ""

    package static let fields: [JSONField<Self>] = [
        .required("provider", \.provider, .name), .required("model", \.model, .name),
    ]

    package init() {}

    package init(provider: Name, model: Name) { (self.provider, self.model) = (provider, model) }

    package var description: String { "\(provider)/\(model)" }
}

/// The models that a gateway serves.
package struct Announcement: JSONRecord {
    package struct Retry: JSONRecord {
        /// How often each route is tried, and the pauses before the second and later rounds.
        package var attempts = 3, delaysMs = [500, 2_000]

        package static let fields: [JSONField<Self>] = [
            .field("attempts", \.attempts, .integer(1...10)),
            .field("delays_ms", \.delaysMs, .list(of: .integer(0...60_000), count: 0...10)),
        ]

        package init() {}
    }

    /// The limit on names in each of `models`, `pooled` and `listed`.
    package static let maximumModels = 1_000

    package var name: Name = ""
    /// The routes for each name, the preferred one first.
    package var models: [Name: [ModelRoute]] = [:]
    /// The discovered models. Their routes are all of the first rank.
    package var pooled: [Name: [ModelRoute]] = [:]
    /// The models that the providers of wildcard routes list; nil except in the response to `listModels`.
    package var listed: [Name]?
    /// For each provider whose wildcard route takes only the models that it lists: these models.
    package var wildcardLimits: [Name: [Name]] = [:]
    /// The providers with discovery whose models are unknown, because they have not listed them yet.
    package var undiscovered: [Name] = []
    package var retry = Retry()
    /// For each provider, 16 hexadecimal digits that identify its server at all gateways and across restarts.
    package var servers: [Name: Name] = [:]
    /// Whether `listModels` may add to `pooled`.
    package var discovers = false
    /// When the gateway has started, by its own clock.
    package var startedMs = 0

    private static let routes = JSONType<[Name: [ModelRoute]]>.map(
        of: .list(of: .record, count: 0...128), atMost: maximumModels)

    package static let fields: [JSONField<Self>] = [
        .required("name", \.name, .name), .field("models", \.models, routes), .field("pooled", \.pooled, routes),
        .ifSet("listed", \.listed, .list(of: .name, count: 0...maximumModels)), .field("retry", \.retry, .record),
        .field("servers", \.servers, .map(of: .name(bytes: 16...16), atMost: 64)), .flag("discovers", \.discovers),
        .field("started_ms", \.startedMs, .integer(0...1 << 52)),
        .field("limits", \.wildcardLimits, .map(of: .list(of: .name, count: 0...maximumModels), atMost: 64)),
        .field("undiscovered", \.undiscovered, .list(of: .name, count: 0...64)),
    ]

    package init() {}

    /// Whether any of its providers is asked for its models.
    package var hasLists: Bool { discovers || models[ModelRoute.wildcard] != nil }

    /// Whether a list has a model, or a dated version of it. Anthropic lists `NAME-YYYYMMDD`, and also takes `NAME`.
    package static func list(_ models: [Name], has model: Name) -> Bool {
        models.contains { listed in
            guard let rest = listed.text.dropping(prefix: model.text) else { return false }
            return rest.isEmpty || rest.utf8.count == 9 && rest.hasPrefix("-2") && UInt32(rest.dropFirst()) != nil
        }
    }
}

/// The effect of a request on a server's running calls, as far as its list of models reveals the software.
package enum ServerTolerance: String, CaseIterable, Comparable, Sendable {
    case unknown
    /// Ollama, llama.cpp, vLLM and SGLang. A server without models has no calls either.
    case concurrent
    /// By default, llama-cpp-python ends a stream as soon as another request arrives.
    case interrupting

    static let byServer = JSONType<[Name: ServerTolerance]>.map(of: .choice)

    /// If gateways disagree, the later case holds.
    package static func < (a: Self, b: Self) -> Bool { a != b && (a == .unknown || b == .interrupting) }
}

package struct ProviderStatus: Equatable, JSONRecord {
    /// Among routes of the same rank, a higher priority is preferred.
    package var priority = 0
    /// The most concurrent calls; nil for no limit.
    package var concurrency: Int?
    /// The running calls, except those from the node that receives this status.
    package var otherCalls = 0
    /// Whether the provider's server cannot be reached. It is then tried last.
    package var isFailing = false
    /// Whether the gateway takes no new calls. They go to other gateways, or wait for its successor.
    package var isStopping = false
    package var tolerance = ServerTolerance.unknown
    /// Whether a call at the server has just ended, so that the next may begin before the next status.
    package var wasJustUsed = false
    /// The number of polls to which the provider has responded; nil without discovery.
    package var polls: Int?

    static let byName = JSONType<[Name: ProviderStatus]>.map(of: .record)
    package static let fields: [JSONField<Self>] = [
        .field("priority", \.priority, .integer(-1_000...1_000)),
        .ifSet("concurrency", \.concurrency, .integer(1...100_000)),
        .field("calls", \.otherCalls, .integer(0...1 << 30)), .flag("failing", \.isFailing),
        .flag("stopping", \.isStopping), .field("tolerance", \.tolerance, .choice), .flag("used", \.wasJustUsed),
        .ifSet("polls", \.polls, .count),
    ]

    package init() {}
}
