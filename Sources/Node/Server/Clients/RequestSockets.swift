import CRDT
import Engine
import JSON
import NodeCore
import ServiceKit
import Transport

/// The connections to `/ws/requests`, on which each message is an HTTP request or a response.
///
/// Unlike with pipelining, a request that waits does not delay the responses to later ones. The core does not know
/// these connections. It receives each request with the credential of the handshake, and treats it like any other.
final class RequestSockets {
    fileprivate final class Socket {
        let connection: ConnectionID
        /// The credential of the handshake, with the agent and the verification of the latest request.
        var credential: Credential
        var parser = HTTPParser()
        var latest: RoutedHead?
        var requestCount = 0
        /// The number of requests that have no response yet.
        var pendingCount = 0
        /// The size of the responses that wait for the disk.
        var heldBytes = 0
        /// Covers the causal tokens of all responses so far, so that the client needs to keep only the latest.
        var clock = CompactVector()

        init(_ connection: ConnectionID, _ identity: Credential.Identity) {
            (self.connection, credential) = (connection, Credential(nil, identity))
        }
    }

    /// A request that has no response yet.
    struct Pending {
        fileprivate let socket: Socket
        fileprivate let number: Int
        fileprivate let receivedAt: UInt64
        fileprivate var metricsLabel: UInt8 = 0
        fileprivate var heldBytes = 0

        var connection: ConnectionID { socket.connection }
    }

    /// The same limit as for the pipelined requests of an HTTP connection.
    private static let maximumPending = 256

    private unowned let side: ClientSide
    private var sockets: [ConnectionID: Socket] = [:]
    private var pending: [RequestID: Pending] = [:]
    private var isDraining = false
    /// The response being written.
    private var response: [UInt8] = []

    init(_ side: ClientSide) { self.side = side }

    func has(_ connection: ConnectionID) -> Bool { !sockets.isEmpty && sockets[connection] != nil }

    func opened(_ connection: ConnectionID, by identity: Credential.Identity) {
        sockets[connection] = Socket(connection, identity)
        side.server.pace(connection, heldBytes: 0)
    }

    func closed(_ connection: ConnectionID) {
        guard let socket = sockets.removeValue(forKey: connection), socket.pendingCount > 0 else { return }
        let abandoned = pending.filter { $0.value.socket === socket }.keys.sorted { $0.rawValue < $1.rawValue }
        for id in abandoned { pending[id] = nil }
        for id in abandoned { side.feed(.requestAbandoned(id), RawSpan()) }
    }

    /// Closes each connection once its requests have their responses.
    func drain() {
        isDraining = true
        for socket in sockets.values { closeIfDrained(socket) }
    }

    private func closeIfDrained(_ socket: Socket) {
        guard isDraining, socket.pendingCount == 0 else { return }
        side.server.close(socket.connection, code: 1_001, reason: "this node is shutting down")
    }

    // MARK: - Requests

    func received(_ connection: ConnectionID, _ message: RawSpan) {
        guard let socket = sockets[connection] else { return }
        socket.requestCount += 1
        socket.pendingCount += 1
        var request = Pending(socket: socket, number: socket.requestCount, receivedAt: side.loop.now)
        do throws(Refusal) {
            try submit(&request, message)
        } catch {
            let (status, body) = error.response
            respond(
                to: request, status: status, contentType: "application/json", clock: RawSpan(), error.headers,
                body: body.span.bytes)
        }
    }

    private func submit(_ request: inout Pending, _ message: RawSpan) throws(Refusal) {
        guard request.socket.pendingCount <= Self.maximumPending else {
            throw Refusal(
                .rateLimited, "\(Self.maximumPending) requests of this connection have no response yet; wait for one")
        }
        let socket = request.socket
        let (head, body) = try Self.parse(message, with: &socket.parser)
        let routed: RoutedHead
        if let latest = socket.latest, latest.holds(for: head) {
            routed = latest
        } else {
            routed = try route(head, message, label: &request.metricsLabel)
            socket.latest = routed
        }
        request.metricsLabel = routed.endpoint.label
        if routed.prefersPeer { try side.checkHasPeer() }
        let clock = try head.causalToken(message)
        let id = RequestID(side.server.makeConnectionID().rawValue)
        pending[id] = request
        let credential = credential(of: socket, as: routed.agent)
        let input = NodeCore.Input.request(id, routed.request, by: credential, after: clock, ack: routed.ack)
        if case .answered(let size) = side.feed(request: input, message.extracting(body)), pending[id] != nil {
            pending[id]?.heldBytes = size
            addHeldBytes(size, to: socket)
        }
    }

