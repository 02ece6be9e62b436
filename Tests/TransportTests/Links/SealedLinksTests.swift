import Testing

@testable import Transport

/// Two `Links` instances on one event loop, each with its own keys.
private final class SealedPair {
    let world: World
    let a = LinkRecorder()
    let b = LinkRecorder()
    let address: SocketAddress

    init(_ mine: [LinkKey], _ theirs: [LinkKey], isOptional: (Bool, Bool) = (false, false)) throws {
        let library = try OpenSSL.shared.get()
        world = try World()
        a.links = Links(world.loop, handler: a)
        b.links = Links(world.loop, handler: b)
        if !mine.isEmpty { a.links.security = LinkSecurity(library, keys: mine, isOptional: isOptional.0) }
        if !theirs.isEmpty { b.links.security = LinkSecurity(library, keys: theirs, isOptional: isOptional.1) }
        address = try b.links.listen(on: .loopback(port: 0))
    }

    deinit {
        a.links.shutDown()
        b.links.shutDown()
    }

    /// Dials and waits until the attempt succeeds or fails.
    func dial() {
        let before = a.opened.count + a.failed.count + a.refused.count
        a.links.dial(address)
        world.turn { a.opened.count + a.failed.count + a.refused.count > before }
    }
}

private func key(_ number: UInt8) -> LinkKey {
    LinkKey(name: "hypha/\(number)", secret: [UInt8](repeating: number, count: 32))
}

@Suite("Links over TLS")
struct SealedLinksTests {
    @Test("Ends with the same key are linked, and frames of any size arrive whole")
    func frames() throws {
        let pair = try SealedPair([key(1)], [key(1)])
        pair.dial()
        pair.world.turn { pair.b.opened.count == 1 }
        #expect(pair.a.opened[0].isSealed)
        #expect(pair.b.opened[0].isSealed)
        let sizes = [0, 1, 16_384, 300_000, 5_000_000]
        for size in sizes { pair.a.links.write(pair.a.opened[0].id, [UInt8](repeating: 7, count: size).span.bytes) }
        pair.world.turn { pair.b.lengths.count == sizes.count }
        #expect(pair.b.lengths == sizes)
        pair.b.write(pair.b.opened[0].id, "back")
        pair.world.turn { pair.a.frames.count == 1 }
        #expect(pair.a.frames == ["back"])
        pair.a.links.hangUp(pair.a.opened[0].id, flush: true)
        pair.world.turn { pair.b.closed.count == 1 }
    }

    @Test("Small frames arrive unchanged wherever records split them")
    func manyFrames() throws {
        let pair = try SealedPair([key(1)], [key(1)])
        pair.dial()
        let frames = (0..<20_000).map { String(repeating: "\($0)", count: $0 % 7) }
        for frame in frames { pair.a.write(pair.a.opened[0].id, frame) }
        pair.world.turn { pair.b.frames.count == frames.count }
        #expect(pair.b.frames == frames)
    }

    @Test("No link opens with a different key, a different secret under the same name, or no key")
    func handshakeFailures() throws {
        let twin = LinkKey(name: key(1).name, secret: key(2).secret)
        for (mine, theirs) in [([key(2)], [key(1)]), ([twin], [key(1)])] {
            let pair = try SealedPair(mine, theirs)
            pair.dial()
            #expect(pair.a.refused == [pair.address])
            #expect(pair.a.opened.isEmpty && pair.b.opened.isEmpty)
            #expect(!pair.b.handshakeFailures.isEmpty)
            #expect(pair.b.links.counters.failedHandshakes > 0)
        }
        let open = try SealedPair([], [key(1)])
        open.dial()
        open.a.write(open.a.opened[0].id, "a frame")
        open.world.turn { open.a.closed.count == 1 }
        #expect(open.b.opened.isEmpty && open.b.frames.isEmpty)
    }

    @Test("Any key that both ends have works, in any order")
    func rings() throws {
        let pair = try SealedPair([key(3), key(1)], [key(2), key(1)])
        pair.dial()
        #expect(pair.a.opened.count == 1)
        #expect(pair.a.refused.isEmpty)
    }

    @Test("A link closes when its key is dropped, after its pending data is sent")
    func droppedKeys() throws {
        let pair = try SealedPair([key(1)], [key(1), key(2)])
        pair.dial()
        pair.world.turn { pair.b.opened.count == 1 }
        pair.b.write(pair.b.opened[0].id, "the last")
        pair.b.links.use([key(2)], isOptional: false)
        pair.world.turn { pair.a.closed.count == 1 }
        #expect(pair.a.frames == ["the last"])
        pair.dial()
        #expect(pair.a.refused.count == 1)
    }

    @Test(
        "A link does not survive if its key is removed during the handshake",
        arguments: 0...5, [false, true])
    func droppedDuringHandshake(afterTurns turns: Int, atDialler: Bool) throws {
        let pair = try SealedPair([key(1)], [key(1)])
        let end = atDialler ? pair.a : pair.b
        pair.a.links.dial(pair.address)
        for _ in 0..<turns { pair.world.loop.turn(waitingAtMost: 1_000) }
        end.links.use([key(2)], isOptional: false)
        pair.world.turn { pair.a.closed.count + pair.a.refused.count == 1 && end.closed.count == end.opened.count }
        #expect(pair.a.closed.count + pair.a.refused.count == 1)
        #expect(end.closed.count == end.opened.count)
    }

    @Test("A dial whose next key is removed does not fall back to plaintext", arguments: 0...5)
    func keysShrink(afterTurns turns: Int) throws {
        let pair = try SealedPair([key(1), key(2)], [key(3)], isOptional: (false, true))
        pair.a.links.dial(pair.address)
        for _ in 0..<turns { pair.world.loop.turn(waitingAtMost: 1_000) }
        pair.a.links.use([key(1)], isOptional: false)
        pair.world.turn { pair.a.refused.count + pair.a.opened.count == 1 }
        #expect(pair.a.opened.isEmpty && pair.a.refused.count == 1)
    }

    @Test("A connection accepted while keys were optional needs a key if it sends nothing until they are required")
    func silentSinceOptional() throws {
        let pair = try SealedPair([], [key(1)], isOptional: (false, true))
        pair.dial()
        pair.world.turn { pair.b.links.counters.open == 1 }
        pair.b.links.use([key(1)], isOptional: false)
        pair.a.write(pair.a.opened[0].id, "hello")
        pair.world.turn { pair.a.closed.count + pair.b.frames.count > 0 }
        #expect(pair.b.opened.isEmpty && pair.b.frames.isEmpty)
    }

    @Test("While a key is introduced, ends with and without one are linked; two ends with keys use them")
    func optional() throws {
        for (mine, theirs) in [([key(1)], []), ([], [key(1)])] as [([LinkKey], [LinkKey])] {
            let pair = try SealedPair(mine, theirs, isOptional: (true, true))
            pair.dial()
            pair.a.write(pair.a.opened[0].id, "hello")
            pair.world.turn { pair.b.frames == ["hello"] }
            #expect(!pair.b.opened[0].isSealed)
        }
        let both = try SealedPair([key(1)], [key(1)], isOptional: (true, true))
        both.dial()
        #expect(both.a.opened[0].isSealed)
    }
}
