import CLISupport
import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import NodeCore
import ServiceKit
import Transport

/// The client-facing side of the server: turns client messages into inputs for the core, and the core's effects into
/// responses.
final class ClientSide: ClientHandler, LoopObserver {
    /// The node's properties that the client side needs.
    struct NodeProperties {
        /// Whether to serve `/ws/echo`.
        let hasEcho: Bool
        /// How many files the process may open; 0 if that is unknown.
        let descriptors: Int
        /// The port for peers.
        let gossip: SocketAddress
        let log: Log
    }

    private(set) var server: ClientServer!
    let loop: EventLoop
    let accounts: ClientAccounts
    private unowned let shell: Shell
    /// Called after `drain`, when the last client has gone.
    var onDrained: () -> Void = {}
    /// The addresses of the cluster's nodes. Web pages that they serve may send requests to this node.
    var members: [String] = []
    /// The value of `--public-url`.
    var publicURL = ""
    var keepFinishedMs: UInt64 = 0
    /// While this is set, new WebSockets and streams get 503. See `Engine.deliveryProblem`.
    var deliveryProblem: HealthProblem?
    /// By port: the prefix of the routes that are served at the root there, for clients whose paths are fixed.
    var mounts: [UInt16: String] = [:]
    /// Reads the credentials of requests.
    private(set) var credentialReader = CredentialReader()
    /// The connections that carry the chunked response of a model call.
    var relays: Set<ConnectionID> = []
    var failures = FailedCredentials()
    /// The hosts of the WebSocket clients that have connected through a proxy.
    private var forwardedSockets: [ConnectionID: SocketAddress] = [:]
    /// The JSON Web Token keys last reported to the core, and when to check their file again, in microseconds.
    private var reportedSigners: Set<String> = []
    private var nextKeySetCheck: UInt64 = 0
    /// The certificates of the cluster's authorities, as PEM.
    var authorities = (text: [UInt8](), headers: HTTPHeaderLines())
    private var gate: BrowserGate

    private(set) var exchanges: AdapterExchanges!
    private(set) var transfers: ClientTransfers!
    private(set) var nats: NATSClients!
    private(set) var requestSockets: RequestSockets!
    private let node: NodeProperties
    let router: Router
    var callers = ConnectionCallers()
    /// The exchanges that run beside open streams, or are about to (`Operation.companion`).
    private var companions: [ConnectionID: (exchange: Exchange, identity: Credential.Identity)] = [:]
    /// The connections to `/ws/echo`, which the core does not know.
    private var echoes: Set<ConnectionID> = []
    /// The streams that are not read until one of their writes is confirmed.
    private var congested: Set<ConnectionID> = []
    /// The rest of each static file that is being sent. Clients need no credential for these, so they share one copy.
    private var staticFiles: [ConnectionID: ArraySlice<UInt8>] = [:]
    /// The header lines of the response being written.
    private var lines = HTTPHeaderLines()
    private var http: HTTPMetrics
    /// The earliest time for the next client-triggered warning, in microseconds.
    private var nextWarningAt: UInt64 = 0

    /// Creates the server without starting to listen.
    init(
        _ loop: EventLoop, _ settings: ClientSettings, gate: BrowserGate, _ shell: Shell, _ node: NodeProperties
    ) {
        (self.loop, self.gate, self.shell, self.node) = (loop, gate, shell, node)
        accounts = ClientAccounts(shell)
        router = node.hasEcho ? .withEcho : .standard
        http = HTTPMetrics(labels: router.labels)
        loop.add(self)
        exchanges = AdapterExchanges(loop, router, self)
        nats = NATSClients(self)
        requestSockets = RequestSockets(self)
        transfers = ClientTransfers(self, connections: settings.connections)
        server = ClientServer(loop, handler: self, settings: settings)
        server.onResponses = { [unowned self] label, status, since, count in
            http.answered(Int(label), status: status, since: since, count: count)
        }
    }

    /// Changes the accepted credentials, and discards results cached from earlier requests.
    func updateCredentialReader(_ change: (inout CredentialReader) throws -> Void) rethrows {
        try change(&credentialReader)
        callers.removeAll()
    }

