import Glibc
import JSON
import Transport

/// The client side of a WebSocket (RFC 6455). Its text messages are JSON.
///
/// It reads from the socket only while `receive` is being called, so a slow consumer exerts backpressure through TCP.
package actor WebSocket {
    package enum Message: Sendable {
        case text([UInt8])
        case binary([UInt8])
    }

    /// After this much silence the client sends a ping. After twice as much it considers the connection lost.
    private static let pingInterval = Duration.seconds(10)

    nonisolated let connection: Connection
    private var receiver = WebSocketReceiver(.client, limit: 16 << 20)
    private var buffer: [UInt8]
    private var offset = 0

    /// Takes over the connection of a completed opening handshake.
    package init(upgrading response: ResponseReader) async {
        connection = response.connection
        buffer = await response.buffer
    }

    func send(_ message: JSONValue) async throws { try await send(.text, message.encoded()) }

    package func send(binary message: [UInt8]) async throws { try await send(.binary, message) }

    /// Ends the connection, and with it a `receive` that is waiting.
    package nonisolated func shutDown() { shutdown(connection.descriptor, Int32(SHUT_RDWR)) }

    func receive() async throws -> JSONValue { try parse(await receiveMessage()) }

    package func receiveMessage() async throws -> Message {
        var hasPinged = false
        while true {
            if let message = try await bufferedMessage() { return message }
            do {
                guard let bytes = try await connection.receive(until: .now + Self.pingInterval) else {
                    throw ConnectionError(.closed, connection.node, "the server closed the connection")
                }
                buffer += bytes
                hasPinged = false
            } catch let error as ConnectionError where error.kind == .timedOut && !hasPinged {
                hasPinged = true
                try await send(.ping, [])
            }
        }
    }

    /// Returns the next message if it has already arrived in full.
    func receiveBuffered() async throws -> JSONValue? { try await bufferedMessage().map(parse) }

    private func bufferedMessage() async throws -> Message? {
        while true {
            switch readFrame() {
            case .needMore:
                buffer.removeFirst(offset)
                offset = 0
                return nil
            case .message(let kind, let range):
                return (kind == .text ? Message.text : Message.binary)(Array(buffer[range]))
            case .assembled(let kind): return (kind == .text ? Message.text : Message.binary)(receiver.assembly)
            case .ping(let range): try await send(.pong, Array(buffer[range]))
            case .pong: continue
            case .close(let code, let range):
                let reason = String(decoding: buffer[range], as: UTF8.self)
                let status = code.map { "close code \($0)" } ?? "no close code"
                throw ConnectionError(.closed, connection.node, reason.isEmpty ? status : "\(reason), \(status)")
            case .failed(_, let reason): throw ConnectionError(.invalidResponse, connection.node, reason)
            }
        }
    }

    private func parse(_ message: Message) throws -> JSONValue {
        guard case .text(let text) = message else {
            throw ConnectionError(.invalidResponse, connection.node, "a message is binary")
        }
        do { return try JSONValue(text) } catch {
            throw ConnectionError(.invalidResponse, connection.node, "a message is not JSON: \(error)")
        }
    }

    private func readFrame() -> WebSocketReceiver.Step {
        var bytes = exchange(&buffer, with: [])
        defer { buffer = bytes }
        var span = bytes.mutableSpan
        var raw = span.mutableBytes
        return receiver.read(&raw, at: &offset)
    }

    private func send(_ opcode: WebSocketFrame.Opcode, _ payload: [UInt8]) async throws {
        var frame: [UInt8] = []
        WebSocketFrame.appendFromClient(opcode, payload.span.bytes, mask: .random(in: 0 ... .max), into: &frame)
        try await connection.send(frame, until: .now + Self.pingInterval)
    }
}
