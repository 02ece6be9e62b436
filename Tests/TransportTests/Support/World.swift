import Glibc
import Testing

@testable import Transport

/// An event loop with a simulated clock.
final class World {
    final class Clock { var now: UInt64 = 1_000_000_000 }
    let clock = Clock()
    let loop: EventLoop

    init() throws {
        let clock = clock
        loop = try EventLoop(clock: { clock.now })
    }

    /// Runs the loop until `isDone` returns true, giving up after 400 iterations of at most 25 ms each.
    func turn(until isDone: () -> Bool) {
        var turns = 0
        while !isDone(), turns < 400 {
            loop.turn(waitingAtMost: 25_000)
            turns += 1
        }
    }

    /// Runs a few iterations without waiting, to finish pending work.
    func settle() { for _ in 0..<5 { loop.turn(waitingAtMost: 0) } }

    /// Advances the clock one second at a time. The server would treat a larger jump as a suspended process and extend
    /// its timeouts.
    func pass(seconds: UInt64) {
        for _ in 0..<seconds {
            clock.now += 1_000_000
            settle()
        }
    }
}

/// The client end of a test connection: a non-blocking socket.
final class Peer {
    let descriptor: Int32
    /// Set by `ServerWorld.connect`.
    var tls: StreamSocket?
    private(set) var received: [UInt8] = []
    private(set) var hasEnded = false
    private(set) var wasReset = false

    init(adopting descriptor: Int32) {
        self.descriptor = descriptor
        _ = fcntl(descriptor, F_SETFL, O_NONBLOCK)
    }

    convenience init(to address: SocketAddress) {
        let raw = socket(address.family, Int32(SOCK_STREAM.rawValue), 0)
        let code = address.withSockaddr(family: address.family) { connect(raw, $0, $1) }
        #expect(code == 0, "cannot connect to \(address): \(systemMessage(errno))")
        self.init(adopting: raw)
    }

    deinit { close(descriptor) }

    /// Sends as much as the socket accepts, and returns the number of bytes.
    @discardableResult
    func send(_ bytes: [UInt8]) -> Int {
        if let tls { return bytes.withUnsafeBytes { tls.send($0) } ?? -1 }
        return Glibc.send(descriptor, bytes, bytes.count, Int32(MSG_NOSIGNAL))
    }

    func send(_ text: String) { #expect(send(Array(text.utf8)) == text.utf8.count) }

    func shutWriting() { shutdown(descriptor, Int32(SHUT_WR)) }

    /// Reads the available bytes into `received`.
    func read(atMost limit: Int = .max) {
        if let tls { return decrypt(from: tls) }
        var buffer = [UInt8](repeating: 0, count: min(limit, 1 << 16))
        var left = limit
        while left > 0 {
            let count = recv(descriptor, &buffer, min(buffer.count, left), 0)
            if count <= 0 {
                if count == 0 { hasEnded = true } else if errno != EAGAIN { wasReset = true }
                return
            }
            received += buffer[..<count]
            left -= count
        }
    }

    private func decrypt(from tls: StreamSocket) {
        var buffer = [UInt8](repeating: 0, count: 1 << 16)
        while true {
            switch buffer.withUnsafeMutableBytes({ tls.receive(into: $0) }) {
            case .bytes(let count): received += buffer[..<count]
            case .nothing: return
            case .end: return hasEnded = true
            case .failed: return wasReset = true
            }
        }
    }

    private var decoder = FrameDecoder(.client, limit: 64 << 20)
    private var fed = 0
    /// The WebSocket messages and control frames decoded so far.
    var frameEvents: [FrameEvent] { decoder.frameEvents }
    /// Whether a close frame or a protocol error was decoded.
    var isOver: Bool { decoder.isOver }

    /// Reads the available bytes and decodes them as WebSocket frames.
    func readFrames() {
        read()
        decoder.feed(received[fed...])
        fed = received.count
    }

    /// Returns the received bytes as text and clears them.
    func take() -> String {
        defer {
            received = []
            fed = 0
            decoder.forget()
        }
        return String(decoding: received, as: UTF8.self)
    }

    func drop(_ count: Int) { received.removeFirst(count) }
}

/// A handler that records all callbacks and responds according to the request's path.
final class RecordingHandler: ClientHandler {
    var server: ClientServer!
    var requests: [String] = []
    var events: [String] = []
    /// The connections whose requests were left pending because `holds` is set.
    var held: [ConnectionID] = []
    var holds = false
    /// Whether to call `allowPipelining` for each request.
    var isOrdered = false
    /// The size that it reports for each response that it holds.
    var heldBytes = 0
    var sockets: [ConnectionID] = []
    var streams: [ConnectionID] = []
    /// Called for a connection that overran, before it is closed with code 1013.
    var onOverrun: ((ConnectionID) -> Void)?
    var bodies: [Int] = []
    var isEcho = false
    var plan: BodyPlan? = .collect
    /// The connections for which `admit` was called.
    var admitted: [ConnectionID] = []
    var onWritable: () -> Void = {}
    var onClosed: () -> Void = {}

