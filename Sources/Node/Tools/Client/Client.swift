import Glibc
@_exported import JSON
import Synchronization
import Transport

/// A client of a Hypha cluster.
///
/// The client uses one node until that node fails or has no peer, and then moves to another. It retries a request until
/// ``retryTimeout`` has passed, but never if that could execute the request twice (see ``Request/Retry``). Every
/// request carries the causal tokens of earlier responses, so the client reads its own writes at any node.
///
/// Copies of a client share their connections, current node and causal tokens, and may be used from any task. Methods
/// throw ``APIError``, ``ConnectionError`` or `CancellationError`, and those for blobs also ``TransferError``.
public struct Client: Sendable {
    final class Shared: Sendable {
        let nodeIndex = Mutex(0)
        let clocks = Mutex(ClockSet())
        let singleCopies = Mutex(SingleCopies())
        /// The number of `Residence` objects.
        let residents = Mutex(0)
    }

    /// The values in which the requests of a client's copies differ.
    typealias Identity = (agent: String?, token: String?, traceparent: String?)

    /// The nodes of the cluster, in the order in which the client tries them.
    public let nodes: [NodeURL]
    /// The agent that the client acts as. If nil, the node uses the agent of the token.
    public var agent: String?
    /// The W3C trace context that every request carries. Events, chat messages and tasks keep it.
    public var traceparent: String?
    /// How long to keep retrying a request. With zero, each node is tried once.
    public var retryTimeout = Duration.seconds(60)
    /// How long to wait for a node that the client should not leave, if that is longer than ``retryTimeout``.
    package var leastPatience = Duration.zero
    /// Whether uploads belong to strict work. A majority must then store them, as it does the decision that refers to them.
    var uploadsForStrictWork = false
    /// How long one attempt may take. It must exceed the `wait_ms` of a long poll. An attempt at a node that has
    /// stopped responding altogether ends after about 10 s.
    public var requestTimeout = Duration.seconds(90)
    /// Receives errors that the client handles itself, such as a lost connection. Use it for logging.
    public var onError: @Sendable (any Error) -> Void = { _ in }
    /// Receives a warning when acknowledged writes have only one copy. By default, it is printed to standard error.
    public var onWarning: @Sendable (String) -> Void = { warning in
        let line = Array("warning: \(warning)\n".utf8)
        _ = Glibc.write(STDERR_FILENO, line, line.count)
    }

    private var token: String?
    private let tenant: String?
    private let pool: ConnectionPool
    let shared = Shared()

    var identity: Identity {
        get { (agent, token, traceparent) }
        set { (agent, token, traceparent) = newValue }
    }

    /// Creates a client without connecting.
    ///
    /// - Parameters:
    ///   - nodes: One or more nodes of the same cluster, in the order in which to try them; by default those of
    ///     `HYPHA_NODES`.
    ///   - token: A bearer token, which is sent to all of `nodes`.
    ///   - tenant: The tenant on whose behalf an operator acts.
    public init(
        nodes: [NodeURL] = NodeURL.configured, agent: String? = nil, token: String? = nil, tenant: String? = nil,
        trust: TLSTrust = .system(andFile: nil), connectTimeout: Duration = .seconds(3)
    ) {
        precondition(!nodes.isEmpty, "a client needs at least one node")
        (self.nodes, self.agent, self.token, self.tenant) = (nodes, agent, token, tenant)
        pool = ConnectionPool(trust: trust, connectTimeout: connectTimeout)
    }

    /// A copy that sends another token over the same connections.
    package func withToken(_ token: String) -> Client {
        var copy = self
        copy.token = token
        return copy
    }

    // MARK: - Requests

    /// Sends a request to any route and returns the JSON of its response.
    @discardableResult
    public func request(
        _ method: Request.Method, _ path: Path, body: JSONValue? = nil, retry: Request.Retry? = nil
    ) async throws -> JSONValue {
        try await send(Request(method, path, body: body, retry: retry)).json()
    }

