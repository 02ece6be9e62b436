import JSON

/// A WebSocket session with the cluster (`/ws`) that survives the loss of individual connections.
///
/// When its connection fails, the session connects to the next node and sends its opening message again. It tracks the
/// cursor of the last message that it returned, so a subscription resumes exactly after that message. Subscriptions,
/// queue consumers and workers are all built on it.
package actor Session {
    /// Returns the first message for a new connection, given the latest cursor.
    package typealias Opening = @Sendable (_ node: NodeURL, _ cursor: String?) async throws -> JSONValue

    private let client: Client
    private let path: String
    private let prepare: @Sendable () async throws -> Void
    private let opening: Opening
    private var socket: WebSocket?
    private var residence: Client.Residence?
    /// Whether the node has accepted the opening message of this connection.
    private var isConfirmed = false
    private var backoff = Backoff()
    package private(set) var cursor: String?

    /// - Parameters:
    ///   - agent: The agent that the cluster shows as present while the session is connected.
    ///   - prepare: Runs before each connection attempt.
    package init(
        _ client: Client, agent: String?, prepare: @escaping @Sendable () async throws -> Void = {},
        opening: @escaping Opening
    ) {
        self.client = client
        self.path = agent.map { "/ws?agent=\($0.percentEncoded)" } ?? "/ws"
        self.prepare = prepare
        self.opening = opening
    }

    /// Connects within the client's retry timeout, and waits until the node has confirmed the subscription. Returns the
    /// messages that arrived before the confirmation.
    package func subscribe() async throws -> [JSONValue] {
        try await client.withFailover(isIdempotent: true) { node in try await self.subscribe(at: node) }
    }

    private func subscribe(at node: NodeURL) async throws -> [JSONValue] {
        let socket = try await connect()
        var early: [JSONValue] = []
        for _ in 0..<100_000 {
            let message = try await socket.receive()
            // Skip events that are not part of the subscription. Until the node has processed the first subscription of
            // a new connection, it sends all signal (SEMP) events by default, without a cursor.
            if message["type"] == "event", message["cursor"] == nil, message["group"] == nil { continue }
            try inspect(message, from: socket)
            if message["type"] == "subscribed" { return early }
            early.append(message)
        }
        throw ConnectionError(.invalidResponse, node, "the subscription was not confirmed")
    }

    /// Returns the next message, reconnecting as often as needed.
    ///
    /// - Throws: An ``APIError`` that is not retryable, or `CancellationError`.
    package func next() async throws -> JSONValue {
        while true {
            let node = socket?.connection.node ?? client.currentNode
            do {
                let socket = if let socket { socket } else { try await connect() }
                let message = try await socket.receive()
                try inspect(message, from: socket)
                backoff = Backoff()
                return message
            } catch let error where Client.isRetryable(error, isIdempotent: true) {
                socket = nil
                client.abandon(node, after: error)
                try await Task.sleep(for: backoff.next())
            }
        }
    }

    /// Returns the next message if it has already arrived.
    package func nextBuffered() async throws -> JSONValue? {
        guard let socket else { return nil }
        do {
            guard let message = try await socket.receiveBuffered() else { return nil }
            try inspect(message, from: socket)
            return message
        } catch let error where Client.isRetryable(error, isIdempotent: true) {
            self.socket = nil
            client.abandon(socket.connection.node, after: error)
            return nil
        }
    }

    /// Sends a message if the session is connected. A failure is ignored here, because `next` notices it too.
    package func send(_ message: JSONValue) async { try? await socket?.send(message) }

    /// Like `send`, for a message whose error would otherwise count as a refusal of the opening message.
    func sendIfConfirmed(_ message: JSONValue) async { if isConfirmed { await send(message) } }

    private func connect() async throws -> WebSocket {
        residence = nil
        // Its requests may move the client to a node that has a peer.
        try await prepare()
        let node = client.currentNode
        await client.resendSingleCopies(to: node)
        residence = Client.Residence(of: client)
        let socket = await WebSocket(upgrading: try await client.upgrade(path, at: node))
        (self.socket, isConfirmed) = (socket, false)
        try await socket.send(try await opening(node, cursor))
        return socket
    }

    private func inspect(_ message: JSONValue, from socket: WebSocket) throws {
        if let cursor = message["cursor"]?.string { self.cursor = cursor }
        switch message["type"]?.string {
        case "subscribed", "working": isConfirmed = true
        case "drain": throw ConnectionError(.closed, socket.connection.node, "the node is shutting down")
        case "error":
            // An error ends the connection only if it rejects the opening message or calls for another node. Others go
            // to `onError`.
            let error = APIError(message)
            guard isConfirmed, !RetryRule(for: error).changesNode else { throw error }
            client.onError(error)
        default: break
        }
    }
}
