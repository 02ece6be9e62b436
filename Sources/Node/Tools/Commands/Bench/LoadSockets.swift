import HyphaClient
import CLISupport
import JSON
import Transport

/// WebSocket connections on a benchmark's event loop.
final class LoadSockets: EventHandler {
    private var connections: [LoadConnection] = []
    private var receivers: [WebSocketReceiver] = []
    private let buffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 256 << 10, alignment: 16)
    /// Receives each message, the index of its connection, and its time of arrival in nanoseconds.
    var onMessage: (RawSpan, _ index: Int, _ now: UInt64) -> Void = { _, _, _ in }
    private(set) var errors = 0
    private(set) var firstError: String?

    /// Opens the connections one after the other, spread over the nodes.
    init(count: Int, nodes: [NodeURL], loop: EventLoop, path: (_ index: Int) -> String) throws {
        let client = Client.forUser(nodes)
        for index in 0..<count {
            let (node, path) = (nodes[index % nodes.count], path(index))
            let (socket, input) = try blockingWait {
                let response = try await client.upgrade(path, at: node)
                return (response.connection, await response.buffer)
            }
            connections.append(try LoadConnection(socket, index: index, input: input, loop: loop, handler: self))
            receivers.append(WebSocketReceiver(.client))
        }
    }

    deinit { buffer.deallocate() }

    /// Connections that ended before the benchmark did.
    var closed: Int { connections.count { !$0.isOpen } }

    /// Buffers a message on the connection with this index. It is sent by `flush` or, if this is called from
    /// `onMessage` for the same connection, once the received messages have been handled.
    func send(_ message: JSONValue, on index: Int) { send(.text, message.encoded().span.bytes, on: index) }

    private func send(_ opcode: WebSocketFrame.Opcode, _ payload: RawSpan, on index: Int) {
        connections[index].write { WebSocketFrame.appendFromClient(opcode, payload, mask: 0x5a5a_5a5a, into: &$0) }
    }

    func flush() { for connection in connections { connection.flush() } }

    func ready(_ token: UInt32, _ readiness: Readiness) {
        let connection = connections[Int(token)]
        connection.receive(into: buffer) { bytes, used in read(bytes, &used, Int(token)) }
        if connection.waitingBytes > 0 { connection.flush() }
    }

    private func read(_ bytes: UnsafeMutableRawBufferPointer, _ used: inout Int, _ index: Int) {
        let now = MonotonicClock.nanoseconds()
        var span = bytes.mutableBytes
        while true {
            switch receivers[index].read(&span, at: &used) {
            case .needMore: return
            case .message(_, let range): onMessage(UnsafeRawBufferPointer(rebasing: bytes[range]).bytes, index, now)
            case .assembled:
                let whole = receivers[index].assembly
                onMessage(whole.span.bytes, index, now)
            case .ping(let range): send(.pong, UnsafeRawBufferPointer(rebasing: bytes[range]).bytes, on: index)
            case .pong: continue
            case .close(let code, let reason):
                let words = String(decoding: bytes[reason], as: UTF8.self)
                firstError = firstError ?? printable("a subscriber was closed: \(code.map(String.init) ?? "") \(words)")
                used = bytes.count
                return connections[index].end()
            case .failed(_, let reason):
                errors += 1
                firstError = firstError ?? reason
                used = bytes.count
                return connections[index].end()
            }
        }
    }
}
