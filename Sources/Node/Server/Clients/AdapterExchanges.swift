import CRDT
import Engine
import JSON
import NodeCore
import ServiceKit
import Transport

/// Executes the steps of protocol adapters: sends their requests to the core on behalf of their clients, and sends the
/// results back.
///
/// From the router onwards, an adapter's request takes the same path as one from a socket.
final class AdapterExchanges: LoopObserver {
    private final class Running {
        /// Identifies the exchange: the connection of an HTTP request, or a newly allocated id.
        let connection: ConnectionID
        /// The requesting NATS client and its reply subject.
        var inbox: (client: ConnectionID, subject: String)?
        /// The subject of the NATS message that began the exchange.
        var subject = ""
        let client: Client
        var credential: Credential
        /// The acknowledgement level of its writes.
        var ack = AckLevel.local
        /// The requests that the core has not responded to yet.
        var open: Set<RequestID> = []
        var answers: [APIResponse?] = []
        var next: ExchangeStep?
        var cancellation: (name: String, response: JSONValue)?

        var isStream = false
        /// The size of the request that began the exchange. It counts as input of `socket` until the exchange ends.
        var bytes = 0

        var socket: ConnectionID { inbox?.client ?? connection }

        init(_ connection: ConnectionID, _ credential: Credential, _ client: Client) {
            (self.connection, self.credential, self.client) = (connection, credential, client)
        }
    }

    /// A client, with one exchange over HTTP or many over NATS.
    private final class Client {
        /// The causal token (`Hypha-Clock`) of the client: it covers the writes that the client has seen itself, and
        /// those seen by requests that an adapter made for it.
        var clock: CompactVector?
        /// The queue of the client's in-order exchanges. The first one is running.
        var line: [Running] = []
        var exchanges = 0

        init(_ clock: CompactVector? = nil) { self.clock = clock }
    }

    private let loop: EventLoop
    private let router: Router
    unowned let side: ClientSide
    /// The limit on a NATS client's concurrent exchanges. Further requests get an error.
    private static let maximumExchanges = 1_024
    /// The limit on queued in-order exchanges. At the limit, reading from the client pauses until half of them are
    /// done.
    private static let maximumQueued = 1_024
    /// How long a client that has closed its sending side may wait for its response.
    private static let graceMicroseconds: UInt64 = 1_000_000
    private var closings: [(due: UInt64, connection: ConnectionID)] = []
    private var running: [ConnectionID: Running] = [:]
    private var clients: [ConnectionID: Client] = [:]
    /// For each pending request to the core: its exchange, and its index among that exchange's requests.
    private var asked: [RequestID: (exchange: Running, index: Int)] = [:]
    private var ready: [Running] = []
    private var pauses: [(due: UInt64, exchange: Running)] = []
    /// The limit on response bytes parsed in one event loop iteration, and the count so far.
    private static let maximumBytes = 1 << 20
    private var takenBytes = 0
    /// The maximum number of JSON values in a response that is parsed for an adapter.
    private static let maximumValues = 500_000
    /// Whether a request was sent to the core in this event loop iteration, so that another iteration may be needed.
    private var hasRequested = false

    init(_ loop: EventLoop, _ router: Router, _ side: ClientSide) {
        (self.loop, self.router, self.side) = (loop, router, side)
        loop.add(self)
    }

    func has(_ connection: ConnectionID) -> Bool { running[connection] != nil }

    /// Whether reading from a NATS client must pause.
    func isFull(_ client: ConnectionID) -> Bool { clients[client]?.line.count ?? 0 >= Self.maximumQueued }

    /// An HTTP client has closed its sending side. It may still read a response that arrives soon.
    func closing(_ connection: ConnectionID) {
        for id in running[connection]?.open.sorted(by: { $0.rawValue < $1.rawValue }) ?? [] {
            side.feed(.requestClosing(id), RawSpan())
        }
        closings.append((loop.now + Self.graceMicroseconds, connection))
    }

    /// Begins an exchange for a request that a client waits for.
    func begin(
        _ exchange: Exchange, _ connection: ConnectionID, _ identity: Credential.Identity, bytes: Int,
        after clock: CompactVector?,
        ack: AckLevel
    ) {
        let new = Running(connection, Credential(exchange.agent.map { Name($0) }, identity), Client(clock))
        (new.ack, new.bytes, new.cancellation) = (ack, bytes, exchange.cancellation)
        if let name = exchange.cancels { cancel(name, of: identity) }
        side.server.retainInput(bytes, for: connection)
        running[connection] = new
        go(on: new, exchange.first.guarded)
    }