    /// Changes the hosts and origins that browsers may use.
    func use(_ gate: BrowserGate) {
        self.gate = gate
        callers.removeAll()
    }

    /// Passes an input to the core, and executes its effects. The bytes are valid only during the call.
    func feed(_ input: NodeCore.Input, _ bytes: RawSpan) { _ = shell.take(input, bytes) }

    /// Like `feed`, for the input of a stream. Pauses the stream while too many writes wait for copies.
    func feed(_ input: NodeCore.Input, _ bytes: RawSpan, from connection: ConnectionID) {
        guard case .congested = shell.take(input, bytes) else { return }
        congested.insert(connection)
        server.hold(connection)
    }

    func isCongested(_ connection: ConnectionID) -> Bool { !congested.isEmpty && congested.contains(connection) }

    /// Like `feed`, and returns how far the request has come.
    func feed(request input: NodeCore.Input, _ body: RawSpan) -> NodeCore.Progress { shell.take(input, body) }

    /// The credential of a request. Throws if it is invalid, or if its host has sent too many invalid ones.
    func authenticatedIdentity(
        _ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, query key: String? = nil, isStream: Bool
    ) throws(Refusal) -> Credential.Identity {
        try check(connection, forwardedFor: head.forwardedHost(in: bytes)) { () throws(Refusal) in
            try credentialReader.read(head, bytes, query: key, isStream: isStream)
        }
    }

    /// The credential in a model call's API key.
    func authenticatedIdentity(
        _ connection: ConnectionID, _ key: ModelKey, _ head: HTTPRequestHead, _ bytes: RawSpan
    ) throws(Refusal) -> Credential.Identity {
        try check(connection, forwardedFor: head.forwardedHost(in: bytes)) { () throws(Refusal) in
            // SDKs insist on some key. In a cluster with keys, a made-up one is refused like any invalid credential.
            if key.isPlaceholder, !credentialReader.operatorTokens.isEmpty {
                throw Refusal(
                    .unauthenticated, "the API key is not a token of this cluster; `hypha token create` creates one")
            }
            return try credentialReader.selectingTenant(
                of: key.token.map { (token) throws(Refusal) in try credentialReader.check(token) }, head, bytes)
        }
    }

    /// The credential of a NATS client, with or without a token.
    func authenticatedIdentity(_ connection: ConnectionID, token: String?) throws(Refusal) -> Credential.Identity {
        try check(connection, forwardedFor: forwardedSockets[connection]) { () throws(Refusal) in
            guard let token else { return nil }
            return try credentialReader.check(token)
        }
    }

    private func check(
        _ connection: ConnectionID, forwardedFor forwarded: SocketAddress?,
        _ read: () throws(Refusal) -> Credential.Identity?
    ) throws(Refusal) -> Credential.Identity {
        // Only a proxy on this machine is trusted to name its client. Any other sender could evade the limit on failures.
        let host = server.host(connection).map { $0.isLoopback ? forwarded ?? $0 : $0 }
        defer { reportWebTokens() }
        do throws(Refusal) {
            guard let identity = try read() else {
                guard let peer = server.peer(connection) else {
                    return server.isLocal(connection) && forwarded == nil ? .loopback : .network
                }
                return .statement(
                    .init(subject: peer.subject, roles: ["agent"], untilMs: peer.untilMs, signers: peer.authorities))
            }
            try failures.check(identity, of: connection, from: host, at: loop.now)
            return identity
        } catch {
            guard error.status == 401 else { throw error }
            failures.note(host, at: loop.now)
            let name = host.flatMap { HostPort("\($0)")?.host } ?? ""
            feed(.authenticationFailed(host: name, reason: error.message), RawSpan())
            throw error
        }
    }

    /// Notifies the core if the keys for JSON Web Tokens have changed, and logs why they could not be read.
    func reportWebTokens() {
        if let problem = credentialReader.problem.take() { node.log(.error, problem) }
        guard credentialReader.webTokens.signers != reportedSigners else { return }
        reportedSigners = credentialReader.webTokens.signers
        callers.removeAll()
        shell.trust(reportedSigners, from: .webTokens)
    }

