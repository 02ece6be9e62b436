import Glibc
import Testing

@testable import Transport

private func get(_ path: String, _ more: String = "") -> String { "GET \(path) HTTP/1.1\r\nHost: a\r\n\(more)\r\n" }

private func body(_ response: String) -> String {
    response.range(of: "\r\n\r\n").map { String(response[$0.upperBound...]) } ?? ""
}

private func status(_ response: String) -> Int? { Int(response.split(separator: " ").dropFirst().first ?? "") }

extension String {
    /// Returns the first occurrence of `text`.
    fileprivate func range(of text: String) -> Range<String.Index>? {
        let (all, wanted) = (Array(utf8), Array(text.utf8))
        guard all.count >= wanted.count else { return nil }
        for start in 0...(all.count - wanted.count) where all[start..<start + wanted.count].elementsEqual(wanted) {
            let lower = utf8.index(utf8.startIndex, offsetBy: start)
            return lower..<utf8.index(lower, offsetBy: wanted.count)
        }
        return nil
    }

    fileprivate func count(of text: String) -> Int {
        var rest = self
        var count = 0
        while let found = rest.range(of: text) {
            count += 1
            rest = String(rest[found.upperBound...])
        }
        return count
    }
}

@Suite("HTTP over sockets")
struct ClientServerTests {
    @Test("A connection is kept alive, and each response declares its length")
    func keepAlive() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        for round in 0..<3 {
            peer.send("POST /\(round) HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi")
            let response = world.receive(peer) { $0.hasSuffix(">") }
            #expect(response.hasPrefix("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n"))
            #expect(response.contains("\r\nContent-Length: 7\r\n"))
            #expect(response.contains("\r\nX-Content-Type-Options: nosniff\r\n"))
            #expect(response.contains(" GMT\r\n"))
            #expect(body(response) == "</\(round):hi>")
            #expect(!response.contains("Connection:"))
            _ = peer.take()
        }
        #expect(world.server.counters.accepted == 1)
        #expect(world.server.counters.requests == 3)
    }

    @Test("The cleanup after many clients is spread over loop iterations", arguments: [false, true])
    func massDisconnect(byTimeout: Bool) throws {
        let world = try ServerWorld()
        let peers = (0..<10).map { _ in world.upgraded().peer }
        var closedPerTurn: [Int: Int] = [:]
        world.handler.onClosed = { [clock = world.world.clock, loop = world.world.loop] in
            clock.now += 30_000
            closedPerTurn[loop.turns, default: 0] += 1
        }
        if byTimeout { world.world.pass(seconds: UInt64(world.server.settings.idleSeconds) + 1) }
        for peer in peers { peer.shutWriting() }
        world.world.turn { world.server.counters.open == 0 }
        #expect(closedPerTurn.values.reduce(0, +) == 10)
        #expect(closedPerTurn.values.max() == 2)
        #expect(world.server.counters.timeouts == (byTimeout ? 10 : 0))
    }

    @Test("A relayed stream has its own limit on the backlog")
    func relayedBacklog() throws {
        let world = try ServerWorld { ($0.subscriberBytes, $0.relayedBytes) = (1_000, 5_000) }
        world.handler.holds = true
        let peer = world.connect()
        peer.send(get("/model"))
        world.world.turn { world.handler.held.count == 1 }
        let id = world.handler.held[0]
        #expect(world.server.stream(id, relaying: HTTPHeaderLines()))
        for (pieces, events) in [(4, []), (7, ["overran nil"])] {
            for _ in 0..<pieces { world.handler.send(id, String(repeating: "x", count: 1_000)) }
            world.world.settle()
            peer.read()
            #expect(world.handler.events == events)
        }
    }

    @Test("Pipelined requests get their responses in order")
    func pipelining() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        peer.send((0..<50).map { get("/\($0)") }.joined())
        let responses = world.receive(peer) { $0.hasSuffix("</49:>") }
        let bodies = responses.split(separator: "<").dropFirst().map { $0.prefix { $0 != ">" } }
        #expect(bodies.map(String.init) == (0..<50).map { "/\($0):" })
        #expect(world.handler.requests == (0..<50).map { "GET /\($0)" })
    }

    @Test(
        "A request that cannot be pipelined waits for the earlier responses, and is counted once",
        arguments: [
            "GET /alone HTTP/1.1\r\nHost: a\r\n\r\n", "HEAD /c HTTP/1.1\r\nHost: a\r\n\r\n", "GET /c HTTP/1.0\r\n\r\n",
            "POST /c HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n",
            "POST /c HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx",
            "GET /alone HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
        ])
    func ordered(last: String) throws {
        let world = try ServerWorld()
        (world.handler.isOrdered, world.handler.holds) = (true, true)
        let peer = world.connect()
        peer.send(get("/a") + "POST /b HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx" + last)
        world.world.turn { world.handler.held.count == 2 }
        world.handler.respond(world.handler.held[0], "<1>")
        world.world.settle()
        #expect(world.handler.requests == ["GET /a", "POST /b"])
        world.handler.respond(world.handler.held[1], "<2>")
        world.world.turn { world.handler.held.count == 3 }
        let responses = world.receive(peer) { $0.hasSuffix("<2>") }
        #expect(responses.contains("<1>HTTP/1.1 200") && !responses.contains("Connection:"))
        #expect(world.server.counters.requests == 3)
    }

    @Test("Pipelining pauses at the limits on requests and on the size of held responses", arguments: [0, 400_000])
    func pipelineLimits(heldBytes: Int) throws {
        let world = try ServerWorld()
        (world.handler.isOrdered, world.handler.holds, world.handler.heldBytes) = (true, true, heldBytes)
        let (peer, limit) = (world.connect(), heldBytes == 0 ? 256 : 3)
        peer.send(String(repeating: get("/a"), count: limit + 1))
        world.world.turn { world.handler.held.count == limit }
        world.world.settle()
        #expect(world.handler.held.count == limit)
        for id in world.handler.held { world.handler.respond(id, "<>") }
        world.world.turn { world.handler.held.count == limit + 1 }
    }

    @Test("Each pipelined response is counted under the label of its own request")
    func pipelinedLabels() throws {
        let world = try ServerWorld()
        (world.handler.isOrdered, world.handler.holds) = (true, true)
        var labels: [UInt8] = []
        world.server.onResponses = { label, _, _, _ in labels.append(label) }
        let peer = world.connect()
        for label: UInt8 in 1...3 {
            peer.send(get("/a"))
            world.world.turn { world.handler.held.count == label }
            world.server.setMetricsLabel(world.handler.held[0], label)
        }
        for id in world.handler.held { world.handler.respond(id, "<>") }
        world.server.reportResponses()
        #expect(labels == [1, 2, 3])
    }

    @Test(
        "Pipelining stops at a request for which the handler has not allowed it, and after one that closes",
        arguments: [false, true])
    func orderEnds(closes: Bool) throws {
        let world = try ServerWorld()
        let post = "POST /a HTTP/1.1\r\nHost: a\r\n\(closes ? "Connection: close\r\n" : "")Content-Length: 1\r\n\r\nx"
        world.handler.isOrdered = true
        let first = world.connect()
        first.send(closes ? post : post + post)
        world.world.turn { world.handler.requests.count == (closes ? 1 : 2) }
        (world.handler.isOrdered, world.handler.holds) = (closes, true)
        let peer = closes ? world.connect() : first
        peer.send((closes ? post : get("/b")) + post)
        world.world.turn { !world.handler.held.isEmpty }
        world.world.settle()
        #expect(world.handler.held.count == 1)
    }

    @Test("An error response follows the responses to earlier pipelined requests")
    func orderedRefusal() throws {
        let world = try ServerWorld { $0.request.body = 100 }
        let peer = world.connect()
        func post(_ count: Int) -> String {
            "POST /a HTTP/1.1\r\nHost: a\r\nContent-Length: \(count)\r\n\r\n" + String(repeating: "x", count: count)
        }
        peer.send(post(1))
        _ = world.receive(peer) { $0.hasSuffix(">") }
        _ = peer.take()
        (world.handler.isOrdered, world.handler.holds) = (true, true)
        peer.send(post(2) + post(3) + post(101))
        world.world.turn { world.handler.held.count == 2 }
        for id in world.handler.held { world.handler.respond(id, "<ok>") }
        let responses = world.receiveAll(peer)
        #expect(responses.ranges(of: "<ok>").count == 2 && responses.contains("<ok>HTTP/1.1 413 "))
    }

    @Test("Only one request is in progress at a time, however late its response is")
    func lateResponses() throws {
        let world = try ServerWorld()
        world.handler.holds = true
        let peer = world.connect()
        peer.send(get("/a") + get("/b"))
        world.world.turn { !world.handler.held.isEmpty }
        world.world.settle()
        #expect(world.handler.requests == ["GET /a"])
        world.handler.respond(world.handler.held[0], "first")
        world.world.turn { world.handler.held.count == 2 }
        #expect(world.handler.requests == ["GET /a", "GET /b"])
        world.handler.respond(world.handler.held[1], "second")
        world.handler.respond(world.handler.held[1], "responded twice")
        let text = world.receive(peer) { $0.hasSuffix("second") }
        #expect(text.count(of: "HTTP/1.1 200 OK") == 2)
        #expect(body(text).hasPrefix("first"))
        #expect(!text.contains("twice"))
    }

    @Test("A client that disconnects before its response is reported, and the response is dropped")
    func abandoned() throws {
        let world = try ServerWorld()
        world.handler.holds = true
        var peer: Peer? = world.connect()
        peer?.send(get("/a"))
        world.world.turn { !world.handler.held.isEmpty }
        // A zero linger time makes `close` send a reset, which the server cannot mistake for a half-close.
        var option = linger(l_onoff: 1, l_linger: 0)
        setsockopt(peer!.descriptor, SOL_SOCKET, SO_LINGER, &option, socklen_t(MemoryLayout<linger>.size))
        peer = nil
        world.world.turn { !world.handler.events.isEmpty }
        #expect(world.handler.events == ["abandoned"])
        world.handler.respond(world.handler.held[0], "too late")
        world.world.settle()
        #expect(world.server.counters.open == 0)
    }

    @Test("A client that has closed its sending side still gets its responses")
    func halfClosed() throws {
        let world = try ServerWorld()
        world.handler.holds = true
        let peer = world.connect()
        peer.send(get("/a") + get("/b"))
        peer.shutWriting()
        world.world.turn { world.handler.held.count == 1 }
        world.world.settle()
        world.handler.respond(world.handler.held[0], "first")
        world.world.turn { world.handler.held.count == 2 }
        world.handler.respond(world.handler.held[1], "second")
        let text = world.receiveAll(peer)
        #expect(text.count(of: "HTTP/1.1 200 OK") == 2)
        #expect(world.server.counters.open == 0)
    }

    @Test("HEAD has the length but no body; 204 has neither")
    func bodiless() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        peer.send("HEAD /large HTTP/1.1\r\nHost: a\r\n\r\n" + get("/none") + get("/end"))
        let text = world.receive(peer) { $0.hasSuffix(">") }
        #expect(text.contains("Content-Length: 3145728\r\n"))
        #expect(text.contains("HTTP/1.1 204 No Content\r\nX-Content"))
        #expect(text.utf8.count < 1_000)
    }

    @Test("An HTTP/1.0 connection is kept alive only on request, and the response confirms it")
    func oldClients() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        peer.send("GET /a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        #expect(world.receive(peer) { $0.hasSuffix(">") }.contains("\r\nConnection: keep-alive\r\n"))
        _ = peer.take()
        peer.send("GET /b HTTP/1.0\r\n\r\n")
        let last = world.receiveAll(peer)
        #expect(last.contains("\r\nConnection: close\r\n"))
        #expect(body(last) == "</b:>")
    }

    @Test("A client that expects 100 Continue gets it before it sends the body")
    func expectContinue() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        peer.send("POST /a HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n")
        #expect(world.receive(peer) { $0.hasSuffix("\r\n\r\n") } == "HTTP/1.1 100 Continue\r\n\r\n")
        _ = peer.take()
        peer.send("bo")
        world.world.settle()
        peer.send("dy")
        #expect(body(world.receive(peer) { $0.hasSuffix(">") }) == "</a:body>")
    }

    @Test("A chunked body arrives intact, however it is split")
    func chunked() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        let text =
            "POST /a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n3;x=y\r\ndef\r\n0\r\nT: u\r\n\r\n"
        for byte in text.utf8 {
            peer.send([byte])
            world.world.loop.turn(waitingAtMost: 25_000)
        }
        peer.send(get("/b"))
        let responses = world.receive(peer) { $0.hasSuffix("</b:>") }
        #expect(body(responses).hasPrefix("</a:abcdef>HTTP/1.1 200 OK"))
    }

    @Test(
        "An unparsable request gets a status and a message, and the connection closes",
        arguments: [
            ("GET / HTTP/1.1\r\n\r\n", 400), ("GET / HTTP/3.0\r\nHost: a\r\n\r\n", 505),
            ("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1048577\r\n\r\n", 413),
            ("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip\r\n\r\n", 501),
            ("POST / HTTP/1.1\r\nHost: a\r\nExpect: a miracle\r\nContent-Length: 1\r\n\r\n", 417),
            ("GET /" + String(repeating: "a", count: 20_000) + " HTTP/1.1\r\n", 431),
        ])
    func refusals(text: String, expected: Int) throws {
        let world = try ServerWorld()
        let peer = world.connect()
        // The bytes after the invalid request must not be parsed as another request.
        peer.send(text + get("/smuggled"))
        let response = world.receive(peer) { $0.hasSuffix("\"}") }
        #expect(status(response) == expected)
        #expect(response.contains("\r\nConnection: close\r\n"))
        #expect(body(response).hasPrefix("{\"code\":\"") && body(response).contains(",\"message\":\""))
        peer.shutWriting()
        _ = world.receiveAll(peer)
        world.world.turn { world.server.counters.open == 0 }
        #expect(world.handler.requests.isEmpty)
        #expect(world.server.counters.badRequests == 1)
        #expect(world.server.counters.open == 0)
    }

    @Test("The error response arrives even while the client is still sending a rejected body")
    func refusedBody() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        peer.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000000\r\n\r\n")
        for _ in 0..<20 {
            peer.send([UInt8](repeating: 0, count: 10_000))
            world.world.settle()
        }
        let response = world.receive(peer) { $0.hasSuffix("\"}") }
        #expect(status(response) == 413)
        #expect(!peer.wasReset)
    }

    @Test("The server stops reading from a client that does not read its responses, and resumes later")
    func backPressure() throws {
        let world = try ServerWorld { $0.unsentBytes = 1 << 20 }
        let peer = world.connect()
        peer.send((0..<8).map { _ in get("/large") }.joined())
        world.world.turn { !world.handler.requests.isEmpty }
        world.world.settle()
        // A single response exceeds the limit, so the remaining requests wait.
        #expect(world.handler.requests.count < 8)
        var total = 0
        world.world.turn {
            peer.read()
            total += peer.take().utf8.count
            return total >= 8 * (3 << 20)
        }
        #expect(world.handler.requests.count == 8)
        #expect(total > 8 * (3 << 20))
    }

    @Test("A slow head gets 408 and a silent connection is closed, but one that waits for its response is kept")
    func timeouts() throws {
        let world = try ServerWorld()
        let slow = world.connect()
        let silent = world.connect()
        let patient = world.connect()
        slow.send("GET / HTTP/1.1\r\nHo")
        patient.send(get("/a"))
        world.handler.holds = true
        world.world.turn { world.handler.held.count == 1 && world.server.counters.open == 3 }
        world.world.settle()
        world.world.pass(seconds: 9)
        #expect(world.server.counters.timeouts == 0)
        world.world.pass(seconds: 2)
        #expect(status(world.receive(slow) { $0.hasSuffix("\"}") }) == 408)
        world.world.pass(seconds: 80)
        silent.read()
        #expect(silent.hasEnded)
        #expect(world.server.counters.open == 1)
        world.handler.respond(world.handler.held[0], "at last")
        #expect(world.receive(patient) { $0.hasSuffix("at last") }.hasSuffix("at last"))
    }

    @Test(
        "A request that trickles in gets 408 after 30 s, whatever length it declares, and the connection ends",
        arguments: [
            ("Content-Length: 4000", "x"), ("Content-Length: 40960", "x"), ("Content-Length: 1048576", "x"),
            ("Transfer-Encoding: chunked", "1\r\nx\r\n"),
        ])
    func trickle(length: String, piece: String) throws {
        let world = try ServerWorld()
        let peer = world.connect()
        peer.send("POST / HTTP/1.1\r\nHost: a\r\n\(length)\r\n\r\n")
        world.world.turn { world.server.counters.bytesIn > 0 }
        for _ in 1..<30 {
            peer.send(piece)
            world.world.pass(seconds: 1)
        }
        #expect(world.server.counters.timeouts == 0)
        world.world.pass(seconds: 1)
        let response = world.receiveAll(peer)
        #expect(status(response) == 408 && response.contains("\r\nConnection: close\r\n"))
        #expect(body(response).contains("30 s behind a rate of 1 KiB/s"))
        world.world.pass(seconds: 2)
        #expect(world.server.counters.open == 0 && world.server.counters.timeouts == 1)
        #expect(world.handler.requests.isEmpty)
    }

    @Test("A fast start earns no time for trickling afterwards")
    func fastStart() throws {
        let world = try ServerWorld()
        let peer = world.connect()
        peer.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1048576\r\n\r\n")
        for kibibytes in 1...60 {
            peer.send(String(repeating: "x", count: 1 << 10))
            world.world.turn { world.server.counters.bytesIn > kibibytes << 10 }
        }
        for _ in 0..<32 {
            if world.server.counters.timeouts == 0 { peer.send("x") }
            world.world.pass(seconds: 1)
        }
        #expect(world.server.counters.timeouts == 1)
    }

    @Test("A long body that arrives slowly but steadily is accepted, and one whose client falls silent times out")
    func slowUpload() throws {
        let world = try ServerWorld()
        let (steady, chunked, silent) = (world.connect(), world.connect(), world.connect())
        let piece = String(repeating: "x", count: 1 << 10)
        for peer in [steady, silent] { peer.send("POST /a HTTP/1.1\r\nHost: a\r\nContent-Length: 204800\r\n\r\n") }
        chunked.send("POST /b HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
        for second in 0..<200 {
            steady.send(piece)
            chunked.send("400\r\n\(piece)\r\n")
            world.world.pass(seconds: 1)
            silent.read()
            #expect(silent.hasEnded == (second >= 30), "after \(second + 1) s")
        }
        chunked.send("0\r\n\r\n")
        world.world.turn { world.handler.requests.count == 2 }
        #expect(world.handler.bodies == [204_800, 204_800])
        #expect(status(silent.take()) == 408)
    }

    @Test("Draining finishes pending requests, leaves WebSockets to the handler, and accepts no connection")
    func drain() throws {
        let world = try ServerWorld()
        let (socket, id) = world.upgraded()
        let idle = world.connect()
        idle.send(get("/a"))
        _ = world.receive(idle) { $0.hasSuffix(">") }
        _ = idle.take()
        let busy = world.connect()
        world.handler.holds = true
        busy.send(get("/b"))
        world.world.turn { world.handler.held.count == 1 }

        world.server.drain()
        world.handler.send(id, "go there")
        world.server.close(id, code: 1001, reason: "gone")
        #expect(world.frames(socket, count: 2) == [.text("go there"), .close(1001, "gone")])
        socket.send(frame(0x88, [3, 233]))
        #expect(world.receiveAll(idle) == "")
        world.world.settle()
        #expect(!world.handler.events.contains("drained"))
        world.handler.respond(world.handler.held[0], "done")
        let response = world.receive(busy) { $0.hasSuffix("done") }
        #expect(response.contains("\r\nConnection: close\r\n"))
        busy.shutWriting()
        idle.shutWriting()
        world.world.turn { world.handler.events.contains("drained") }
        #expect(world.handler.events == ["closed 1001", "drained"])

        let late = Glibc.socket(AF_INET, Int32(SOCK_STREAM.rawValue), 0)
        defer { close(late) }
        #expect(world.address.withSockaddr(family: AF_INET) { Glibc.connect(late, $0, $1) } == -1)
    }

    @Test("Beyond the limit each connection gets one response, and silent connections are evicted")
    func limit() throws {
        let world = try ServerWorld { ($0.connections, $0.spareConnections) = (2, 1) }
        let peers = (0..<4).map { _ in world.connect() }
        world.world.turn { world.handler.events.count == 2 }
        #expect(world.handler.events == ["connectionLimitReached", "connectionLimitReached"])
        peers[2].read()
        #expect(peers[2].hasEnded || peers[2].wasReset)
        peers[3].send("GET /spare HTTP/1.1\r\nHost: nobody\r\n\r\n")
        #expect(
            world.receive(peers[3]) { $0.hasSuffix(">") }.contains("\r\nConnection: close\r\n"),
            "a spare connection gets one response")
        peers[0].send(get("/a"))
        #expect(world.receive(peers[0]) { $0.hasSuffix(">") }.hasSuffix("</a:>"))
    }

    @Test("An idle connection holds no buffer")
    func idle() throws {
        let world = try ServerWorld()
        let (peer, id) = world.upgraded()
        peer.send(frame(0x81, "hello"))
        world.world.turn { !world.handler.events.isEmpty }
        let connection = try #require(world.server.connection(id))
        #expect(connection.input.reserved == 0)
        #expect(connection.output.reserved == 0)
    }

    @Test("A port that is in use gives an error that says so")
    func taken() throws {
        let world = try ServerWorld()
        let other = try World()
        let server = ClientServer(other.loop, handler: world.handler)
        defer { server.shutDown() }
        let error = #expect(throws: SocketError.self) { try server.listen(on: world.address) }
        #expect(
            error?.description
                == "cannot listen on \(world.address): address already in use; "
                + "stop the other program or choose another port with --http")
    }
}
