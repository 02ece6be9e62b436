import Glibc
import JSON
import Synchronization
import Transport

/// The gateway's side to its clients: an event loop, and a thread for each question that is under way.
final class GatewayServer: ClientHandler {
    /// What a thread has for a client.
    private enum Output: Sendable {
        case answer(ConnectionID, Int, [UInt8])
        case begin(ConnectionID)
        case piece(ConnectionID, [UInt8])
        case end(ConnectionID, isComplete: Bool)
    }

    /// Where threads put what they have for clients.
    private final class Outbox: Sendable {
        private let outputs = Mutex<[Output]>([])
        private let waker: EventLoop.Waker

        init(_ waker: EventLoop.Waker) { self.waker = waker }

        func put(_ output: Output) {
            outputs.withLock { $0.append(output) }
            waker.wake()
        }

        func take() -> [Output] { outputs.withLock { exchange(&$0, with: []) } }
    }

    /// One question under way.
    private final class Ticket: Sendable {
        let isCancelled = Atomic(false)
    }

    private static let maximumQuestions = 1_000

    private let loop: EventLoop
    private let gateway: ModelGateway
    private let tokens: GatewayTokens
    private let outbox: Outbox
    private var tickets: [ConnectionID: Ticket] = [:]
    private var server: ClientServer?

    init(_ gateway: ModelGateway, _ tokens: GatewayTokens) throws(SocketError) {
        loop = try EventLoop()
        outbox = Outbox(loop.waker)
        (self.gateway, self.tokens) = (gateway, tokens)
    }

    /// Serves clients until the process gets a signal to stop.
    func run(at address: SocketAddress, ready: (SocketAddress) -> Void) throws {
        var settings = ClientSettings()
        settings.request = HTTPParser.Limits(head: 32 << 10, body: 20 << 20)
        (settings.connections, settings.requestSeconds) = (10_000, 120)
        let server = ClientServer(loop, handler: self, settings: settings)
        self.server = server
        loop.onWake = { [unowned self] in flush() }
        try loop.onSignals([SIGINT, SIGTERM]) { [unowned self] _ in loop.stop() }
        ready(try server.listen(on: address))
        loop.run()
    }

    // MARK: - Requests

    func request(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan) {
        guard let server else { return }
        func answer(_ status: UInt16, _ body: [UInt8]) {
            server.respond(connection, status: status, body: body.span.bytes)
        }
        func refuse(_ status: UInt16, _ message: String) {
            answer(status, ModelCall.error(message, type: "invalid_request_error"))
        }
        // Pages in a browser would spend the money of whoever looks at them.
        guard head.header("origin", in: bytes) == nil else {
            return refuse(403, "pages of browsers may not ask models here")
        }
        let path = bytes.text(head.path.range)
        switch (head.method, path) {
        case (.get, "/health"): return answer(200, JSONValue.members(["status": "ok"]).encoded())
        case (.get, "/metrics"):
            let lines = gateway.counters.withLock { $0 }.sorted { $0.key < $1.key }.map {
                "hypha_llm_\($0)_total \($1)\n"
            }
            return server.respond(
                connection, status: 200, contentType: "text/plain; version=0.0.4",
                body: Array(lines.joined().utf8).span.bytes)
        default: break
        }
        guard path.hasPrefix("/v1/") else {
            return refuse(404, "there is no \(path); models are asked at /v1/chat/completions")
        }
        let credential = head.header("authorization", in: bytes).map { bytes.text($0) } ?? ""
        let named = head.header("hypha-agent", in: bytes).map { bytes.text($0) }
        let isLocal = server.isOverLoopback(connection)
        let cache = head.header("hypha-cache", in: bytes).flatMap { Int(bytes.text($0)) } ?? 0
        if head.method == .get, path == "/v1/models" {
            let names = gateway.configuration.models.keys.sorted().filter { $0 != "*" }
            let models = names.map { JSONValue.members(["id": .string($0), "object": "model", "owned_by": "hypha"]) }
            return answer(200, JSONValue.members(["object": "list", "data": .array(models)]).encoded())
        }
        guard head.method == .post else { return refuse(405, "send a POST") }
        guard let question = try? JSONValue(body), case .object = question else {
            return refuse(400, "expected a JSON object")
        }
        guard tickets.count < Self.maximumQuestions else {
            return refuse(503, "\(tickets.count) questions are under way here; ask again later")
        }
        let ticket = Ticket()
        tickets[connection] = ticket
        let (gateway, tokens, outbox, api) = (gateway, tokens, outbox, String(path.dropFirst(3)))
        BackgroundThread.start {
            var asker: ModelCall.Asker
            do throws(NodeError) { asker = try tokens.asker(credential, named: named, isLocal: isLocal) } catch {
                let body = ModelCall.error(error.message, type: "invalid_request_error")
                return outbox.put(.answer(connection, Int(error.status), body))
            }
            asker.cacheSeconds = min(max(0, cache), 86_400)
            let sink = AnswerSink(
                answer: { outbox.put(.answer(connection, $0, $1)) }, begin: { outbox.put(.begin(connection)) },
                piece: { outbox.put(.piece(connection, $0)) }, end: { outbox.put(.end(connection, isComplete: $0)) },
                isCancelled: { ticket.isCancelled.load(ordering: .relaxed) })
            ModelCall(gateway: gateway, path: api, body: question, asker: asker, sink: sink).perform()
        }
    }

    private func flush() {
        guard let server else { return }
        for output in outbox.take() {
            switch output {
            case .answer(let id, let status, let body):
                tickets[id] = nil
                var lines = HTTPHeaderLines()
                // The gateway has tried again already.
                if status >= 400 { lines.add("x-should-retry", "false") }
                server.respond(id, status: UInt16(status), headers: lines.bytes.span.bytes, body: body.span.bytes)
            case .begin(let id): _ = server.stream(id)
            case .piece(let id, let bytes): server.send(id, .text, bytes.span.bytes)
            case .end(let id, let isComplete):
                tickets[id] = nil
                server.close(id, code: 1_000, reason: "", abruptly: !isComplete)
            }
        }
    }

    private func forget(_ connection: ConnectionID) {
        tickets.removeValue(forKey: connection)?.isCancelled.store(true, ordering: .relaxed)
    }

    func abandoned(_ connection: ConnectionID) { forget(connection) }
    func closed(_ connection: ConnectionID, code: UInt16) { forget(connection) }
    func overran(_ connection: ConnectionID, mark: UInt64?) {
        server?.close(connection, code: 1_008, reason: "", abruptly: true)
    }
    func message(_ connection: ConnectionID, _ kind: WebSocketMessage, _ bytes: RawSpan) {}
    func emptied(_ connection: ConnectionID) {}
    func drained() {}
    func connectionLimitReached() {}
    func receivedPeerFrame(_ remote: SocketAddress) {}
}