    /// Ends a caller's exchanges as if their clients had gone, so that their requests take nothing.
    private func cancel(_ name: String, of identity: Credential.Identity) {
        for exchange in running.values where exchange.credential.identity == identity {
            guard let cancellation = exchange.cancellation, cancellation.name == name else { continue }
            end(exchange.connection)
            finish(exchange, ExchangeStep.Ending(body: cancellation.response))
        }
    }

    /// Begins an exchange that runs for as long as a client's stream is open.
    func begin(_ exchange: Exchange, besideStream client: ConnectionID, _ identity: Credential.Identity) {
        var credential = Credential(exchange.agent.map { Name($0) }, identity)
        credential.isForStream = true
        begin(exchange, for: client, credential, subject: "", reply: "", bytes: 0)
    }

    /// Begins an exchange for a NATS client's message.
    func begin(
        _ exchange: Exchange, for client: ConnectionID, _ identity: Credential.Identity, call: SubjectCall, bytes: Int
    ) {
        let credential = Credential(exchange.agent.map { Name($0) }, identity)
        begin(
            exchange, for: client, credential, subject: call.subject, reply: call.reply,
            bytes: bytes)
    }

    private func begin(
        _ exchange: Exchange, for client: ConnectionID, _ credential: Credential, subject: String, reply: String,
        bytes: Int
    ) {
        let asking = clients[client] ?? Client()
        clients[client] = asking
        // Refuse the request if the client has too many open ones. Exchanges that run in order are exempt: they finish
        // quickly, so they are queued instead.
        guard asking.exchanges - asking.line.count < Self.maximumExchanges || exchange.isInOrder else {
            let text =
                "the limit of \(asking.exchanges) open requests for this client is reached; retry when one has finished"
            let refusal: JSONValue = ["status": .number(503), "body": NodeError.unavailable(text).json]
            guard !reply.isEmpty else { return side.nats.refuse(publishTo: subject, text, client) }
            return side.nats.respond(
                ExchangeStep.Publication(subject: reply, payload: refusal.encoded()), to: client)
        }
        let new = Running(side.server.makeConnectionID(), credential, asking)
        (new.inbox, new.subject, new.bytes) = ((client, reply), subject, bytes)
        if !reply.isEmpty { new.ack = .standard }
        side.server.retainInput(bytes, for: client)
        running[new.connection] = new
        asking.exchanges += 1
        guard exchange.isInOrder else { return go(on: new, exchange.first) }
        asking.line.append(new)
        if asking.line.count == Self.maximumQueued { side.server.hold(client) }
        if asking.line.count == 1 { go(on: new, exchange.first) } else { new.next = exchange.first }
    }

    private func go(on exchange: Running, _ step: ExchangeStep) {
        exchange.next = step
        ready.append(exchange)
    }

    /// Ends an exchange whose client is gone or accepts no more data.
    func end(_ connection: ConnectionID) {
        guard let exchange = running[connection] else { return }
        forget(exchange)
        for id in exchange.open.sorted(by: { $0.rawValue < $1.rawValue }) {
            asked[id] = nil
            side.transfers.abandoned(id)
            side.feed(.requestAbandoned(id), RawSpan())
        }
        pauses.removeAll { $0.exchange === exchange }
    }

    /// Ends all exchanges of a disconnected NATS client.
    func end(for client: ConnectionID) {
        guard let asking = clients.removeValue(forKey: client) else { return }
        for exchange in running.values where exchange.client === asking { end(exchange.connection) }
    }

    private func forget(_ exchange: Running) {
        running[exchange.connection] = nil
        exchange.next = nil
        side.server.retainInput(-exchange.bytes, for: exchange.socket)
        exchange.bytes = 0

        guard exchange.inbox != nil else { return }
        exchange.client.exchanges -= 1
        startNextExchange(exchange)
    }

    /// Starts the client's next in-order exchange after this one has ended or paused.
    private func startNextExchange(_ exchange: Running) {
        guard let at = exchange.client.line.firstIndex(where: { $0 === exchange }) else { return }
        exchange.client.line.remove(at: at)
        if exchange.client.line.count == Self.maximumQueued / 2, let client = exchange.inbox?.client {
            side.server.release(client)
        }
        if at == 0, let next = exchange.client.line.first { ready.append(next) }
    }

    /// Ends all streams when the node leaves, so that clients resume at another node.
    func endStreams() {
        for exchange in running.values where exchange.isStream && exchange.inbox == nil {
            side.server.close(exchange.connection, code: 1_001, reason: "")
        }
    }

    // MARK: - Asking