    // When to check the JWKS file again. Polling ensures that removing a key ends its connections even if no request
    // arrives.
    var deadline: UInt64 { credentialReader.webTokens.areUsed ? nextKeySetCheck : .max }

    func endTurn(now: UInt64) {
        guard now >= deadline else { return }
        nextKeySetCheck = now + 500_000
        credentialReader.refreshWebTokens()
        reportWebTokens()
    }

    /// Records the end of an event loop iteration that took `took` microseconds.
    func turnEnded(took: UInt64) {
        server.reportResponses()
        http.turnEnded(now: loop.now &+ took)
    }

    /// Counts a response that the `ClientServer` has not seen as one.
    func countResponse(label: UInt8, status: UInt16, since: UInt64) {
        http.answered(Int(label), status: status, since: since)
    }

    var metrics: ClientMetrics {
        server.reportResponses()
        return ClientMetrics(counters: server.counters, http: http, transfers: transfers.counters)
    }

    // MARK: - In

    func request(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan) {
        do throws(Refusal) {
            var found = keptRoute(connection, head)
            if found == nil { found = try route(connection, head, bytes, body: body) }
            if let (caller, routed) = found { try submit(routed, by: caller, head, bytes, body: body) }
        } catch var error {
            error.dialect = router.modelDialect(head, bytes) ?? error.dialect
            let (status, body) = error.response
            respond(connection, status, "application/json", error.headers, body)
        }
    }

    /// Only a core keeps responses in order. A request therefore waits if the server would respond to it or refuse it, or
    /// if it has another credential, which may be that of another tenant.
    func pipelined(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan) -> Bool {
        do throws(Refusal) {
            var found = keptRoute(connection, head)
            if found == nil { found = try routePipelined(connection, head, bytes) }
            // The core would hold any response behind one that waits for its level, but it limits only those of such writes.
            guard let (caller, routed) = found, !caller.awaitsAck || routed.awaitsAck else { return false }
            try submit(routed, by: caller, head, bytes, body: body)
            return true
        } catch {
            return false
        }
    }

    /// Like `route`, but without any response. Nil if the request has to wait for the earlier ones.
    @inline(never) private func routePipelined(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan)
        throws(Refusal) -> (caller: ConnectionCaller, routed: RoutedHead)?
    {
        guard try cause(connection, head, bytes) == .own, head.method != .options else { return nil }
        let routed = try RoutedHead(router.route(head, bytes, under: mount(of: head, bytes)), head, bytes)
        guard routed.endpoint.mayPipeline, let caller = keptCaller(connection, head, bytes, agent: routed.agent) else {
            return nil
        }
        caller.latest = head.shape != 0 ? routed : nil
        return (caller, routed)
    }

    func passedWaitingRequests() { accounts.endBatch() }

    /// Passes a request to the core, and lets the next one follow if the core has answered it.
    @inline(__always) private func submit(
        _ routed: RoutedHead, by caller: ConnectionCaller, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan
    ) throws(Refusal) {
        server.setMetricsLabel(caller.connection, routed.endpoint.label)
        if routed.prefersPeer { try checkHasPeer() }
        let token = try head.causalToken(bytes)
        guard case .answered(let size) = pass(routed.request, by: caller, after: token, ack: routed.ack, body) else {
            return
        }
        caller.awaitsAck = routed.awaitsAck
        server.allowPipelining(caller.connection, heldBytes: size)
    }

    @discardableResult @inline(__always) private func pass(
        _ request: Request, by caller: ConnectionCaller, after token: CompactVector?, ack: AckLevel, _ body: RawSpan
    ) -> NodeCore.Progress {
        let id = RequestID(caller.connection.rawValue)
        return accounts.measure(for: caller.account) {
            shell.take(.request(id, request, by: caller.credential, after: token, ack: ack), body)
        }
    }