    /// Charges a connection to the caller that `Host` names.
    private func assign(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) {
        let name = bytes.text(head.host.range)
        server.assign(connection, to: name == "nobody" ? .unverified : ClientAccount(.caller, name: name))
    }

    func admit(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan) -> BodyPlan? {
        assign(connection, head, bytes)
        admitted.append(connection)
        return plan
    }

    func writable(_ connection: ConnectionID) { onWritable() }

    func request(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan) {
        let path = bytes.text(head.path.range)
        requests.append(bytes.text(head.methodName.range) + " " + path)
        assign(connection, head, bytes)
        if isOrdered { server.allowPipelining(connection, heldBytes: heldBytes) }
        bodies.append(body.byteCount)
        if path == "/ws" {
            if server.upgrade(connection, head, bytes) { sockets.append(connection) }
        } else if path == "/stream" {
            if server.stream(connection) { streams.append(connection) }
        } else if holds {
            held.append(connection)
        } else if path == "/large" {
            [UInt8](repeating: 120, count: 3 << 20).withUnsafeBytes {
                server.respond(connection, status: 200, contentType: "text/plain", body: $0.bytes)
            }
        } else if path == "/none" {
            server.respond(connection, status: 204, contentType: nil, body: RawSpan())
        } else {
            body.withUnsafeBytes { respond(connection, "<" + path + ":" + String(decoding: $0, as: UTF8.self) + ">") }
        }
    }

    func pipelined(_ connection: ConnectionID, _ head: HTTPRequestHead, _ bytes: RawSpan, body: RawSpan) -> Bool {
        guard !bytes.equals(head.path.range, "/alone") else { return false }
        request(connection, head, bytes, body: body)
        return true
    }

    func respond(_ connection: ConnectionID, _ text: String) {
        var text = text
        text.withUTF8 {
            server.respond(connection, status: 200, contentType: "text/plain", body: UnsafeRawBufferPointer($0).bytes)
        }
    }

    func send(_ connection: ConnectionID, _ text: String) {
        var text = text
        text.withUTF8 { server.send(connection, .text, UnsafeRawBufferPointer($0).bytes) }
    }

    func broadcast(_ channel: UInt32, _ text: String, mark: UInt64 = 0) {
        var text = text
        text.withUTF8 { server.broadcast(BroadcastChannel(channel), UnsafeRawBufferPointer($0).bytes, mark: mark) }
    }

    func abandoned(_ connection: ConnectionID) { events.append("abandoned") }

    func message(_ connection: ConnectionID, _ kind: WebSocketMessage, _ bytes: RawSpan) {
        if isEcho {
            server.send(connection, kind, bytes)
        } else {
            events.append("\(kind) " + bytes.text(0..<bytes.byteCount))
        }
    }

    func overran(_ connection: ConnectionID, mark: UInt64?) {
        events.append("overran \(mark.map { "\($0)" } ?? "nil")")
        server.resumeSending(connection)
        onOverrun?(connection)
        server.close(connection, code: 1013, reason: "too slow")
    }

    func emptied(_ connection: ConnectionID) { events.append("emptied") }
    func closed(_ connection: ConnectionID, code: UInt16) {
        events.append("closed \(code)")
        onClosed()
    }
    func drained() { events.append("drained") }
    func connectionLimitReached() { events.append("connectionLimitReached") }
    func receivedPeerFrame(_ remote: SocketAddress) { events.append("receivedPeerFrame") }
}

/// A `ClientServer` on its own event loop, listening on a loopback port.
final class ServerWorld {
    let world: World
    let handler = RecordingHandler()
    let server: ClientServer
    let address: SocketAddress

    private let usesTLS: Bool

    init(usesTLS: Bool = false, _ change: (inout ClientSettings) -> Void = { _ in }) throws {
        self.usesTLS = usesTLS
        world = try World()
        var settings = ClientSettings()
        change(&settings)
        server = ClientServer(world.loop, handler: handler, settings: settings)
        handler.server = server
        address = try server.listen(on: .loopback(port: 0), as: usesTLS ? Self.identity() : nil)
    }

