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

    @Test(
        "An upload beyond the body limit pauses without a timeout, and the next request follows it",
        arguments: [false, true])
    func upload(isChunked: Bool) throws {
        let world = try ServerWorld()
        (world.handler.plan, world.handler.holds) = (.stream(limit: content.count), true)
        let head =
            isChunked
            ? put(Self.chunked) + String(content.count, radix: 16) + "\r\n" : put("Content-Length: \(content.count)")
        let tail = (isChunked ? "\r\n0\r\n\r\n" : "") + "GET /next HTTP/1.1\r\nHost: a\r\n\r\n"
        var rest = Array(head.utf8) + content + Array(tail.utf8)
        let peer = world.connect()
        func send(until isDone: () -> Bool) {
            world.world.turn {
                rest.removeFirst(max(0, peer.send(rest)))
                #expect(world.server.counters.inputBytes < 1 << 10)
                return isDone()
            }
        }
        send { !world.handler.uploaded.isEmpty }
        let before = world.handler.uploaded.count
        world.world.pass(seconds: 100)
        #expect(world.handler.uploaded.count == before && before < content.count)
        world.handler.holds = false
        world.server.release(try #require(world.handler.admitted.first))
        send { !world.handler.requests.isEmpty }
        #expect(world.receive(peer) { $0.hasSuffix("</next:>") }.contains("<stored>HTTP/1.1 200"))
        let isIntact = world.handler.uploaded == content
        #expect(isIntact && world.handler.events.isEmpty)
    }

    @Test(
        "An upload that is too long, malformed, too slow or cut off is abandoned once",
        arguments: [
            ("Content-Length: 9001", "", "413"), (chunked, "ffff\r\n", "413"), (chunked, "x\r\n", "400"),
            ("Content-Length: 9000", "a", "408"), ("Content-Length: 9000", "a", ""),
        ])
    func failure(header: String, body: String, status: String) throws {
        let world = try ServerWorld()
        world.handler.plan = .stream(limit: 9_000)
        let peer = world.connect()
        peer.send(put(header))
        world.world.turn { !world.handler.admitted.isEmpty }
        peer.send(body)
        if status.isEmpty { peer.shutWriting() }
        world.world.pass(seconds: 40)
        #expect(world.receiveAll(peer).dropFirst(9).prefix(3) == status)
        #expect(world.handler.events == ["abandoned"] && world.server.ledger.accounts.isEmpty)
    }

    @Test("A response in the middle of an upload closes the connection, so the rest is never read as a request")
    func earlyResponse() throws {
        let world = try ServerWorld()
        world.handler.plan = .stream(limit: 9_000)
        let peer = world.connect()
        peer.send(put("Content-Length: 9000"))
        world.world.turn { !world.handler.admitted.isEmpty }
        world.handler.respond(try #require(world.handler.admitted.first), "full")
        peer.send("GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n")
        #expect(world.receiveAll(peer).hasSuffix("Connection: close\r\n\r\nfull"))
        #expect(world.handler.requests.isEmpty && world.handler.uploaded.isEmpty)
    }

    @Test(
        "A download follows the pace of its client without a buffer, and ends if that stops reading",
        arguments: [true, false])
    func download(reads: Bool) throws {
        let world = try ServerWorld()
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
        #expect(sent < body.count && world.server.counters.outputBytes == 0)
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
