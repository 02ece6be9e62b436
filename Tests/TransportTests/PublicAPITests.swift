// This file must use only public declarations, as a package that depends on the library would.
import Glibc
import Testing
import Transport

private final class Inbox: DatagramHandler, EventHandler {
    var bytes: [UInt8] = []

    func datagram(_ datagram: RawSpan, from sender: SocketAddress) { datagram.withUnsafeBytes { bytes += $0 } }

    /// The token is the descriptor of a stream socket.
    func ready(_ token: UInt32, _ readiness: Readiness) {
        withUnsafeTemporaryAllocation(byteCount: 64, alignment: 1) { buffer in
            if case .bytes(let count) = Socket.receive(Int32(token), into: buffer) { bytes += buffer[..<count] }
        }
    }
}

@Suite("The public API of Transport")
struct PublicAPITests {
    @Test("A UDP socket receives a datagram, and binding its port again fails")
    func datagrams() throws {
        let (loop, inbox) = (try EventLoop(), Inbox())
        let socket = try DatagramSocket(loop, on: SocketAddress(parsing: "127.0.0.1:0"), handler: inbox)
        defer { socket.close() }
        socket.send([UInt8(7)].span.bytes, to: socket.address)
        for _ in 0..<400 where inbox.bytes.isEmpty { loop.turn(waitingAtMost: 25_000) }
        #expect(inbox.bytes == [7])
        let error = #expect(throws: SocketError.self) { try DatagramSocket(loop, on: socket.address, handler: inbox) }
        #expect(error?.description.hasSuffix("choose another port") == true)
    }

    @Test("A listener accepts a connection, whose data the loop then delivers")
    func streams() throws {
        let (loop, inbox) = (try EventLoop(), Inbox())
        var accepted: Int32 = -1
        let listener = try Listener(loop, on: .loopback(port: 0)) { descriptor, _ in accepted = descriptor.release() }
        defer { listener.close() }
        let client = socket(listener.address.family, Int32(SOCK_STREAM.rawValue), 0)
        defer { close(client) }
        #expect(listener.address.withSockaddr(family: AF_INET) { connect(client, $0, $1) } == 0)
        #expect([UInt8(7)].withUnsafeBytes { Socket.send(client, $0) } == 1)
        for _ in 0..<400 where accepted < 0 { loop.turn(waitingAtMost: 25_000) }
        try #require(accepted >= 0)
        try loop.register(accepted, for: .read, handler: inbox, token: UInt32(accepted))
        for _ in 0..<400 where inbox.bytes.isEmpty { loop.turn(waitingAtMost: 25_000) }
        loop.deregister(accepted)
        close(accepted)
        #expect(inbox.bytes == [7])
    }

    @Test("A server validates a WebSocket handshake, and a client decodes the server's frame")
    func webSocket() {
        let key = WebSocketHandshake.key(1, 2)
        let request = WebSocketHandshake.request(host: "a", target: "/a%20b", key: key)
        var parser = HTTPParser()
        let step = parser.read(request.span.bytes)
        let path = PercentEncoding.decode(request.span.bytes, parser.head.path.range)
        let verdict = WebSocketHandshake.check(parser.head, request.span.bytes)
        #expect(step == .request(consumed: request.count) && path == "/a b")
        #expect(verdict == .accept(WebSocketHandshake.acceptValue(for: key)))

        var (frame, receiver, offset) = ([UInt8](), WebSocketReceiver(.client), 0)
        WebSocketFrame.appendFromServer(.text, Array("hi".utf8).span.bytes, into: &frame)
        let message = frame.withUnsafeMutableBytes { buffer in
            var span = buffer.mutableBytes
            return receiver.read(&span, at: &offset)
        }
        #expect(message == .message(.text, 2..<4))
    }

    @Test("A client decodes a chunked response")
    func chunkedResponse() throws {
        let response = Array("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n".utf8)
        guard case .head(let head) = HTTPResponseHead.read(response.span.bytes) else {
            Issue.record("the head was not parsed")
            return
        }
        var (reader, body) = (ChunkReader(), [UInt8]())
        let end = try reader.read(response.span.bytes, from: head.end, limit: 16, into: &body)
        #expect(head.isChunked && reader.isDone && end == response.count && body == Array("hi".utf8))
    }
}
