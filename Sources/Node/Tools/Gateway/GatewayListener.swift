import CLISupport
import Glibc
import HyphaClient
import JSON
import ModelAPI
import Synchronization
import Transport

/// The gateway's own endpoint: a reverse proxy to the model routes of the first node that accepts the call.
///
/// It gives clients one address that outlives any node. The node authorizes and routes the call like any other, with
/// the client's own credential. Before the gateway buffers a large body, it has a node check that credential.
final class GatewayListener: ClientHandler {
    /// A part of a node's response.
    private enum Output: Sendable {
        case response(Int, [(name: String, value: String)], [UInt8])
        case head([(name: String, value: String)])
        case chunk([UInt8])
        case end(isComplete: Bool)
        /// The response to the request that checks a credential.
        case verdict(ModelKey, ModelEndpoint, status: Int, ClientAccount?, body: [UInt8])
    }

    /// Passes outputs from the calls' tasks to the event loop.
    private final class Outbox: Sendable {
        private let outputs = Mutex<[(ConnectionID, Output)]>([])
        private let waker: EventLoop.Waker

        init(_ waker: EventLoop.Waker) { self.waker = waker }

        func put(_ output: Output, for connection: ConnectionID) {
            outputs.withLock { $0.append((connection, output)) }
            waker.wake()
        }

        func take() -> [(ConnectionID, Output)] { outputs.withLock { exchange(&$0, with: []) } }
    }

    private static let requestHeaders =
        ["authorization", "x-api-key", "content-type", "hypha-agent", "hypha-tenant", "hypha-clock", "cache-control"]
        + ModelEndpoint.featureHeaders
    /// The headers of a node's response that the gateway's server writes itself.
    private static let ownHeaders: Set = [
        "content-length", "transfer-encoding", "connection", "date", "cache-control", "x-accel-buffering",
        "x-content-type-options",
    ]

    private let loop: EventLoop
    private let gateway: ModelGateway
    private let outbox: Outbox
    private let pool = ConnectionPool(trust: Login.trust, connectTimeout: .seconds(2))
    private var server: ClientServer!
    private var calls: [ConnectionID: (task: Task<Void, Never>, key: ModelKey, bytes: Int)] = [:]
    private var accepted = AcceptedKeys()
    private(set) var port: UInt16 = 0, url = ""

    init(_ gateway: ModelGateway, _ options: GatewayOptions) throws {
        loop = try EventLoop()
        (self.gateway, outbox) = (gateway, Outbox(loop.waker))
        // This comes before any thread is started, because threads inherit the signal mask.
        try loop.onSignals([SIGINT, SIGTERM]) { [unowned self] _ in stop() }
        loop.onWake = { [unowned self] in flush() }
        var settings = ClientSettings()
        settings.request = HTTPParser.Limits(head: 32 << 10, body: ModelEndpoint.maximumBodyBytes)
        // A call also needs a descriptor for its node and one for its provider.
        settings.connections = min(10_000, max(64, ResourceLimits.raiseOpenDescriptors() / 3))
        // This includes the bodies of open calls, which are kept for a retry at another node.
        settings.totalInputBytes = 256 << 20
        server = ClientServer(loop, handler: self, settings: settings)
        let address = try options.address.resolve()[0]
        guard options.tlsKey.isEmpty == options.tlsCertificate.isEmpty else {
            throw Problem("give both --tls-cert and --tls-key")
        }
        guard address.isLoopback || !options.tlsKey.isEmpty || options.isInsecure else {
            throw Problem(
                "--http \(options.address) would send tokens and prompts in clear text; give --tls-cert and --tls-key, or "
                    + "--insecure. Clients on other machines can also call any node, which needs neither")
        }
        let files = { [options.tlsCertificate, options.tlsKey].map { try? ProcessEnvironment.current.readFile($0) } }
        let load = { try TLSIdentity(OpenSSL.shared.get(), certificate: options.tlsCertificate, key: options.tlsKey) }
        let identity = options.tlsKey.isEmpty ? nil : try load()
        if identity != nil {
            // Pick up a renewed certificate. While only one of its two files is new, loading fails and the old one stays.
            var loaded = files()
            loop.deadline = 0
            loop.onDeadline = { [unowned self] now in
                loop.deadline = now + 2_000_000
                guard case let current = files(), current != loaded else { return }
                loaded = current
                do { server.use(try load()) } catch { printError("still using the old TLS certificate: \(error)") }
            }
        }
        port = try server.listen(on: address, as: identity).port
        url = "http\(identity == nil ? "" : "s")://\(HostPort(host: options.address.host, port: port))"
    }