    private func ask(_ requests: [APIRequest], for exchange: Running) {
        exchange.answers = Array(repeating: nil, count: requests.count)
        hasRequested = true
        // Assign all ids first: the core may respond at once, and the first response must not look like the last.
        let ids = requests.map { _ in RequestID(side.server.makeConnectionID().rawValue) }
        exchange.open = Set(ids)
        for (index, id) in ids.enumerated() { asked[id] = (exchange, index) }
        for (request, id) in zip(requests, ids) {
            do throws(Refusal) { try ask(request, id, exchange) } catch {
                answered(id, status: error.status, error.error.json)
            }
        }
    }

    private func ask(_ request: APIRequest, _ id: RequestID, _ exchange: Running) throws(Refusal) {
        let body = request.bytes ?? request.body?.encoded() ?? []
        let headers = Dictionary(request.headers.map { ($0.name, $0.value) }) { $1 }
        let routed = router.request(request.method, request.url, headers: headers)
        let transfer = routed.endpoint?.operation.transfer
        guard routed.traits.kind != .stream, transfer == nil || request.carriesBlob else {
            throw Refusal(.notImplemented, "\(request.url.text.prefix(64)) is available only over HTTP")
        }
        // Apply the size limits of the HTTP parser here, because an adapter's request does not pass through it.
        guard request.url.text.utf8.count <= 16 << 10 else {
            throw Refusal(.headersTooLarge, "the URL is too long")
        }
        let limit = transfer == nil ? 1 << 20 : APIRequest.maximumBlobBytes
        guard body.count <= limit else { throw Refusal(.tooLarge, "the body is larger than \(limit >> 20) MiB") }
        var credential = exchange.credential
        if routed.endpoint?.operation.tag.readsAgent != true {
            credential.agent = nil
        } else if let agent = credential.agent {
            guard (1...Name.maximumBytes).contains(agent.text.utf8.count), CombiningMarks.areFew(in: agent.text) else {
                throw Refusal(.invalidRequest, "Hypha-Agent: expected an agent's id, 1 to 1024 bytes")
            }
        }
        if let transfer {
            let call = ClientTransfer.Call(
                id: id, client: .exchange, request: routed, credential: credential, clock: exchange.client.clock,
                ack: exchange.ack)
            return side.transfers.begin(transfer, call, body: body.span.bytes)
        }
        side.feed(
            .request(id, routed, by: credential, after: exchange.client.clock, ack: exchange.ack), body.span.bytes)
    }

    /// Consumes a reply of the core if it belongs to an exchange. Returns false otherwise.
    func take(_ request: RequestID, _ reply: Reply, _ bytes: RawSpan, _ body: Range<Int>) -> Bool {
        guard !asked.isEmpty, let (exchange, index) = asked[request] else { return false }
        if !reply.tokens.clock.isEmpty, let seen = try? CompactVector(text: bytes.extracting(reply.tokens.clock)) {
            let client = exchange.client
            if client.clock == nil { client.clock = seen } else { client.clock?.merge(seen) }
        }
        takenBytes += body.count
        // Refuse an oversized response only for a read. A write has already taken effect.
        var sent: APIRequest?
        if case .ask(let requests, _)? = exchange.next, requests.indices.contains(index) { sent = requests[index] }
        if sent?.method == .get,
            Self.hasTooManyValues(bytes.extracting(body))
        {
            let text = "the response has more than \(Self.maximumValues) values; request fewer with limit=, or use HTTP"
            answered(request, status: 413, NodeError(.tooLarge, text).json)
            return true
        }
        answered(
            request, status: reply.status, (try? JSONValue(bytes.extracting(body))) ?? .null, reply,
            bytes: sent?.wantsBytes == true ? bytes.extracting(body).array : [])
        return true
    }

    /// Estimates the number of JSON values by counting commas. A response of at most 1 MiB always passes.
    private static func hasTooManyValues(_ json: RawSpan) -> Bool {
        guard json.byteCount > 1 << 20 else { return false }
        let commas: Int = json.withUnsafeBytes { bytes in bytes.count(where: { $0 == UInt8(ascii: ",") }) }
        return commas > maximumValues
    }