    /// The port is that of the `Host` header, as with virtual hosts. All routes have the same guards on every port.
    func mount(of head: HTTPRequestHead, _ bytes: RawSpan) -> String {
        guard !mounts.isEmpty, let host = HostPort(bytes.text(head.host.range)) else { return "" }
        return mounts[host.port] ?? ""
    }

    /// Refuses a request that a foreign web page has caused, and sets the cross-origin headers of the response.
    func passGate(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) throws(Refusal)
        -> BrowserGate.Cause
    {
        let cause = try cause(connection, head, bytes)
        switch cause {
        case .own: break
        case .page(let origin): server.allowOrigin(connection, bytes.extracting(origin))
        case .unnamed: server.forbidEmbedding(connection)
        }
        return cause
    }

    private func cause(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) throws(Refusal)
        -> BrowserGate.Cause
    {
        try gate.admit(head, bytes, isOverLoopback: { server.isOverLoopback(connection) }, members: members)
    }

    /// Routes and authenticates a request that can be pipelined. Any other is started or answered here, and the result
    /// is nil.
    @inline(never) private func route(
        _ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan
    ) throws(Refusal) -> (caller: ConnectionCaller, routed: RoutedHead)? {
        let cause = try passGate(connection, head, bytes)
        guard head.method != .options else {
            server.setMetricsLabel(connection, Router.preflightLabel)
            if server.isSpare(connection) { throw Self.connectionLimit }
            respond(connection, 204, nil, HTTPHeaderLines.preflight, [])
            return nil
        }
        let (request, endpoint, agent) = try router.route(head, bytes, under: mount(of: head, bytes))
        server.setMetricsLabel(connection, endpoint.label)
        guard endpoint.mayPipeline else {
            try begin(request, endpoint, agent: agent, cause, connection, head, bytes, body: body)
            return nil
        }
        let caller = try caller(of: request, agent: agent, connection, head, bytes)
        let routed = try RoutedHead((request, endpoint, agent), head, bytes)
        // A web page's request needs the gate each time, for the headers of its response.
        caller.latest = cause == .own && head.shape != 0 ? routed : nil
        return (caller, routed)
    }

    /// Authenticates a request, unless its connection has kept the caller, and charges the connection to it.
    @inline(__always) private func caller(
        of request: Request, agent: Name?, _ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan
    ) throws(Refusal) -> ConnectionCaller {
        if let kept = keptCaller(connection, head, bytes, agent: agent) { return kept }
        let identity = try authenticatedIdentity(connection, head, bytes, isStream: false)
        let account = try assign(connection, to: identity, for: request)
        return verify(Credential(agent, identity), account, connection, head, bytes)
    }

    /// Starts a request that has its connection to itself until it ends.
    @inline(never) private func begin(
        _ request: Request, _ endpoint: Endpoint, agent: Name?, _ cause: BrowserGate.Cause, _ connection: ConnectionID,
        _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan
    ) throws(Refusal) {
        let id = RequestID(connection.rawValue)
        switch endpoint.target {
        case .service where endpoint.operation.tag.dialect.readsModelKey:
            let (credential, task) = try modelCaller(connection, head, bytes, named: agent)
            let request = task.map(request.attaching) ?? request
            let token = try head.causalToken(bytes)
            let account = try assign(connection, to: credential.identity, for: request)
            pass(request, by: ConnectionCaller(connection, credential, account), after: token, ack: .local, body)
        case .service where request.traits.kind == .stream, .node where request.traits.kind == .stream:
            let credential = Credential(agent, try authenticatedIdentity(connection, head, bytes, isStream: true))
            guard cause != .unnamed else {
                throw Refusal(
                    .forbidden,
                    "a browser may open a stream only from a page served by this node; use that page or another client")
            }
            try checkDelivers()
            let (ack, token) = (try head.ackLevel(bytes), try head.causalToken(bytes))
            let account = try assign(connection, to: credential.identity, for: request)
            if let exchange = endpoint.operation.companion?(request.parameters) {
                companions[connection] = (exchange, credential.identity)
            }
            pass(request, by: ConnectionCaller(connection, credential, account), after: token, ack: ack, body)
        case .service, .node:
            let caller = try caller(of: request, agent: agent, connection, head, bytes)
            let (ack, token) = (try head.ackLevel(bytes), try head.causalToken(bytes))
            if PeerPreference.applies(to: request, head, bytes) { try checkHasPeer() }
            guard let direction = endpoint.operation.transfer else {
                pass(request, by: caller, after: token, ack: ack, body)
                return
            }
            let call = ClientTransfer.Call(
                id: id, client: .http(head.method), request: request, credential: caller.credential, clock: token,
                ack: ack)
            accounts.measure(for: caller.account) { transfers.begin(direction, call, body: body) }
        case .exchange(let route):
            let caller = try caller(of: request, agent: agent, connection, head, bytes)
            let (token, ack) = (try head.causalToken(bytes), try head.ackLevel(bytes))
            accounts.measure(for: caller.account) {
                let exchange = route.begin(
                    call(of: route, connection, head, bytes, body: body, caller.credential), request.parameters)
                exchanges.begin(
                    exchange, connection, caller.credential.identity, bytes: body.byteCount, after: token, ack: ack)
            }
        case .server(let route): try serve(route, request, connection, head, bytes)
        }
    }

