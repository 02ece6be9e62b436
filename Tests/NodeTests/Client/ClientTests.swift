import CLISupport
import Foundation
import Glibc
import Synchronization
import Testing
import Transport

@testable import HyphaClient

/// A server on a free port that serves one request per connection. `script` returns the pieces of the response, after
/// which the server closes the connection.
private final class ScriptedServer: Sendable {
    let node: NodeURL
    private let received = Mutex<[String]>([])

    /// Stops listening after `connections`.
    init(connections: Int = 1, _ script: @escaping @Sendable (_ request: String) -> [[UInt8]]) throws {
        let listener = socket(AF_INET, Int32(SOCK_STREAM.rawValue | SOCK_CLOEXEC.rawValue), 0)
        var address = sockaddr_in()
        address.sin_family = sa_family_t(AF_INET)
        address.sin_addr.s_addr = UInt32(0x7f00_0001).bigEndian
        var size = socklen_t(MemoryLayout<sockaddr_in>.size)
        let isBound = withUnsafeMutablePointer(to: &address) { pointer in
            pointer.withMemoryRebound(to: sockaddr.self, capacity: 1) {
                bind(listener, $0, size) == 0 && listen(listener, 8) == 0 && getsockname(listener, $0, &size) == 0
            }
        }
        try #require(isBound)
        node = NodeURL(target: HostPort(host: "127.0.0.1", port: UInt16(bigEndian: address.sin_port)))
        Thread.detachNewThread { [self] in
            for number in 1...connections {
                let connection = accept(listener, nil, nil)
                if number == connections { close(listener) }
                serve(connection, script)
            }
        }
    }

    var requests: [String] { received.withLock { $0 } }

    private func serve(_ connection: Int32, _ script: (String) -> [[UInt8]]) {
        var (request, chunk) = ("", [UInt8](repeating: 0, count: 4_096))
        while !request.contains("\r\n\r\n") {
            let count = recv(connection, &chunk, chunk.count, 0)
            if count <= 0 { break }
            request += String(decoding: chunk[..<count], as: UTF8.self)
        }
        received.withLock { $0.append(request) }
        for piece in script(request) { send(connection, piece, piece.count, Int32(MSG_NOSIGNAL)) }
        // Closing a socket with unread bytes would discard the response, so wait for the client to close.
        shutdown(connection, Int32(SHUT_WR))
        while recv(connection, &chunk, chunk.count, 0) > 0 {}
        close(connection)
    }
}

private func raw(_ head: String, _ body: String = "") -> [UInt8] {
    Array((head.replacing("\n", with: "\r\n") + "\r\n\r\n" + body).utf8)
}

private func response(_ status: Int, _ body: String = "{}", headers: String = "") -> [UInt8] {
    raw("HTTP/1.1 \(status) Status\nConnection: close\nContent-Length: \(body.utf8.count)\(headers)", body)
}

private func header(_ name: String, in request: String) -> String? {
    request.split(separator: "\r\n").first { $0.hasPrefix("\(name): ") }.map { String($0.dropFirst(name.count + 2)) }
}

/// A client that tries each server once. Its timeouts allow for other tests that occupy the cooperative pool.
private func makeClient(_ servers: ScriptedServer..., agent: String? = nil, token: String? = nil) -> Client {
    var client = Client(nodes: servers.map(\.node), agent: agent, token: token, connectTimeout: .seconds(1_800))
    (client.retryTimeout, client.requestTimeout) = (.zero, .seconds(1_800))
    return client
}