    /// Sends a request and returns its response. A status other than 2xx is thrown as an ``APIError``.
    public func send(_ request: Request) async throws -> Response {
        var request = request
        if request.retry == .withIdempotencyKey { request.headers.append(("Idempotency-Key", Self.randomID())) }
        return try await sendPreferringPeer(request)
    }

    /// Makes one attempt at one node, and returns the response whatever its status.
    package func send(_ request: Request, to node: NodeURL) async throws -> Response {
        let clocks = shared.clocks.withLock { $0.entries }
        let response = try await send(request, to: node, after: clocks)
        guard response.status == 503, response.error.code == "clock_not_reached",
            clocks.contains(where: \.isOwn), Self.swarmPaths.contains(where: "\(request.path)".hasPrefix)
        else { return response }
        return try await send(request, to: node, after: clocks.filter { !$0.isOwn })
    }

    /// Reads of these paths continue in a partition, without the client's own writes on the other side.
    private static let swarmPaths = [
        "/api/agents", "/api/chats", "/api/presence", "/api/rankings", "/api/signals", "/api/votes",
    ]

    func send(_ request: Request, to node: NodeURL, after clocks: [ClockSet.Entry]) async throws -> Response {
        var request = request
        if !clocks.isEmpty { request.headers.append(("Hypha-Clock", clocks.map(\.token).joined(separator: ","))) }
        let deadline = ContinuousClock.now + requestTimeout
        let response = try await whileResponsive(node) { [request] in
            try await Response(start(request, at: node, until: deadline), until: deadline)
        }
        shared.clocks.withLock { $0.update(with: response, to: clocks, isRead: request.method == .get) }
        return response
    }

    /// Makes later requests wait until their node has replicated the writes that `clock` covers. Pass the
    /// ``Response/clock`` of another client to read that client's writes.
    public func observe(clock: String) { shared.clocks.withLock { $0.insert(clock, from: nil) } }

    /// Sends a request to one node and returns as soon as the response's head has arrived.
    package func start(
        _ request: Request, at node: NodeURL, until deadline: ContinuousClock.Instant
    ) async throws -> ResponseReader {
        let body = request.bytes ?? request.body?.encoded() ?? []
        var headers = [("Host", "\(node.target)")] + commonHeaders + request.headers.map { ($0.name, $0.value) }
        if request.body != nil { headers.append(("Content-Type", "application/json")) }
        if request.method != .get { headers.append(("Content-Length", "\(request.stream?.size ?? body.count)")) }
        let lines = ["\(request.method.rawValue) \(request.path) HTTP/1.1"] + headers.map { "\($0): \($1)" }
        let bytes = lines.flatMap(Self.encode(line:)) + Self.encode(line: "") + body
        return try await pool.send(
            bytes, followedBy: request.stream, to: node, mayResend: request.retry != .ifNotExecuted, until: deadline)
    }

    /// Performs the opening handshake of a WebSocket (RFC 6455, section 4.1).
    package func upgrade(_ path: String, at node: NodeURL) async throws -> ResponseReader {
        let key = WebSocketHandshake.key(Entropy.next(), Entropy.next())
        var request = Request(.get, Path(encoded: path))
        request.headers = [
            ("Upgrade", "websocket"), ("Connection", "Upgrade"), ("Sec-WebSocket-Version", "13"),
            ("Sec-WebSocket-Key", String(decoding: key, as: UTF8.self)),
        ]
        let deadline = ContinuousClock.now + min(requestTimeout, max(pool.connectTimeout, .seconds(10)))
        let reader = try await start(request, at: node, until: deadline)
        guard reader.head.status == 101 else { throw try await Response(reader, until: deadline).error }
        guard
            reader.header("sec-websocket-accept")?.utf8.elementsEqual(WebSocketHandshake.acceptValue(for: key)) == true
        else { throw ConnectionError(.invalidResponse, node, "Sec-WebSocket-Accept does not match the key") }
        return reader
    }