    func checkHasPeer() throws(Refusal) { try PeerPreference.check(shell.own.core.engine) }

    private func checkDelivers() throws(Refusal) {
        guard let deliveryProblem else { return }
        throw Refusal(
            .unavailable, "connect to another node, because this one cannot deliver events: \(deliveryProblem.reason)")
    }

    private func serve(
        _ route: ServerRoute, _ request: Request, _ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan
    ) throws(Refusal) {
        let document: Document
        switch route {
        case .socket(let command):
            let query: ServerRoute.SocketQuery = try request.query()
            let identity = try authenticatedIdentity(connection, head, bytes, query: query.token, isStream: true)
            failures.abandoned(connection)
            try checkDelivers()
            _ = try assign(connection, to: identity, for: request)
            guard server.upgrade(connection, head, bytes) else { return }
            forwardedSockets[connection] = head.forwardedHost(in: bytes)
            feed(.sessionOpened(SessionID(connection.rawValue), by: Credential(query.agent, identity)), RawSpan())
            guard let command else { return }
            return feed(.sessionText(SessionID(connection.rawValue)), Array(command.utf8).span.bytes)
        case .requestSocket:
            let identity = try authenticatedIdentity(connection, head, bytes, isStream: true)
            guard try assign(connection, to: identity, for: request).kind != .unverified else {
                let refusal = Refusal(error: accounts.refuse(identity))
                if refusal.status == 401 { recordResponse(connection, status: 401) }
                failures.abandoned(connection)
                throw refusal
            }
            recordResponse(connection, status: 101)
            if server.upgrade(connection, head, bytes) { requestSockets.opened(connection, by: identity) }
            return
        case .echo:
            // Conformance tests send messages of 16 MiB.
            server.assign(connection, to: ClientAccount(.operator, name: ""))
            if server.upgrade(connection, head, bytes, messageBytes: 32 << 20) { echoes.insert(connection) }
            return
        case .resourceMetadata:
            let metadata = ServerRoute.ResourceMetadata(
                base: base(of: connection, head, bytes), issuer: credentialReader.webTokens.issuer)
            return respond(connection, 200, "application/json", HTTPHeaderLines(), metadata.encoded())
        case .ticket:
            let query: ServerRoute.TicketQuery = try request.query()
            let identity = try authenticatedIdentity(connection, head, bytes, isStream: false)
            failures.abandoned(connection)
            guard !identity.isAnonymous else {
                throw Refusal(
                    .unauthenticated, "a ticket needs a token; send one as Authorization: Bearer")
            }
            let ticket = ServerRoute.Ticket(try credentialReader.tickets.make(identity, for: query.path))
            return respond(connection, 201, "application/json", HTTPHeaderLines(), ticket.encoded())
        case .authority:
            guard !authorities.text.isEmpty else {
                throw Refusal(.notFound, "this cluster has no key, and so no certificate authority")
            }
            return respond(connection, 200, "text/plain", authorities.headers, authorities.text)
        case .console: document = .console
        case .consoleFile:
            guard let file = request.parameters.path["file"].flatMap({ Document.consoleFiles[$0] }) else {
                throw Refusal(.notFound, "the console has no such file; open it at /")
            }
            document = file
        case .openAPI: document = .openAPI
        case .referencePage: document = .reference
        case .javaScriptClient: document = .javaScript
        case .typeDeclarations: document = .typeDeclarations
        }
        if server.isSpare(connection) { throw Self.connectionLimit }
        // Redirect a path with a trailing slash, because it would break the document's relative links.
        let path = bytes.text(head.path.range)
        guard path == "/" || !path.hasSuffix("/") else {
            var lines = HTTPHeaderLines()
            lines.add("Location", "../\(path.split(separator: "/").last ?? "")")
            return respond(connection, 308, nil, lines, [])
        }
        var lines = document.headers
        lines.add("Content-Type", "\(document.contentType)")
        guard server.beginResponse(connection, status: 200, headers: lines, length: document.body.count) else { return }
        staticFiles[connection] = document.body[...]
        writable(connection)
    }

