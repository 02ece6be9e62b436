import Glibc
import Testing

@testable import Transport

@Suite("Clients with TLS")
struct ClientTLSTests {
    private func get(_ path: String, _ header: String = "") -> String {
        "GET \(path) HTTP/1.1\r\nHost: a\r\n\(header)\r\n"
    }

    /// Returns the ciphertext of one record for each text, without sending it.
    private func records(_ texts: [String], of peer: Peer) -> [UInt8] {
        var pair: [Int32] = [0, 0]
        #expect(socketpair(AF_UNIX, Int32(SOCK_STREAM.rawValue), 0, &pair) == 0)
        let (capture, original) = (Peer(adopting: pair[1]), dup(peer.descriptor))
        dup2(pair[0], peer.descriptor)
        for text in texts { peer.send(text) }
        dup2(original, peer.descriptor)
        close(original)
        close(pair[0])
        capture.read()
        return capture.received
    }

    private func sendRaw(_ bytes: ArraySlice<UInt8>, _ peer: Peer) {
        #expect(bytes.withUnsafeBytes { Socket.send(peer.descriptor, $0) } == bytes.count)
    }

    @Test("Requests that arrive with the end of the handshake and before close_notify are answered")
    func halfClose() throws {
        let world = try ServerWorld(usesTLS: true)
        let peer = world.connect()
        peer.send(get("/a"))
        peer.send(get("/b"))
        peer.tls?.tls?.sendCloseNotify()
        #expect(world.receiveAll(peer).hasSuffix("</b:>"))
        #expect(world.handler.requests == ["GET /a", "GET /b"] && world.server.counters.open == 0)
    }

    @Test(
        "Every complete record is processed without further input, wherever a read ends",
        arguments: [1, 5, 6, 9_000, 16_405, 16_406, 16_409])
    func splitRecords(cut: Int) throws {
        let world = try ServerWorld(usesTLS: true)
        let peer = world.connect()
        peer.send(get("/first"))
        _ = world.receive(peer) { $0.hasSuffix(">") }
        let body = String(repeating: "0123456789abcdef", count: 1_024)
        peer.send("PUT /put HTTP/1.1\r\nHost: a\r\nContent-Length: \(body.utf8.count)\r\n\r\n")
        let bytes = records([body] + (0..<20).map { get("/\($0)") }, of: peer)
        sendRaw(bytes[..<cut], peer)
        world.world.settle()
        sendRaw(bytes[cut...], peer)
        #expect(world.receive(peer) { $0.hasSuffix("</19:>") }.contains("</put:\(body)>"))
        #expect(world.handler.requests.count == 22 && world.server.counters.inputBytes == 0)
    }

    @Test("An unfinished record counts as input, and a damaged one closes the connection")
    func damagedRecord() throws {
        let world = try ServerWorld(usesTLS: true)
        let peer = world.connect()
        world.world.turn { world.server.counters.open == 1 }
        let bytes = records([get("/a")], of: peer)
        sendRaw(bytes.dropLast(), peer)
        world.world.turn { world.server.counters.inputBytes > 0 }
        #expect(world.server.counters.inputBytes == TLSStream.recordBytes)
        sendRaw([~bytes[bytes.count - 1]], peer)
        world.world.turn { world.server.counters.open == 0 }
        #expect(world.server.counters.open == 0 && world.server.counters.inputBytes == 0)
        #expect(world.handler.requests.isEmpty)
    }

    @Test("The last record is sent even if it alone did not fit into the socket", arguments: [false, true])
    func lastRecord(isBroadcast: Bool) throws {
        let world = try ServerWorld(usesTLS: true)
        let (peer, id) = world.upgraded()
        let connection = try #require(world.server.connection(id))
        Socket.set(connection.descriptor, SOL_SOCKET, SO_SNDBUF, 32 << 10)
        world.server.setChannel(id, BroadcastChannel(1))
        let text = String(repeating: "x", count: 10_000)
        var count = 0
        while !connection.socket.hasUnsent, count < 5_000 {
            if isBroadcast { world.handler.broadcast(1, text) } else { world.handler.send(id, text) }
            world.world.settle()
            count += 1
        }
        world.server.notify(id)
        world.world.settle()
        #expect(world.handler.events.isEmpty && world.server.counters.outputBytes > 0)
        #expect(world.frames(peer, count: count).count == count)
        #expect(world.handler.events == ["emptied"])
    }

    @Test("A slow subscriber gets whole frames in order, and then the close frame")
    func slowSubscriber() throws {
        let world = try ServerWorld(usesTLS: true) { $0.subscriberBytes = 100_000 }
        let (peer, id) = world.upgraded()
        Socket.set(try #require(world.server.connection(id)).descriptor, SOL_SOCKET, SO_SNDBUF, 32 << 10)
        world.server.setChannel(id, BroadcastChannel(1))
        func text(_ number: Int) -> String { "\(number)" + String(repeating: "x", count: 700) }
        var count = 0
        while world.handler.events.isEmpty, count < 50_000 {
            count += 1
            world.handler.broadcast(1, text(count), mark: UInt64(count))
            if count % 7 == 0 { world.world.settle() }
        }
        let events = world.frames(peer, count: .max)
        #expect(peer.isOver && world.handler.events.first == "overran \(events.count - 1)")
        let expected = (1..<events.count).flatMap { [0x81, 126, 2, UInt8(text($0).utf8.count - 512)] + text($0).utf8 }
        let isIntact = peer.received.starts(with: expected)
        #expect(isIntact)
    }

    @Test("Plain text closes its connection at once, and silence after ten seconds")
    func noHandshake() throws {
        let world = try ServerWorld(usesTLS: true)
        let (plain, silent) = (Peer(to: world.address), Peer(to: world.address))
        plain.send(get("/a"))
        #expect(!world.receive(plain) { _ in false }.contains("HTTP"))
        #expect(world.server.connectionUse.used == 1)
        world.world.pass(seconds: 11)
        #expect(world.receiveAll(silent).isEmpty && world.server.connectionUse.used == 0)
    }
}