    private static func identity() throws -> TLSIdentity {
        let secret = [UInt8](repeating: 7, count: 40)
        let authority = CertificateAuthority(
            try OpenSSL.shared.get(), secret: Array(secret[..<32]), cluster: "test", constraints: NameConstraints())
        return authority.identity(for: []) { secret }
    }

    deinit { server.shutDown() }

    /// With TLS, this returns before the server has read the last message of the handshake.
    func connect() -> Peer {
        let peer = Peer(to: address)
        guard usesTLS, let library = try? OpenSSL.shared.get() else { return peer }
        Socket.setNoDelay(peer.descriptor)
        let client = TLSClient(library, descriptor: peer.descriptor, host: "localhost", trust: .unverified)
        peer.tls = client.socket
        var isEstablished = false
        world.turn {
            if !isEstablished { peer.read() }
            isEstablished = (try? client.isEstablished()) == true
            return isEstablished
        }
        #expect(isEstablished)
        return peer
    }

    /// Runs the loop until the text received by `peer` satisfies `isDone` or the connection ends, and returns that
    /// text.
    func receive(_ peer: Peer, until isDone: (String) -> Bool) -> String {
        world.turn {
            peer.read()
            return isDone(String(decoding: peer.received, as: UTF8.self)) || peer.hasEnded || peer.wasReset
        }
        return String(decoding: peer.received, as: UTF8.self)
    }

    /// Runs the loop until the server closes the connection, and returns everything received.
    func receiveAll(_ peer: Peer) -> String {
        world.turn {
            peer.read()
            return peer.hasEnded || peer.wasReset
        }
        #expect(peer.hasEnded, "the connection is closed without a reset")
        return peer.take()
    }

    func upgraded() -> (peer: Peer, id: ConnectionID) {
        let peer = connect()
        let count = handler.sockets.count
        peer.send(
            "GET /ws HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                + "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n")
        let response = receive(peer) { $0.hasSuffix("\r\n\r\n") }
        #expect(response.hasPrefix("HTTP/1.1 101 "))
        #expect(response.contains("Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"))
        _ = peer.take()
        return (peer, handler.sockets[count])
    }

    /// Opens an event stream and consumes its response head.
    func streaming(version: String = "1.1") -> (peer: Peer, id: ConnectionID) {
        let peer = connect()
        let count = handler.streams.count
        peer.send("GET /stream HTTP/\(version)\r\nHost: a\r\n\r\n")
        let response = receive(peer) { $0.hasSuffix("\r\n\r\n") }
        #expect(response.hasPrefix("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\n"))
        _ = peer.take()
        return (peer, handler.streams[count])
    }

    /// Runs the loop until `peer` has received `count` chunks or the stream ends, and returns all chunks.
    func chunks(_ peer: Peer, count: Int) -> Chunks {
        var found = Chunks(peer.received)
        world.turn {
            let before = peer.received.count
            peer.read()
            if peer.received.count > before { found = Chunks(peer.received) }
            return found.texts.count >= count || found.isComplete || peer.hasEnded || peer.wasReset
        }
        return found
    }

    /// Runs the loop until `peer` has received `count` WebSocket messages or control frames, and returns them.
    func frames(_ peer: Peer, count: Int) -> [FrameEvent] {
        world.turn {
            peer.readFrames()
            return peer.frameEvents.count >= count || peer.hasEnded || peer.isOver
        }
        return peer.frameEvents
    }
}

/// An independent decoder for a chunked body (RFC 9112, section 7.1).
struct Chunks {
    /// The complete chunks, in order.
    var texts: [String] = []
    /// Whether the terminating chunk has arrived.
    var isComplete = false
    /// The number of bytes after the last complete chunk.
    var rest = 0

    init(_ bytes: [UInt8]) {
        var at = 0
        while !isComplete, let lineEnd = bytes[at...].firstIndex(of: 13) {
            guard let size = Int(String(decoding: bytes[at..<lineEnd], as: UTF8.self), radix: 16) else {
                Issue.record("\(String(decoding: bytes[at..<lineEnd], as: UTF8.self)) is not a chunk size")
                break
            }
            let end = lineEnd + 2 + size
            guard bytes.count >= end + 2 else { break }
            #expect(Array(bytes[lineEnd..<lineEnd + 2]) == [13, 10] && Array(bytes[end..<end + 2]) == [13, 10])
            if size == 0 {
                isComplete = true
            } else {
                texts.append(String(decoding: bytes[lineEnd + 2..<end], as: UTF8.self))
            }
            at = end + 2
        }
        rest = bytes.count - at
    }
}

/// Decodes the WebSocket frames that a server sent.
func frameEvents(by bytes: [UInt8]) -> [FrameEvent] { receive([bytes], .client, limit: 64 << 20) }