@Suite("The Swift client")
struct ClientTests {
    @Test("A request is well formed, and its response may arrive in pieces", arguments: [1, 20, 70])
    func post(cut: Int) async throws {
        let whole = response(201, #"{"id":1}"#, headers: "\nHypha-Tick: 17")
        let server = try ScriptedServer { _ in [Array(whole[..<cut]), Array(whole[cut...])] }
        let client = makeClient(server, agent: "a b", token: "t\r\nX: y")
        let result = try await client.send(.init(.post, "/api/events?x=1", body: [:]))
        #expect(try result.json() == ["id": 1])
        #expect(result.status == 201 && result.tick == 17)
        let expected =
            "POST /api/events?x=1 HTTP/1.1\r\nHost: \(server.node.target)\r\nAuthorization: Bearer tX: y\r\n"
            + "Hypha-Agent: a%20b\r\nPrefer: peer\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
        #expect(server.requests == [expected])
    }

    @Test("A response body ends by its length, by chunks or with the connection")
    func bodies() async throws {
        let chunked = "HTTP/1.1 200 OK\nTransfer-Encoding: chunked"
        let rows: [([UInt8], body: String)] = [
            (raw("HTTP/1.1 200 OK\ncontent-LENGTH:2", "{} trailing"), "{}"),
            (raw(chunked, "2;x=y\r\n{}\r\nA\r\n0123456789\r\n0\r\n\r\n"), "{}0123456789"),
            (raw("HTTP/1.0 200 OK\nServer: x", "all"), "all"), (raw("HTTP/1.1 204 No Content\nServer: x"), ""),
            (raw("HTTP/1.1 100 Continue") + response(200), "{}"),
        ]
        for (bytes, body) in rows {
            let client = makeClient(try ScriptedServer { _ in [bytes] })
            #expect(try await client.send(.init(.get, "/")).body == Array(body.utf8))
        }
    }

    @Test("A truncated or malformed response is an error")
    func invalidResponses() async throws {
        let whole = response(200)
        var rows = whole.indices.map { (Array(whole[..<$0]), ConnectionError.Kind.closed) }
        rows.append((raw("SSH-2.0-OpenSSH_9.2"), .invalidResponse))
        rows.append((raw("HTTP/1.1 200 OK\nTransfer-Encoding: chunked", "ffffffffffffffff\r\n"), .invalidResponse))
        for (bytes, kind) in rows {
            let client = makeClient(try ScriptedServer { _ in [bytes] })
            let error = await #expect(throws: ConnectionError.self) { try await client.request(.get, "/") }
            #expect(error?.kind == kind)
        }
    }

    @Test("An error response has the node's status, code, message and field, and is not retried")
    func apiError() async throws {
        let server = try ScriptedServer { _ in [response(400, #"{"code":"c","message":"a\u0007b","field":"f"}"#)] }
        let client = makeClient(server, server)
        let error = try await #require(throws: APIError.self) { try await client.request(.get, "/") }
        #expect(error.status == 400 && error.code == "c" && error.field == "f")
        #expect(describe(error) == "a\\u{7}b (HTTP 400)")
    }

    @Test("If no node listens, the command line suggests starting one")
    func unreachable() async throws {
        let client = Client.forUser([try #require(NodeURL("localhost:1"))], retryTimeout: .zero)
        let error = try await #require(throws: ConnectionError.self) { try await client.request(.post, "/") }
        #expect(error.kind == .unreachable && describe(error).contains("serve --http localhost:1`"))
    }

    @Test("A POST that may have been executed is retried only with an idempotency key, which stays the same")
    func retries() async throws {
        let failing = try ScriptedServer(connections: 2) { _ in [] }
        let healthy = try ScriptedServer { _ in [response(201)] }
        await #expect(throws: ConnectionError.self) { try await makeClient(failing, healthy).request(.post, "/") }
        #expect(healthy.requests.isEmpty)
        try await makeClient(failing, healthy).request(.post, "/", retry: .withIdempotencyKey)
        let key = try #require(header("Idempotency-Key", in: healthy.requests[0]))
        #expect(header("Idempotency-Key", in: failing.requests[1]) == key)
    }

    @Test("After a 503, the client moves to the next node and sends it the clock of its last write")
    func readYourWrites() async throws {
        let first = try ScriptedServer(connections: 2) {
            [$0.hasPrefix("PUT") ? response(200, headers: "\nHypha-Clock: write") : response(503)]
        }
        let second = try ScriptedServer(connections: 2) { _ in [response(200, headers: "\nHypha-Clock: read")] }
        let client = makeClient(first, second)
        for method in [Client.Request.Method.put, .get, .get] { try await client.request(method, "/") }
        #expect(second.requests.map { header("Hypha-Clock", in: $0) } == ["write", "read"])
    }

    @Test(
        "After a move, a write with one copy is sent again if it has an id and the new node lacks it",
        arguments: [true, false])
    func singleCopies(isMissing: Bool) async throws {
        let alone = try ScriptedServer(connections: 3) {
            guard header("Prefer", in: $0) == nil else {
                return [response(503, #"{"code":"unavailable","field":"Prefer"}"#)]
            }
            return [response(201, headers: "\nHypha-Ack: mem:1\nHypha-Clock: single")]
        }
        let other = try ScriptedServer(connections: 100) {
            if $0.hasPrefix("GET /health") { return [response(200, #"{"peers_alive":0}"#)] }
            let isBehind = isMissing && $0.hasPrefix("GET /api/access/me")
            return [isBehind ? response(503, #"{"code":"clock_not_reached"}"#) : response(200)]
        }
        var client = makeClient(alone, other)
        let warnings = Mutex(0)
        client.onWarning = { _ in warnings.withLock { $0 += 1 } }
        let event = Client.Request(.post, "/event", body: ["id": "e"], retry: .idempotent)
        let created = try await client.send(event)
        #expect(created.hasOneCopy && warnings.withLock { $0 } == 1)
        // Keep the client at this node, however long the test has been suspended.
        client.shared.singleCopies.withLock { $0.accept(alone.node, now: .now + .seconds(1_800)) }
        try await client.request(.put, "/key", body: ["value": 1])
        try await client.request(.get, "/next")
        let paths = other.requests.compactMap { $0.split(separator: " ").dropFirst().first }.filter { $0 != "/health" }
        #expect(paths == (isMissing ? ["/api/access/me", "/event", "/next"] : ["/api/access/me", "/next"]))
        #expect(warnings.withLock { $0 } == 2)
    }

    @Test("A read of the swarm continues without the client's own late write, but waits for an observed clock")
    func swarmReadInPartition() async throws {
        let late = response(503, #"{"error":"the node is behind","code":"clock_not_reached"}"#)
        let server = try ScriptedServer(connections: 3) {
            if $0.hasPrefix("PUT") { return [response(200, headers: "\nHypha-Clock: own")] }
            return [header("Hypha-Clock", in: $0) == "observed" ? response(200) : late]
        }
        var client = makeClient(server)
        client.retryTimeout = .zero
        try await client.request(.put, "/")
        client.observe(clock: "observed")
        try await client.request(.get, "/api/rankings/dates")
        #expect(server.requests.map { header("Hypha-Clock", in: $0) } == [nil, "own,observed", "observed"])
    }

    @Test("A list follows its Link headers, also past an empty page")
    func paging() async throws {
        let pages = ["/a": ("[1,2]", "/b"), "/b": ("[]", "/c"), "/c": ("[3]", "")]
        let server = try ScriptedServer(connections: 3) { request in
            let (items, next) = pages[String(request.split(separator: " ")[1])] ?? ("", "")
            return [response(200, items, headers: next.isEmpty ? "" : "\nLink: <\(next)>; rel=\"next\"")]
        }
        var items: [JSONValue] = []
        for try await item in makeClient(server).list("/a") { items.append(item) }
        #expect(items == [1, 2, 3])
    }

    @Test("Cancellation and a timeout each end the wait for a silent server")
    func silence() async throws {
        let (arrivals, arrival) = AsyncStream<Void>.makeStream()
        let finished = Semaphore()
        defer { finished.signal() }
        let server = try ScriptedServer(connections: 2) { _ in
            arrival.yield()
            finished.wait()
            finished.signal()
            return []
        }
        let request = Task { try await makeClient(server).request(.get, "/") }
        for await _ in arrivals { break }
        request.cancel()
        await #expect(throws: CancellationError.self) { try await request.value }

        var impatient = makeClient(server)
        impatient.requestTimeout = .milliseconds(50)
        let error = await #expect(throws: ConnectionError.self) { try await impatient.request(.get, "/") }
        #expect(error?.kind == .timedOut)
    }

    @Test("A WebSocket joins fragments, skips pings and reports how it was closed")
    func webSocket() async throws {
        let server = try ScriptedServer { request in
            let key = Array((header("Sec-WebSocket-Key", in: request) ?? "").utf8)
            let accept = String(decoding: WebSocketHandshake.acceptValue(for: key), as: UTF8.self)
            let head = raw("HTTP/1.1 101 Switching Protocols\nSec-WebSocket-Accept: \(accept)")
            let long: [UInt8] = [0x81, 126, 0, 200, 0x34] + [UInt8](repeating: 0x20, count: 199)
            let close: [UInt8] = [0x88, 5, 0x03, 0xe9] + Array("bye".utf8)
            return [head + [0x81, 1, 0x31], [0x89, 1, 0x21], [0x01, 1, 0x32], [0x80, 1, 0x33], long, close]
        }
        let socket = await WebSocket(upgrading: try await makeClient(server).upgrade("/ws", at: server.node))
        for expected in [1, 23, 4] { #expect(try await socket.receive() == JSONValue(expected)) }
        await #expect(throws: ConnectionError(.closed, server.node, "bye, close code 1001")) {
            try await socket.receive()
        }
    }

    @Test("Subscribing fails at a server without a WebSocket endpoint")
    func noWebSocket() async throws {
        let client = makeClient(try ScriptedServer { _ in [response(404, "")] })
        let error = await #expect(throws: APIError.self) { try await client.subscribe(to: [.topic(">")]) }
        #expect(error?.status == 404)
    }

    @Test("A subscription reports gaps, and ignores messages that are not its events")
    func subscriptionMessages() {
        #expect(Subscription.Element(["type": "resumed", "recovered": false, "gaps": [1]]) == .gap(ranges: [1]))
        #expect(Subscription.Element(["type": "resumed", "recovered": true, "gaps": []]) == nil)
        #expect(Subscription.Element(["type": "event", "data": [:]]) == nil)
        #expect(Subscription.Element(["type": "later"]) == nil)
    }

    @Test("The backoff doubles from 100 ms to 5 s, with jitter")
    func backoff() {
        var backoff = Backoff()
        for limit in [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000] {
            let delay = backoff.next()
            #expect(delay >= .milliseconds(limit / 2) && delay <= .milliseconds(limit))
        }
    }

    @Test("Paths percent-encode interpolated values and query parameters")
    func paths() {
        let path: Client.Path = "/a/\("b/c")"
        #expect(path.query(["s": "a b/ü&c", "p": nil, "at": "5"]).description == "/a/b%2Fc?s=a%20b%2F%C3%BC%26c&at=5")
        #expect(path.query(["p": nil]).description == "/a/b%2Fc")
    }
}

@Suite("Blobs in the Swift client")
struct ClientBlobTests {
    private let text = "[1,2,3]"
    private let blob = BlobReference(digest: "sha256:a615eeaee21de5179de080de8c3052c8da901138406ba71c38c032845f7d54f4")!

    @Test("A download that is cut off resumes at the next node")
    func resume() async throws {
        let first = try ScriptedServer { _ in [raw("HTTP/1.1 200 OK\nContent-Length: 7", "[1,")] }
        let second = try ScriptedServer { _ in [response(206, "2,3]")] }
        #expect(try await makeClient(first, second).download(blob) == Array(text.utf8))
        #expect(second.requests.map { header("Range", in: $0) } == ["bytes=3-6"])
    }

    @Test("Wrong bytes are an error, and so is a response that ignores the range")
    func wrongBytes() async throws {
        let client = makeClient(try ScriptedServer(connections: 2) { _ in [response(200, "[1,2,4]")] })
        await #expect(throws: TransferError.self) { try await client.download(blob) }
        await #expect(throws: ConnectionError.self) { try await client.download(blob, range: 1..<2) }
    }

    @Test("An upload moves on from an unavailable node, and reports a refusal that arrives before its end")
    func refusedUpload() async throws {
        let (first, second) = (try ScriptedServer { _ in [response(503)] }, try ScriptedServer { _ in [response(413)] })
        let error = await #expect(throws: APIError.self) {
            try await makeClient(first, second).upload([UInt8](repeating: 65, count: 8 << 20))
        }
        #expect(error?.status == 413 && second.requests.first?.hasPrefix("POST /api/blobs?ack=peer ") == true)
    }

    @Test("Only the large field of an object is moved, and its reference keeps nested blobs alive")
    func moving() async throws {
        let client = makeClient(try ScriptedServer { _ in [response(201, blob.json.plain)] })
        let pages: JSONValue = [.string(String(repeating: "x", count: 70_000)), blob.json]
        let stored = try await client.storeIfLarge(["title": "a", "pages": pages])
        #expect(stored["title"]?.string == "a" && stored["pages"]?.isMovedValue == true)
        #expect(stored["pages"]?["contains"]?.elements == [blob.json])
    }

    @Test("Moved values are loaded and files are not, and each repetition counts toward the limit")
    func resolving() async throws {
        let client = makeClient(try ScriptedServer(connections: 3) { _ in [response(200, text)] })
        let moved = blob.asMoved(.null).json
        #expect(try await client.resolve([blob.json, moved]).plain == "[\(blob.json),\(text)]")
        await #expect(throws: TransferError.self) { try await client.resolve([moved, moved], maximumBytes: 10) }
    }
}
