import Synchronization
import Testing

@testable import Transport

private func key(_ number: UInt8, realm: String = "") -> LinkKey {
    LinkKey(name: "hypha/\(number)", secret: [UInt8](repeating: number, count: 32), realm: realm)
}

/// Two `Links` on one event loop. The second responds to each byte on a bulk connection with many copies of it.
private final class BulkPair {
    private static let responseBytes = 300_000
    private final class Outcome: Sendable { let succeeded = Mutex<Bool?>(nil) }

    let world: World
    let a = LinkRecorder(), b = LinkRecorder()
    let address: SocketAddress
    let pool: BulkPool
    /// The key of each accepted connection.
    var accepted: [LinkKey?] = []
    private let threads = ThreadPool(limit: 8)

    init(_ mine: [LinkKey], _ theirs: [LinkKey], settings: LinkSettings = LinkSettings()) throws {
        world = try World()
        for (end, keys) in [(a, mine), (b, theirs)] {
            end.links = Links(world.loop, handler: end, settings: settings)
            if !keys.isEmpty { end.links.security = LinkSecurity(try OpenSSL.shared.get(), keys: keys) }
        }
        address = try b.links.listen(on: .loopback(port: 0))
        pool = BulkPool(world.loop.waker)
        b.greeting = "hello"
        world.loop.onWake = { [unowned self] in pool.startDials(a.links) }
        b.links.onBulkConnection = { [unowned self] connection in
            accepted.append(connection.key)
            threads.run {
                try? connection.begin()
                while let request = try? connection.receive(count: 1) {
                    try? connection.send([UInt8](repeating: request[0], count: Self.responseBytes))
                }
            }
        }
    }

    deinit {
        a.links.shutDown()
        b.links.shutDown()
    }

    /// Whether a request gets the right response; nil if it hangs.
    func request(realm: String = "") -> Bool? {
        let (outcome, target) = (Outcome(), BulkPool.Target(address, realm: realm))
        threads.run { [pool] in
            let response = try? pool.request([7], to: target, receiving: Self.responseBytes)
            if let response { pool.release(response.0, to: target) }
            outcome.succeeded.withLock { $0 = response?.1 == [UInt8](repeating: 7, count: Self.responseBytes) }
        }
        world.turn { outcome.succeeded.withLock { $0 != nil } }
        return outcome.succeeded.withLock { $0 }
    }
}

@Suite("Bulk connections")
struct BulkConnectionTests {
    @Test("A connection skips the peer's frames, and is reused until it expires", arguments: [false, true])
    func reuse(hasKey: Bool) throws {
        let pair = try hasKey ? BulkPair([key(2), key(1)], [key(1)]) : BulkPair([], [])
        for _ in 0..<3 { #expect(pair.request() == true) }
        #expect(pair.accepted == [hasKey ? key(1) : nil])
        #expect(pair.a.opened.isEmpty && pair.b.closed == pair.b.opened.map(\.id))
        pair.pool.expire(now: .max)
        #expect(pair.request() == true && pair.accepted.count == 2)
    }

    @Test("A peer without the key gets no connection", arguments: [false, true])
    func stranger(hasOtherKey: Bool) throws {
        let pair = try BulkPair(hasOtherKey ? [key(2)] : [], [key(1)])
        // TLS waits for a fifth byte after a plaintext marker, so that handshake ends by its timeout.
        pair.world.loop.onTurnEnd = { [clock = pair.world.clock] _ in clock.now += 200_000 }
        #expect(pair.request() == false && pair.accepted.isEmpty)
    }

    @Test("The realm selects the key, and dropping a key closes only its connections")
    func droppedKey() throws {
        let keys = [key(1), key(2, realm: "acme")]
        let pair = try BulkPair(keys, keys)
        #expect(pair.request() == true && pair.request(realm: "acme") == true)
        pair.b.links.use([key(1)], isOptional: false)
        #expect(pair.request() == true && pair.request(realm: "acme") == false)
        #expect(pair.accepted == keys)
    }

    @Test("A partition stops open and new connections")
    func partition() throws {
        let pair = try BulkPair([], [])
        #expect(pair.request() == true)
        pair.a.links.cutOff = [pair.address]
        #expect(pair.request() == false)
    }

    @Test("Connections beyond the limit are refused")
    func limit() throws {
        var settings = LinkSettings()
        settings.inboundBulk = 1
        let keys = [key(1), key(2, realm: "acme")]
        let pair = try BulkPair(keys, keys, settings: settings)
        #expect(pair.request() == true && pair.request(realm: "acme") == false)
        #expect(pair.b.links.counters.refused == 1)
    }
}