    private var commonHeaders: [(String, String)] {
        [
            ("Authorization", token.map { "Bearer \($0)" }), ("Hypha-Tenant", tenant),
            ("Hypha-Agent", agent?.percentEncoded), ("traceparent", traceparent),
        ]
        .compactMap { name, value in value.map { (name, $0) } }
    }

    /// Encodes one line of a request head. Drops embedded line breaks, so that no value can inject a header.
    private static func encode(line: String) -> [UInt8] { line.utf8.filter { $0 != 13 && $0 != 10 } + [13, 10] }

    package static func randomID() -> String { UUID(random: Entropy.next(), Entropy.next()).text }

    // MARK: - Failover

    package var currentNode: NodeURL { nodes[shared.nodeIndex.withLock { $0 }] }

    /// Runs `attempt` until it succeeds, as the table of retries says (`RetryRule`).
    package func withFailover<Value>(
        isIdempotent: Bool, _ attempt: @Sendable (NodeURL) async throws -> Value
    ) async throws -> Value {
        let began = ContinuousClock.now
        var (backoff, failures) = (Backoff(from: RetryRule.firstPause, to: RetryRule.longestPause), 0)
        while true {
            try Task.checkCancellation()
            let node = currentNode
            await resendSingleCopies(to: node)
            do {
                return try await attempt(node)
            } catch {
                let rule = RetryRule(for: error)
                if rule.changesNode {
                    advance(from: node)
                    failures += 1
                }
                let wanted = (rule.wait == .retryAfter ? (error as? APIError)?.retryAfter : nil) ?? .zero
                let isPatient = !rule.changesNode && .now + wanted < began + leastPatience
                let deadline = began + (isPatient ? max(retryTimeout, leastPatience) : retryTimeout)
                let isExhausted = (!rule.changesNode || failures >= nodes.count) && .now >= deadline
                guard rule.allowsRetry(isIdempotent: isIdempotent), !isExhausted else { throw error }
                onError(error)
                if rule.changesNode, !failures.isMultiple(of: nodes.count) { continue }
                try await Task.sleep(until: min(deadline, .now + wanted + backoff.next()))
            }
        }
    }

    /// Runs `work`, and cancels it with a timeout error if the node stops responding altogether.
    ///
    /// A long poll and a frozen node look the same on one connection. So while `work` takes long, the client requests
    /// `/health` on another connection. A refused probe proves nothing, because a node that is shutting down still
    /// finishes its requests.
    package func whileResponsive<Value: Sendable>(
        _ node: NodeURL, _ work: @escaping @Sendable () async throws -> Value
    ) async throws -> Value {
        try await withThrowingTaskGroup(of: Value.self) { group in
            group.addTask(operation: work)
            group.addTask {
                let interval = max(pool.connectTimeout, .seconds(5))
                while true {
                    try await Task.sleep(for: interval)
                    let began = ContinuousClock.now
                    let probe = try? await start(Request(.get, "/health"), at: node, until: began + interval)
                    if probe == nil, .now - began >= pool.connectTimeout {
                        throw ConnectionError(.timedOut, node, "no response")
                    }
                }
            }
            defer { group.cancelAll() }
            guard let value = try await group.next() else { throw CancellationError() }
            return value
        }
    }

    /// Reports a handled error, and moves to the next node if the error calls for that.
    func abandon(_ node: NodeURL, after error: any Error) {
        onError(error)
        if RetryRule(for: error).changesNode { advance(from: node) }
    }

    /// Moves to the next node if `node` is still the current one, so that concurrent failures advance the client only
    /// once.
    private func advance(from node: NodeURL) {
        let hasMoved = shared.nodeIndex.withLock { index in
            guard nodes[index] == node, nodes.count > 1 else { return false }
            index = (index + 1) % nodes.count
            return true
        }
        if hasMoved, shared.singleCopies.withLock({ $0.hasIrreplaceable(at: node) }) {
            onWarning("only \(node) has some writes that cannot be sent again; they are lost unless it returns")
        }
    }

    package static func isRetryable(_ error: any Error, isIdempotent: Bool) -> Bool {
        RetryRule(for: error).allowsRetry(isIdempotent: isIdempotent)
    }
}