    func run() { loop.run() }

    private var isIdle: Bool { calls.isEmpty && gateway.providers.isIdle }

    private func stop() {
        if gateway.isServing, !isIdle {
            printError("running calls have \(Shutdown.drainSeconds) seconds to finish; a second signal stops them")
        }
        gateway.providers.stop()
        gateway.shutdown.withLock { $0.signal(now: .now) }
        loop.deadline = 0
        loop.onDeadline = { [unowned self] now in
            loop.deadline = now + 50_000
            let (isIdle, awaitsUsage) = (isIdle, gateway.unstoppableCalls.load(ordering: .relaxed) > 0)
            gateway.shutdown.withLock { $0.tick(isIdle: isIdle, awaitsUsage: awaitsUsage, now: .now) }
            if gateway.shutdown.withLock({ $0 == .complete }) { loop.stop() }
        }
    }

    // MARK: - Requests

    func admit(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> BodyPlan? {
        let path = bytes.text(head.path.range)
        let endpoint = ModelEndpoint.allCases.first { $0.path == path }
        do throws(NodeError) {
            guard head.method == .post, let endpoint else { throw Self.unknownRoute(path) }
            let key = try check(connection, head, bytes)
            if accepted.account(of: key, now: loop.now) != nil { return .collect }
            // The list of models needs the same grant as a call.
            var headers = headers(connection, head, bytes)
            headers["cache-control"] = "only-if-cached"
            let probe = Forwarded(
                line: "GET \(ModelEndpoint.listPath)", headers: headers, body: [],
                endpoint: endpoint)
            let (nodes, pool, outbox) = (gateway.nodes, pool, outbox)
            Task.detached {
                await probe.relay(nodes, pool) { output in
                    guard case .response(let status, let headers, let body) = output else { return }
                    outbox.put(
                        .verdict(key, endpoint, status: status, ClientAccount(in: headers), body: body), for: connection
                    )
                }
            }
            return nil
        } catch {
            return Self.refusal(error, endpoint ?? .chat)
        }
    }

    private static func unknownRoute(_ path: String) -> NodeError {
        NodeError(.unknownRoute, "\(path.shown) is not a path for models, such as POST /v1/chat/completions")
    }

    private static func refusal(_ error: NodeError, _ endpoint: ModelEndpoint) -> BodyPlan {
        let headers = HTTPHeaderLines(error.status == 401 ? [("WWW-Authenticate", "Bearer")] : [])
        return .refuse(status: error.status, headers: headers, body: endpoint.errorBody(error).encoded())
    }

    /// The error in a node's response, which has OpenAI's shape.
    private static func error(in body: [UInt8]) -> NodeError {
        let error = (try? JSONValue(body))?["error"]
        return NodeError(
            error?["code"]?.string.flatMap { ErrorCode(rawValue: $0) } ?? .unavailable,
            error?["message"]?.string ?? "no node has checked the API key; retry later")
    }

    private func note(_ key: ModelKey, status: Int, _ account: ClientAccount?, of connection: ConnectionID) {
        accepted.note(key, status: status, account, now: loop.now)
        if status == 200, let account { server.assign(connection, to: account) }
    }

    private func headers(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> [Name: String] {
        var headers: [Name: String] = [:]
        for name in Self.requestHeaders { headers[Name(name)] = head.values(of: name, in: bytes) }
        headers["x-forwarded-for"] = remoteHost(connection, head, bytes).map { "\($0)" }
        return headers
    }

    func request(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan) {
        let path = bytes.text(head.path.range)
        let endpoint = ModelEndpoint.allCases.first { $0.path == path }
        do throws(NodeError) {
            guard gateway.isServing else { throw .unavailable("the gateway is stopping; retry, or call a node") }
            if head.method == .get, path == "/health" {
                guard gateway.nodes.linkCount > 0 else {
                    throw .unavailable("the gateway is not connected to any node")
                }
                return server.respond(
                    connection, status: 200, body: JSONValue.members(["status": "ok"]).encoded().span.bytes)
            }
            let isList = path == ModelEndpoint.listPath || path.hasPrefix(ModelEndpoint.listPath + "/")
            let isMetrics = path == "/metrics"
            let isLookup = path.hasPrefix(ModelEndpoint.responses.path + "/") && [.get, .delete].contains(head.method)
            guard head.method == .post && endpoint != nil || isLookup || head.method == .get && (isList || isMetrics)
            else {
                throw Self.unknownRoute(path)
            }
            let key = try check(connection, head, bytes)
            var headers = headers(connection, head, bytes)
            if endpoint != nil { headers["content-length"] = "\(body.byteCount)" }
            let query = endpoint == nil && !isLookup || head.query.isEmpty ? "" : "?" + bytes.text(head.query.range)
            let request = Forwarded(
                line: "\(bytes.text(head.methodName.range)) \(path)\(query)", headers: headers,
                body: endpoint == nil ? [] : body.array,
                endpoint: endpoint ?? .chat)
            let (source, pool, outbox) = (gateway, pool, outbox)
            let task = Task.detached {
                await request.relay(source.nodes, pool) { output in
                    outbox.put(
                        isMetrics ? GatewayListener.metrics(of: source, replacing: output) : output, for: connection)
                }
            }
            calls[connection] = (task, key, body.byteCount)
            server.retainInput(body.byteCount, for: connection)
        } catch {
            server.respond(
                connection, status: error.status, body: (endpoint ?? .chat).errorBody(error).encoded().span.bytes)
        }
    }

    /// A client may read the gateway's metrics if a node has sent it those of the cluster, and not only a tenant's.
    private static func metrics(of gateway: ModelGateway, replacing output: Output) -> Output {
        guard case .response(200, let headers, _) = output else { return output }
        guard ClientAccount(in: headers)?.tenant == "" else {
            let error = NodeError.forbidden("a gateway's metrics cover all tenants; use a token of the cluster")
            return .response(403, [("Content-Type", "application/json")], ModelEndpoint.chat.errorBody(error).encoded())
        }
        return .response(200, [("Content-Type", "text/plain; version=0.0.4")], Array(gateway.metrics.utf8))
    }

    /// The host of a client on another machine or behind a proxy; nil for a local client.
    private func remoteHost(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> SocketAddress? {
        let host = server.host(connection) ?? SocketAddress(high: 0, low: 0, port: 0)
        return host.isLoopback ? head.forwardedHost(in: bytes) : host
    }

    /// Refuses the clients that a node would mistake for a program on its own machine. Returns the API key, and
    /// charges the connection to it if a node has accepted it.
    private func check(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) throws(NodeError)
        -> ModelKey
    {
        guard head.header("origin", in: bytes) == nil else {
            throw .forbidden("web pages cannot call the gateway; call a node")
        }
        let key = try ModelKey(
            authorization: head.values(of: "authorization", in: bytes), apiKey: head.values(of: "x-api-key", in: bytes))
        guard key.token != nil || remoteHost(connection, head, bytes) == nil else {
            throw NodeError(
                .unauthenticated,
                "clients on other machines or behind a proxy need a token of the cluster as their API key")
        }
        server.assign(connection, to: accepted.account(of: key, now: loop.now) ?? .unverified)
        return key
    }

    private struct Forwarded: Sendable {
        let line: String, headers: [Name: String], body: [UInt8]
        let endpoint: ModelEndpoint

        /// The node has its own timeouts, and responds within them.
        private static var deadline: ContinuousClock.Instant { .now + .seconds(4 * 3_600) }

        func relay(_ nodes: NodeList, _ pool: ConnectionPool, _ output: (Output) -> Void) async {
            var last = Output.end(isComplete: false)
            for node in nodes.byPreference {
                do {
                    let response = try await nodes.whileResponsive(node) {
                        try await pool.send(
                            httpHead(line, to: node, headers) + body, to: node, mayResend: false, until: Self.deadline)
                    }
                    let lines = response.headers.filter { !ownHeaders.contains($0.name) }
                    if response.head.isChunked { return await stream(response, lines, from: node, nodes, output) }
                    last = .response(response.head.status, lines, try await response.body(until: Self.deadline))
                    // A node that has tried the providers says so. Any other 503 is about the node itself.
                    guard response.head.status == 503, response.header("hypha-attempts") == nil else { break }
                } catch {
                    guard !Task.isCancelled else { return }
                    let failure = NodeError.unavailable("the gateway cannot reach any node of the cluster: \(error)")
                    last = .response(503, [("Content-Type", "application/json")], endpoint.errorBody(failure).encoded())
                }

            }
            output(last)
        }

        private func stream(
            _ response: ResponseReader, _ lines: [(name: String, value: String)], from node: NodeURL, _ nodes: NodeList,
            _ output: (Output) -> Void
        ) async {
            output(.head(lines))
            while true {
                do {
                    guard let piece = try await response.next(until: .now + .seconds(5)) else {
                        return output(.end(isComplete: true))
                    }
                    output(.chunk(piece))
                } catch {
                    guard (error as? ConnectionError)?.kind == .timedOut, nodes.isLinked(node) else {
                        return output(.end(isComplete: false))
                    }
                }
            }
        }
    }

    private func flush() {
        for (connection, output) in outbox.take() {
            switch output {
            case .verdict(let key, let endpoint, let status, let account, let body):
                note(key, status: status, account, of: connection)
                server.decide(connection, status == 200 ? .collect : Self.refusal(Self.error(in: body), endpoint))
            case .response(let status, let headers, let body):
                if let key = calls[connection]?.key {
                    note(key, status: status, ClientAccount(in: headers), of: connection)
                }
                forget(connection)
                let lines = HTTPHeaderLines(headers).bytes
                server.respond(
                    connection, status: UInt16(status), contentType: nil, headers: lines.span.bytes,
                    body: body.span.bytes)
            case .head(let headers):
                if let key = calls[connection]?.key {
                    note(key, status: 200, ClientAccount(in: headers), of: connection)
                }
                _ = server.stream(connection, relaying: HTTPHeaderLines(headers))
            case .chunk(let bytes): server.send(connection, .text, bytes.span.bytes)
            case .end(let isComplete): server.close(connection, code: 1_000, reason: "", abruptly: !isComplete)
            }
        }
    }

    /// Ends a call. Closing the connection to the node stops the provider too.
    private func forget(_ connection: ConnectionID) {
        guard let (task, _, bytes) = calls.removeValue(forKey: connection) else { return }
        task.cancel()
        server.retainInput(-bytes, for: connection)
    }

    func closing(_ connection: ConnectionID) {
        outbox.put(.response(503, [], []), for: connection)
    }
    func abandoned(_ connection: ConnectionID) { forget(connection) }
    func closed(_ connection: ConnectionID, code: UInt16) { forget(connection) }
    func overran(_ connection: ConnectionID, mark: UInt64?) {
        server.close(connection, code: 1_008, reason: "", abruptly: true)
    }
    func message(_ connection: ConnectionID, _ kind: WebSocketMessage, _ bytes: RawSpan) {}
    func emptied(_ connection: ConnectionID) {}
    func drained() {}
    func connectionLimitReached() {}
    func receivedPeerFrame(_ remote: SocketAddress) {}
}
