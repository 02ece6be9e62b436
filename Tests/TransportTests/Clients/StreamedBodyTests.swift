import Testing

@testable import Transport

@Suite("Admitted and streamed bodies")
struct StreamedBodyTests {
    private static let chunked = "Transfer-Encoding: chunked"
    private let content = [UInt8](repeatElement(Array(UInt8(0)...250), count: 8_192).joined())

    private func put(_ header: String) -> String { "PUT /blob HTTP/1.1\r\nHost: a\r\n\(header)\r\n\r\n" }

    @Test(
        "A refusal comes instead of 100 Continue",
        arguments: ["Content-Length: 5", "Content-Length: 99999999", chunked])
    func refusal(header: String) throws {
        let world = try ServerWorld()
        world.handler.plan = .refuse(status: 401, headers: HTTPHeaderLines(), body: [])
        let peer = world.connect()
        peer.send(put(header + "\r\nExpect: 100-continue"))
        #expect(world.receiveAll(peer).hasPrefix("HTTP/1.1 401 "))
        #expect(world.handler.requests.isEmpty && world.server.counters.inputBytes == 0)
    }

    @Test("Nothing is read until the handler has decided, and no chunk is lost or repeated")
    func lateDecision() throws {
        let world = try ServerWorld()
        world.handler.plan = nil
        let peer = world.connect()
        peer.send(put(Self.chunked) + "2\r\nab\r\n")
        world.world.turn { !world.handler.admitted.isEmpty }
        peer.send("1\r\nc\r\n0\r\n\r\n")
        world.world.settle()
        #expect(world.handler.requests.isEmpty)
        world.server.decide(try #require(world.handler.admitted.first), .collect)
        #expect(world.receive(peer) { $0.hasSuffix(">") }.hasSuffix("</blob:abc>"))
    }

    /// Sends the start of a request whose body the handler is to read, and returns its connection.
    private func begin(_ request: String, _ world: ServerWorld, _ peer: Peer) throws -> ConnectionID {
        (world.handler.plan, world.handler.holds) = (.stream, true)
        peer.send(request)
        world.world.turn { !world.handler.held.isEmpty }
        world.handler.holds = false
        return try #require(world.handler.held.first)
    }

    private func borrow(_ id: ConnectionID, _ world: ServerWorld) throws -> LentSocket {
        var socket: LentSocket?
        world.server.lend(id) { socket = $0 }
        world.world.turn { socket != nil }
        return try #require(socket)
    }

    @Test(
        "An upload beyond the body limit pauses without a timeout, and the next request follows it",
        arguments: [false, true])
    func upload(isChunked: Bool) throws {
        let world = try ServerWorld()
        let (peer, size) = (world.connect(), content.count + 1)
        let head = isChunked ? put(Self.chunked) + String(size, radix: 16) + "\r\n" : put("Content-Length: \(size)")
        let id = try begin(head + "a", world, peer)
        world.world.pass(seconds: 100)
        let socket = try borrow(id, world)
        let tail = (isChunked ? "\r\n0\r\n\r\n" : "") + "GET /next HTTP/1.1\r\nHost: a\r\n\r\n"
        var (rest, uploaded) = (content + Array(tail.utf8), [UInt8]())
        while socket.hasUnreadBody || !rest.isEmpty {
            rest.removeFirst(max(0, peer.send(rest)))
            world.world.settle()
            try socket.receive { $0.withUnsafeBytes { uploaded += $0 } }
        }
        #expect(world.server.counters.inputBytes == 0)
        world.server.takeBack(socket)
        world.handler.respond(id, "<stored>")
        #expect(world.receive(peer) { $0.hasSuffix("</next:>") }.contains("<stored>HTTP/1.1 200"))
        let isIntact = uploaded == [UInt8(ascii: "a")] + content
        #expect(isIntact && world.handler.events.isEmpty)
    }

    @Test(
        "An upload that is malformed, too slow or cut off fails, and its response closes the connection",
        arguments: [LentSocket.Failure.malformed(.badChunk), .tooSlow, .closed])
    func failure(expected: LentSocket.Failure) throws {
        let world = try ServerWorld { if expected == .tooSlow { $0.requestSeconds = 0 } }
        let peer = world.connect()
        let id = try begin(put(Self.chunked), world, peer)
        let socket = try borrow(id, world)
        peer.send(expected == .malformed(.badChunk) ? "x\r\n" : "9\r\n")
        if expected == .closed { peer.shutWriting() }
        #expect(throws: expected) { try socket.receive { _ in } }
        world.server.takeBack(socket)
        world.handler.respond(id, "failed")
        #expect(world.receiveAll(peer).hasSuffix("Connection: close\r\n\r\nfailed"))
        world.world.pass(seconds: 10)
        #expect(world.server.usage.accounts.isEmpty)
    }

    @Test("Closing a connection stops the thread that has its socket")
    func eviction() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        let id = try begin(put("Content-Length: 9000"), world, peer)
        let socket = try borrow(id, world)
        world.server.abort(id)
        world.world.settle()
        #expect(throws: LentSocket.Failure.closed) { try socket.receive { _ in } }
        world.server.takeBack(socket)
        #expect(world.handler.events == ["abandoned"] && world.server.usage.accounts.isEmpty)
    }

    @Test("A response in the middle of an upload closes the connection, so the rest is never read as a request")
    func earlyResponse() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        world.handler.respond(try begin(put("Content-Length: 9000"), world, peer), "full")
        peer.send("GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n")
        #expect(world.receiveAll(peer).hasSuffix("Connection: close\r\n\r\nfull"))
        #expect(world.handler.requests == ["PUT /blob"])
    }

    @Test("The next request follows a body from another thread only if that is complete", arguments: ["abc", "ab"])
    func lentResponse(body: String) throws {
        let world = try ServerWorld()
        let peer = world.connect()
        let next = "GET /next HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
        let id = try begin("GET /blob HTTP/1.1\r\nHost: a\r\n\r\n" + next, world, peer)
        #expect(world.server.beginResponse(id, status: 200, headers: HTTPHeaderLines(), length: 3))
        let socket = try borrow(id, world)
        try Array(body.utf8).withUnsafeBytes { try socket.send($0) }
        world.server.takeBack(socket)
        #expect(world.receiveAll(peer).hasSuffix(body == "abc" ? "</next:>" : "\r\n\r\nab"))
    }

    @Test(
        "A download follows the pace of its client without a buffer, and ends if that stops reading",
        arguments: [true, false], [false, true])
    func download(reads: Bool, usesTLS: Bool) throws {
        let world = try ServerWorld(usesTLS: usesTLS)
        world.handler.holds = true
        let peer = world.connect()
        peer.send("GET /blob HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        world.world.turn { !world.handler.held.isEmpty }
        let id = try #require(world.handler.held.first)
        let body = (0..<8).reduce(into: [UInt8]()) { all, _ in all += content }
        var sent = 0
        world.handler.onWritable = { [unowned world] in
            sent += world.server.write(id, body.span.bytes.extracting(sent..<body.count))
        }
        #expect(world.server.beginResponse(id, status: 200, headers: HTTPHeaderLines(), length: body.count))
        world.handler.onWritable()
        world.world.settle()
        #expect(sent < body.count && world.server.counters.outputBytes <= (usesTLS ? 17 << 10 : 0))
        guard reads else {
            world.world.pass(seconds: 200)
            #expect(world.handler.events == ["abandoned"])
            return
        }
        world.world.turn {
            peer.read()
            return peer.hasEnded
        }
        let isIntact = Array(peer.received.suffix(body.count)) == body
        #expect(isIntact && world.handler.events.isEmpty)
    }
}