    func answered(
        _ request: RequestID, status: UInt16, _ body: JSONValue, _ head: Reply? = nil, bytes: [UInt8] = []
    ) {
        guard let (exchange, index) = asked.removeValue(forKey: request) else { return }
        exchange.open.remove(request)
        var response = APIResponse(status: Int(status), body: body, atMs: loop.now / 1_000)
        (response.tag, response.stamp, response.cursor) = (
            head?.tag.map { "\"\($0)\"" }, head?.stamp?.description, head?.cursor
        )
        response.bytes = bytes
        exchange.answers[index] = response
        guard exchange.open.isEmpty, let step = exchange.next else { return }
        if let refusal = exchange.answers.lazy.compactMap(\.self).first(where: { $0.status == 401 }) {
            // An invalid credential gets a 401 in every protocol. An open stream just ends.
            let isOpen = exchange.isStream && exchange.inbox == nil
            return go(on: exchange, .end(ExchangeStep.Ending(status: 401, body: isOpen ? nil : refusal.body)))
        }
        guard case .ask(_, let then) = step else { return }
        go(on: exchange, then(exchange.answers.compactMap(\.self)))
    }

    // MARK: - Steps

    var deadline: UInt64 {
        hasRequested || !ready.isEmpty ? 0 : min(pauses.lazy.map(\.due).min() ?? .max, closings.first?.due ?? .max)
    }

    func endTurn(now: UInt64) {
        hasRequested = false
        while let (due, connection) = closings.first, due <= now {
            closings.removeFirst()
            guard running[connection] != nil else { continue }
            end(connection)
            side.respond(
                connection, ExchangeStep.Ending(status: 503, body: ["message": "the client has disconnected"]),
                clock: nil)
        }
        if !pauses.isEmpty {
            let due = pauses.filter { $0.due <= now }
            pauses.removeAll { $0.due <= now }
            for (_, exchange) in due {
                if case .pause(_, let then)? = exchange.next { go(on: exchange, then()) }
            }
        }
        guard !ready.isEmpty else { return }
        // Exchanges that become ready meanwhile, or that follow large responses, run in the next iteration so that they
        // do not delay other clients.
        let exchanges = ready
        ready = []
        takenBytes = 0
        for (index, exchange) in exchanges.enumerated() {
            guard takenBytes < Self.maximumBytes else { return ready.insert(contentsOf: exchanges[index...], at: 0) }
            side.accounts.measure(for: side.server.account(of: exchange.socket)) { run(exchange) }
        }
    }

    private func run(_ exchange: Running) {
        while let step = exchange.next {
            switch step {
            case .ask(let requests, let then):
                guard requests.isEmpty else { return ask(requests, for: exchange) }
                exchange.next = then([])
            case .pause(let milliseconds, _):
                pauses.append((loop.now + UInt64(milliseconds) * 1_000, exchange))
                return startNextExchange(exchange)
            case .acting(let agent, let then):
                exchange.credential.agent = Name(agent)
                exchange.next = then()
            case .beside(let other, let then):
                let new = Running(side.server.makeConnectionID(), exchange.credential, exchange.client)
                new.inbox = exchange.inbox.map { ($0.client, "") }
                running[new.connection] = new
                exchange.client.exchanges += 1
                go(on: new, other)
                exchange.next = then()
            case .send(let message, let then):
                guard begin(exchange) else { return end(exchange.connection) }
                send(message, to: exchange)
                exchange.next = then()
            case .publish(let message, let then):
                if let inbox = exchange.inbox { side.nats.respond(message, to: inbox.client) }
                exchange.next = then()
            case .end(let ending): return finish(exchange, ending)
            }
        }
    }

    private func begin(_ exchange: Running) -> Bool {
        if !exchange.isStream { exchange.isStream = exchange.inbox != nil || side.server.stream(exchange.connection) }
        return exchange.isStream
    }

    private func send(_ message: JSONValue, to exchange: Running) {
        if let inbox = exchange.inbox {
            return side.nats.respond(
                ExchangeStep.Publication(subject: inbox.subject, payload: message.encoded()), to: inbox.client)
        }
        let text = Array("event: message\ndata: ".utf8) + message.encoded() + Array("\n\n".utf8)
        side.server.send(exchange.connection, .text, text.span.bytes)
    }

    private func finish(_ exchange: Running, _ ending: ExchangeStep.Ending) {
        forget(exchange)
        if let inbox = exchange.inbox {
            guard !ending.isSilent else { return }
            if inbox.subject.isEmpty, ending.status >= 400 {
                return side.nats.refuse(publishTo: exchange.subject, ending.body?["message"]?.plain ?? "", inbox.client)
            }
            return side.nats.respond(
                ExchangeStep.Publication(subject: inbox.subject, payload: ending.body?.encoded() ?? []),
                to: inbox.client)
        }
        guard !exchange.isStream else {
            if let body = ending.body { send(body, to: exchange) }
            return side.server.close(exchange.connection, code: 1_000, reason: "")
        }
        side.respond(exchange.connection, ending, clock: exchange.client.clock)
    }
}