    func writable(_ connection: ConnectionID) {
        guard let rest = staticFiles[connection] else { return }
        let sent = server.write(connection, rest.span.bytes)
        staticFiles[connection] = sent < rest.count ? rest.dropFirst(sent) : nil
    }

    /// The error for a request on one of the few extra connections that are accepted beyond the connection limit. They
    /// serve only the routes that the core itself handles, such as `/health`.
    static let connectionLimit = Refusal(
        .unavailable, "this node has reached its connection limit; close some connections, or connect to another node")

    func connectionLimitReached() {
        warnRateLimited(
            "the connection limit for \(node.descriptors) open files is reached; raise that limit (ulimit -n, or "
                + "LimitNOFILE= of the service), or spread the clients over more nodes")
    }

    func receivedPeerFrame(_ remote: SocketAddress) {
        warnRateLimited(
            "a peer from \(remote) connected to the client port; its --join must name the gossip address, "
                + "\(node.gossip)")
    }

    /// Logs a warning that clients can cause, at most once a minute.
    private func warnRateLimited(_ message: @autoclosure () -> String) {
        guard loop.now >= nextWarningAt else { return }
        nextWarningAt = loop.now + 60_000_000
        node.log(.warning, message())
    }

    func respond(
        _ connection: ConnectionID, _ status: UInt16, _ contentType: StaticString?, _ lines: HTTPHeaderLines,
        _ body: [UInt8]
    ) {
        server.respond(
            connection, status: status, contentType: contentType, headers: lines.bytes.span.bytes,
            body: body.span.bytes)
    }

    func abandoned(_ connection: ConnectionID) {
        staticFiles[connection] = nil
        transfers.abandoned(RequestID(connection.rawValue))
        failures.abandoned(connection)
        companions[connection] = nil
        guard !exchanges.has(connection) else { return exchanges.end(connection) }
        feed(.requestAbandoned(RequestID(connection.rawValue)), RawSpan())
    }

    func closing(_ connection: ConnectionID) {
        if exchanges.has(connection) { return exchanges.closing(connection) }
        feed(.requestClosing(RequestID(connection.rawValue)), RawSpan())
    }

    func message(_ connection: ConnectionID, _ kind: WebSocketMessage, _ bytes: RawSpan) {
        if !echoes.isEmpty, echoes.contains(connection) { return server.send(connection, kind, bytes) }
        if requestSockets.has(connection) {
            return accounts.measure(for: server.account(of: connection)) { requestSockets.received(connection, bytes) }
        }
        let session = SessionID(connection.rawValue)
        guard kind == .text else { return feed(.sessionBinary(session), bytes) }
        accounts.measure(for: server.account(of: connection)) {
            let command = router.command(for: bytes)
            if command == nil, authenticate(connection, bytes) { return }
            feed(.sessionText(session, command), bytes, from: connection)
        }
    }