    private func addHeldBytes(_ count: Int, to socket: Socket) {
        socket.heldBytes += count
        side.server.pace(socket.connection, heldBytes: socket.heldBytes)
    }

    private func route(_ head: HTTPRequestHead, _ message: RawSpan, label: inout UInt8) throws(Refusal) -> RoutedHead {
        guard head.header("authorization", in: message) == nil, head.header("hypha-tenant", in: message) == nil else {
            throw Refusal(
                .invalidRequest, "Authorization and Hypha-Tenant belong in the handshake; leave them out here")
        }
        let destination = try side.router.route(head, message, under: "")
        label = destination.endpoint.label
        guard head.method != .head, Self.hasOneResponse(destination.request, destination.endpoint) else {
            throw Refusal(.notImplemented, "\(destination.request.description.prefix(64)) is available only over HTTP")
        }
        return try RoutedHead(destination, head, message)
    }

    private func credential(of socket: Socket, as agent: Name?) -> Credential {
        if socket.credential.agent == agent, let verified = socket.credential.verified,
            side.accounts.isCurrent(verified, of: side.server.account(of: socket.connection))
        {
            return socket.credential
        }
        socket.credential.agent = agent
        socket.credential.verified = side.accounts.verify(socket.credential)
        return socket.credential
    }

    private static func parse(_ message: RawSpan, with parser: inout HTTPParser) throws(Refusal)
        -> (head: HTTPRequestHead, body: Range<Int>)
    {
        do throws(HTTPRequestError) {
            if let request = try parser.read(message: message, changing: RoutedHead.changingHeader) { return request }
        } catch {
            let code = ErrorCode.allCases.first { $0.status == error.status }
            throw Refusal(code ?? .invalidRequest, "\(error.message)")
        }
        throw Refusal(.invalidRequest, "a message must be one whole request, with Content-Length for its body")
    }

    /// Whether the core responds to a request with one message. Streams, blobs, model calls and adapters need a
    /// connection of their own.
    private static func hasOneResponse(_ request: Request, _ endpoint: Endpoint) -> Bool {
        switch endpoint.target {
        case .service, .node:
            request.traits.kind != .stream && endpoint.operation.transfer == nil
                && !endpoint.operation.tag.dialect.readsModelKey
        case .exchange, .server: false
        }
    }

    // MARK: - Responses

    /// Removes and returns the request to which the core has responded, if it came from one of these connections.
    func take(_ id: RequestID) -> Pending? { pending.isEmpty ? nil : pending.removeValue(forKey: id) }

    func respond(
        to request: Pending, status: UInt16, contentType: StaticString?, clock: RawSpan, _ headers: HTTPHeaderLines,
        body: RawSpan
    ) {
        let socket = request.socket
        response.removeAll(keepingCapacity: response.capacity <= 64 << 10)
        response.append(constant: "HTTP/1.1 ")
        response += String(status).utf8
        response.append(constant: " \r\nHypha-Request: ")
        response += String(request.number).utf8
        if !clock.isEmpty, let seen = try? CompactVector(text: clock) {
            socket.clock.merge(seen)
            if socket.clock.isTooLong { socket.clock = seen }
            response.append(constant: "\r\nHypha-Clock: ")
            socket.clock.encode(into: &response)
        }
        if let contentType {
            response.append(constant: "\r\nContent-Type: ")
            response.append(constant: contentType)
        }
        response.append(constant: "\r\n")
        response += headers.bytes
        response.append(constant: "\r\n")
        body.withUnsafeBytes { response += $0 }
        response.withUnsafeBytes { side.server.send(socket.connection, .binary, $0.bytes) }

        side.countResponse(label: request.metricsLabel, status: status, since: request.receivedAt)
        socket.pendingCount -= 1
        if request.heldBytes > 0 { addHeldBytes(-request.heldBytes, to: socket) }
        // The credential belongs to the handshake, so the client can replace it only on a new connection.
        if status == 401 {
            side.server.close(socket.connection, code: 1_008, reason: "the credential is no longer valid")
        }
        closeIfDrained(socket)
    }
}
