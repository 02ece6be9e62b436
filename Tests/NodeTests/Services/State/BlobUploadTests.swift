import Blobs
import CRDT
import Gossip
import JSON
import Testing

@testable import Engine
@testable import NodeCore

@Suite("Uploads of blobs")
struct BlobUploadTests {
    private var world = NodeWorld(clocksAheadMs: [])
    private let digest = BlobFiles.file([1], for: .operator).info.digest

    init() {
        world.hasNetwork = true
        for _ in 0..<2 { world.add(profile: .fast) { ($0.blobs.graceMs, $0.blobs.totalBytes) = (60_000, 1 << 20) } }
        world.run(milliseconds: 3_000)
    }

    private mutating func upload(at i: Int) {
        let staged = world.nodes[i].blobs.stage([1])
        #expect(world.send(i, Request.post("/api/blobs").attaching(BlobUpload.received(staged))).status == 201)
    }

    private mutating func references(afterMs ms: UInt64) -> [Int32] {
        world.run(milliseconds: ms)
        return world.nodes.map { $0.engine.blobs.table[digest].references }
    }

    @Test("The end of a grace period does not end an upload on the other side of a partition")
    mutating func concurrentUpload() {
        upload(at: 0)
        #expect(references(afterMs: 50_000) == [1, 1])
        world.cutOff = [1]
        world.unlink(0, 1)
        upload(at: 1)
        #expect(references(afterMs: 25_000) == [0, 1])
        world.cutOff = []
        #expect(references(afterMs: 30_000) == [1, 1])
        #expect(references(afterMs: 10_000) == [0, 0])
    }

    @Test("The uploader's later reference ends the grace period, and an earlier one does not")
    mutating func earlyEnd() {
        upload(at: 0)
        world.run(milliseconds: 100)
        #expect(world.send(1, .put("/api/context/a/b"), #"{"value":{"$blob":"\#(digest)"}}"#).status < 300)
        #expect(references(afterMs: 100) == [1, 1])
        upload(at: 0)
        #expect(references(afterMs: 100) == [2, 2])
    }

    @Test("A single blob cannot exceed its uploader's share, and uploads in progress count")
    mutating func shares() {
        let (ada, half) = (Owner(key: "ada"), 1 << 19)
        var pending = PendingBlobs()
        func fits(_ size: Int, _ owner: Owner) -> Bool {
            func fits(in engine: inout Engine) -> Bool {
                (try? engine.quotas.checkCapacity(forBlobOf: size, owner, pending, engine.blobs, engine.kernel)) != nil
            }
            return fits(in: &world.nodes[0].core.engine)
        }
        #expect([fits(half, ada), fits(half + 1, ada)] == [true, false])
        pending.add(bytes: half, for: ada)
        #expect([fits(0, ada), fits(half, .operator), fits(half + 1, .operator)] == [false, true, false])
    }
}