    /// Handles the command `authenticate`, so that its secret never reaches the core. False for any other message.
    private func authenticate(_ connection: ConnectionID, _ bytes: RawSpan) -> Bool {
        guard let message = try? JSONValue(request: bytes), message["type"]?.string == "authenticate" else {
            return false
        }
        let ref = message["ref"]
        do throws(Refusal) {
            guard let token = message["token"]?.string else {
                throw Refusal(.invalidRequest, "token: required, a string", field: "token")
            }
            let identity = try authenticatedIdentity(connection, token: token)
            failures.abandoned(connection)
            // The session keeps its old credential if the new one is refused.
            if accounts.account(of: identity).kind != .unverified { assign(connection, to: identity) }
            feed(.sessionAuthenticated(SessionID(connection.rawValue), identity, ref: ref?.encoded()), RawSpan())
        } catch {
            var text = Array(#"{"type":"error""#.utf8) + (ref.map { Array(#","ref":"#.utf8) + $0.encoded() } ?? [])
            error.error.appendFields(to: &text)
            text.append(UInt8(ascii: "}"))
            server.send(connection, .text, text.span.bytes)
        }
        return true
    }

    func overran(_ connection: ConnectionID, mark: UInt64?) {
        guard !echoes.contains(connection) else {
            return server.close(connection, code: 1013, reason: "too slow: read faster, then connect again")
        }
        guard !exchanges.has(connection) else { return server.close(connection, code: 1_013, reason: "") }
        guard !relays.contains(connection) else { return endRelay(connection, isComplete: false) }
        guard !nats.has(connection) else { return nats.overran(connection) }
        // Messages to the session were dropped until now. The core's further messages follow the gap.
        accounts.endBatch()
        server.resumeSending(connection)
        feed(.sessionOverran(SessionID(connection.rawValue), mark: mark), RawSpan())
    }

    func emptied(_ connection: ConnectionID) { feed(.sessionEmptied(SessionID(connection.rawValue)), RawSpan()) }

    func closed(_ connection: ConnectionID, code: UInt16) {
        forwardedSockets[connection] = nil
        congested.remove(connection)
        if exchanges.has(connection) { return exchanges.end(connection) }
        if nats.has(connection) { return nats.closed(connection) }
        if requestSockets.has(connection) { return requestSockets.closed(connection) }
        if relays.remove(connection) != nil {
            return feed(.requestAbandoned(RequestID(connection.rawValue)), RawSpan())
        }
        if companions.removeValue(forKey: connection) != nil { exchanges.end(for: connection) }
        if echoes.remove(connection) == nil { feed(.sessionClosed(SessionID(connection.rawValue)), RawSpan()) }
    }

    func drained() { onDrained() }

    func greeting(_ remote: SocketAddress?, isSecured: Bool) -> [UInt8] { nats.greeting(remote, isSecured: isSecured) }

    func received(_ connection: ConnectionID, _ bytes: RawSpan) -> Int {
        accounts.measure(for: server.account(of: connection)) { nats.received(connection, bytes) }
    }

    // MARK: - Out

    /// Executes an effect that is addressed to clients. Output is flushed at the end of the event loop iteration.
    func perform(_ effect: Effect, _ bytes: RawSpan) {
        switch effect {
        case .reply(let request, let reply, let body): respond(request, reply, bytes, body)
        case .send(let session, let range):
            let connection = ConnectionID(session.rawValue)
            server.send(connection, .text, bytes.extracting(range))
            if !congested.isEmpty, congested.remove(connection) != nil { server.release(connection) }
        case .message(let session, let number, let range):
            nats.give(ConnectionID(session.rawValue), number, bytes.extracting(range))
        case .stream(let request):
            // If the stream cannot be opened, because the client has gone or sent `HEAD`, report its session as closed.
            let connection = ConnectionID(request.rawValue)
            guard server.stream(connection) else {
                return feed(.sessionClosed(SessionID(request.rawValue)), RawSpan())
            }
            if let (exchange, identity) = companions[connection] {
                exchanges.begin(exchange, besideStream: connection, identity)
            }
        case .relay(let relayed): relay(relayed)
        case .notify(let session): server.notify(ConnectionID(session.rawValue))
        case .close(let session, let code, let reason):
            // 1006 stands for a lost connection, and no close frame may contain it (RFC 6455, section 7.4.1).
            server.close(ConnectionID(session.rawValue), code: code, reason: reason, abruptly: code == 1_006)
        case .setChannel(let session, let channel):
            server.setChannel(ConnectionID(session.rawValue), channel.map { BroadcastChannel($0.rawValue) })
        case .broadcast(let channel, let range, let mark):
            server.broadcast(BroadcastChannel(channel.rawValue), bytes.extracting(range), mark: mark)
        case .closeChannel(let channel): server.closeChannel(BroadcastChannel(channel.rawValue))
        case .leaving: drain()
        case .datagram, .dial, .resolveSeeds, .write, .hangUp, .wake, .keys, .tenants, .removed, .log, .spans, .disk,
            .archive, .blob, .requireVersion,
            .left:
            preconditionFailure("\(effect) is not an effect for a client")
        }
    }

    /// Records the status of a response, which shows whether the client's credential was valid.
    func recordResponse(_ connection: ConnectionID, status: UInt16) {
        failures.answered(connection, status: status, at: loop.now)
    }

    private func respond(_ request: RequestID, _ reply: Reply, _ bytes: RawSpan, _ body: Range<Int>) {
        guard !transfers.take(request, reply, bytes), !exchanges.take(request, reply, bytes, body) else { return }
        let multiplexed = requestSockets.take(request)
        let connection = multiplexed?.connection ?? ConnectionID(request.rawValue)
        // The request got a plain response instead of a stream, so its companion exchange will not start.
        if !companions.isEmpty { companions[connection] = nil }
        recordResponse(connection, status: reply.status)
        if !lines.isEmpty { lines.removeAll() }
        let tokens = reply.tokens
        if !tokens.behind.isEmpty { lines.add("Hypha-Clock-Behind", bytes.extracting(tokens.behind)) }
        if !tokens.lost.isEmpty { lines.add("Hypha-Clock-Lost", bytes.extracting(tokens.lost)) }
        if let headers = reply.headers { add(headers, for: connection) }
        if reply.status == 401 { lines.add("WWW-Authenticate", "Bearer") }

        let contentType = body.isEmpty ? nil : reply.content.type
        if let multiplexed {
            return requestSockets.respond(
                to: multiplexed, status: reply.status, contentType: contentType, clock: bytes.extracting(tokens.clock),
                lines, body: bytes.extracting(body))
        }
        let headers = lines.bytes
        server.respond(
            connection, status: reply.status, contentType: contentType,
            header: "Hypha-Clock", value: bytes.extracting(tokens.clock), headers: headers.span.bytes,
            body: bytes.extracting(body))
    }

    private func add(_ headers: Reply.Headers, for connection: ConnectionID) {
        if headers.namesAccount == true { addAccount(of: connection, to: &lines) }
        if let ack = headers.ack { lines.add("Hypha-Ack", ack.description) }
        if let tick = headers.tick { lines.add("Hypha-Tick", "\(tick)") }
        if let stamp = headers.stamp { lines.add("Hypha-Stamp", "\(stamp)") }
        if let tag = headers.tag { lines.add("ETag", "\"\(tag)\"") }
        if let url = headers.nextPage { lines.add("Link", "<\(url)>; rel=\"next\"") }
        if let seconds = headers.retrySeconds { lines.add("Retry-After", "\(seconds)") }
        if let method = headers.searchedBy { lines.add("Hypha-Searched-By", method) }
        if let reach = headers.reach { lines.add("Hypha-Reachable", "\(reach)") }
    }

    /// Accepts no more clients.
    private func drain() {
        for echo in echoes { server.close(echo, code: 1001, reason: "this node is shutting down") }
        exchanges.endStreams()
        requestSockets.drain()
        server.drain()
    }
}

extension Reply.Content {
    /// The value of `Content-Type`.
    fileprivate var type: StaticString {
        switch self {
        case .json: "application/json"
        case .metrics: "text/plain; version=0.0.4; charset=utf-8"
        case .page: "text/html; charset=utf-8"
        }
    }
}
