import Transport

/// A blocking WebSocket connection to a node.
package struct WebSocketClient: ~Copyable {
    /// The result of waiting for a message.
    package enum Arrival: Equatable {
        case text([UInt8])
        /// The wait timed out and a ping was sent. If the node does not respond to the ping, the next wait fails.
        case silence
    }

    private let socket: ClientSocket
    private let node: NodeURL
    private var receiver = WebSocketReceiver(.client, limit: 16 << 20)
    /// Bytes received; those before `consumed` were handled.
    private var received: [UInt8] = []
    private var consumed = 0
    private var isWaitingForPong = false
    private static let patienceMs = 10_000

    /// Connects and performs the opening handshake (RFC 6455, section 4.1).
    package init(to node: NodeURL, path: String, token: String? = nil) throws(ClientError) {
        let socket = try ClientSocket(to: node, milliseconds: 3_000)
        (received, consumed) = try Self.handshake(socket, node, path, token: token)
        self.socket = socket
        self.node = node
    }

    /// Requests the WebSocket upgrade. Returns the received bytes and the offset of the first frame in them.
    package static func handshake(
        _ socket: borrowing ClientSocket, _ node: NodeURL, _ path: String, token: String? = nil
    ) throws(ClientError) -> ([UInt8], Int) {
        let key = WebSocketHandshake.key(Entropy.next(), Entropy.next())
        let bearer = token ?? Login.token(for: node) ?? ""
        let proof = bearer.isEmpty ? "" : "Authorization: Bearer \(bearer)\r\n"
        let request = WebSocketHandshake.request(host: node.target.description, target: path, key: key, headers: proof)
        try socket.send(request, milliseconds: patienceMs)
        let deadline = Deadline(milliseconds: patienceMs)
        var received: [UInt8] = []
        while try socket.receive(into: &received, deadline: deadline) {
            switch WebSocketHandshake.checkResponse(received.span.bytes, key: key) {
            case .needMore: continue
            case .accepted(let end): return (received, end)
            case .refused(503, _): throw .refused(status: 503, message: "\(node) takes no more clients")
            case .refused(_, let reason): throw .notANode(node, reason: reason)
            }
        }
        throw .notANode(node, reason: "it closed the connection")
    }

    /// Sends one text message.
    package func send(_ text: [UInt8]) throws(ClientError) { try send(.text, text) }

    /// Waits for the next text message, and responds to pings. Sends a ping after `milliseconds` of silence, and treats
    /// the connection as lost after a second such interval.
    package mutating func next(milliseconds: Int) throws(ClientError) -> Arrival {
        while true {
            if let text = try ready() {
                isWaitingForPong = false
                return .text(text)
            }
            do throws(ClientError) {
                guard try socket.receive(into: &received, deadline: Deadline(milliseconds: milliseconds)) else {
                    throw ClientError.brokenOff(node, reason: "it closed the connection")
                }
            } catch .tooSlow where !isWaitingForPong {
                isWaitingForPong = true
                try send(.ping, [])
                return .silence
            }
        }
    }

    /// Returns the next message if it has already arrived in full, without waiting.
    package mutating func ready() throws(ClientError) -> [UInt8]? {
        while true {
            switch readFrame() {
            case .needMore:
                received.removeFirst(consumed)
                consumed = 0
                return nil
            case .message(_, let range): return Array(received[range])
            case .assembled: return receiver.assembly
            case .ping(let range): try send(.pong, Array(received[range]))
            case .pong: isWaitingForPong = false
            case .close(let code, let reason):
                let words = String(decoding: received[reason], as: UTF8.self)
                let number = code.map { "close code \($0)" } ?? "no close code"
                throw .brokenOff(node, reason: words.isEmpty ? number : "\(printable(words)), \(number)")
            case .failed(_, let reason): throw .notANode(node, reason: reason)
            }
        }
    }

    private mutating func readFrame() -> WebSocketReceiver.Step {
        // Move the buffer out to avoid overlapping access: the call mutates both the receiver and the bytes.
        var bytes: [UInt8] = []
        swap(&bytes, &received)
        defer { swap(&bytes, &received) }
        var span = bytes.mutableSpan
        var raw = span.mutableBytes
        return receiver.read(&raw, at: &consumed)
    }

    private func send(_ opcode: WebSocketFrame.Opcode, _ payload: [UInt8]) throws(ClientError) {
        var frame: [UInt8] = []
        let mask = UInt32(truncatingIfNeeded: Entropy.next())
        WebSocketFrame.appendFromClient(opcode, payload.span.bytes, mask: mask, into: &frame)
        try socket.send(frame, milliseconds: Self.patienceMs)
    }
}
