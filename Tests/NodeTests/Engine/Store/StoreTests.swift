import CRDT
import Gossip
import Testing
@testable import Events
@testable import Graph

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import Replies
@testable import ServiceKit
@testable import Work

@Suite("A durable node") struct StoreTests {
    @Test("Not even a datagram leaves before the first segment of a start is on the disk")
    func opening() throws {
        var world = try StoreWorld()
        world.isPrompt = false
        try #require(world.commits == 1)
        var fresh = world
        fresh.directory = MemoryDirectory()
        try fresh.restart()
        #expect(fresh.kinds.contains("wake"))
        // Repeat with a disk that does not complete its jobs.
        var silent = world
        silent.directory = MemoryDirectory()
        silent.settings.seeds = [Address(ipv4: 0x7f00_0002, port: 7946)]
        try silent.restartSilently()
        #expect(!silent.kinds.contains("datagram"))
        // The segment, and then the node's own member record.
        for _ in 0..<2 {
            silent.work()
            silent.feed(.turnEnded)
        }
        #expect(silent.kinds.contains("datagram"))
    }

    @Test("A reply is sent when its event is on the disk, and the events of one turn are committed together")
    func groupCommit() throws {
        var world = try StoreWorld()
        world.isPrompt = false
        let before = world.replies.count
        for i in 1...3 {
            world.feed(.request(RequestID(UInt64(900 + i)), .post("/api/events"), by: .local), StoreWorld.event(i))
        }
        world.feed(.turnEnded)
        #expect(world.replies.count == before)
        #expect(world.jobs.count == 1)
        // Writes queue for the next commit while the disk is busy. A read waits until the data that it returns is
        // durable.
        world.feed(.request(RequestID(910), .post("/api/events"), by: .local), StoreWorld.event(4))
        world.feed(.request(RequestID(911), .get("/api/events?limit=10"), by: .local))
        world.feed(.request(RequestID(912), .get("/health"), by: .local))
        world.feed(.turnEnded)
        #expect(world.jobs.count == 1)
        #expect(world.replies.map(\.request).last == 912)
        world.work()
        #expect(world.replies.suffix(3).map(\.status) == [201, 201, 201])
        world.feed(.turnEnded)
        #expect(world.jobs.count == 1)
        world.work()
        #expect(world.replies.suffix(2).map(\.request) == [910, 911])
    }

    @Test("A refusal does not wait for the disk, but never overtakes an earlier reply on its connection")
    func refusalsKeepTheirPlace() throws {
        var world = try StoreWorld()
        world.isPrompt = false
        func post(_ connection: UInt64, _ body: String) {
            world.feed(.request(RequestID(connection), .post("/api/events"), by: .local), body)
        }
        func statuses(_ connection: UInt64) -> [UInt16] {
            world.replies.filter { $0.request == connection }.map(\.status)
        }
        // The first event is under way to the disk, the second waits for the next commit.
        post(901, StoreWorld.event(1))
        world.feed(.turnEnded)
        post(902, StoreWorld.event(2))
        for connection in UInt64(901)...903 { post(connection, "{") }
        #expect([901, 902, 903].map(statuses) == [[], [], [400]])
        world.work()
        post(901, "[")
        #expect(statuses(901) == [201])
        world.feed(.turnEnded)
        world.work()
        #expect([901, 902].map(statuses) == [[201, 400, 400], [201, 400]])
        // These connections have no more pending responses.
        post(904, StoreWorld.event(3))
        post(902, "{")
        #expect(statuses(902) == [201, 400, 400])
    }

    @Test("The timeout of a request names the published event, so it also waits for the disk")
    func lateAnswer() throws {
        var world = try StoreWorld()
        world.isPrompt = false
        let request = Request.post("/api/request?timeout_ms=100")
        #expect(world.send(request, "{\"topic\":\"jobs\",\"type\":\"do\",\"source\":\"ada\"}") == nil)
        let before = world.replies.count
        world.pass(milliseconds: 200, step: 20)
        #expect(world.replies.count == before)
        while !world.jobs.isEmpty { world.work() }
        #expect(world.replies.last?.status == 504)
    }

    @Test("A datagram carries the digest of the data on the disk")
    func digest() throws {
        var world = try StoreWorld()
        #expect(world.post(1) == 201)
        #expect(world.node.engine.kernel.cluster.syncedDigest == world.node.engine.kernel.cluster.log.digest)
        world.isPrompt = false
        #expect(world.post(2) == nil)
        #expect(world.node.engine.kernel.cluster.syncedDigest != world.node.engine.kernel.cluster.log.digest)
        world.work()
        #expect(world.node.engine.kernel.cluster.syncedDigest == world.node.engine.kernel.cluster.log.digest)
    }

    @Test("A restart continues under the same id with the next epoch, and serves the same data")
    func restart() throws {
        var world = try StoreWorld()
        for i in 0..<50 { #expect(world.post(i, ["proposal", "reward", "penalty"][i % 3]) == 201) }
        let node =
            world.send(.post("/api/graph/nodes"), "{\"type\":\"agent\",\"data\":{\"a\":1,\"b\":[2]}}")?.text ?? ""
        let id = String(node.dropFirst(7).prefix(36))
        #expect(world.send(.patch("/api/graph/nodes/\(id)"), "{\"data\":{\"a\":null,\"c\":\"d\"}}")?.status == 200)
        let replica = world.node.engine.kernel.replica
        let before = world.everything()
        try world.restart()
        #expect(world.everything() == before)
        #expect(world.node.engine.kernel.replica == replica)
        #expect(world.node.engine.kernel.settings.epoch == 2)
        #expect(world.post(50) == 201)
        #expect(world.post(3) == 200)
        try world.restart()
        #expect(world.node.engine.kernel.settings.epoch == 3)
        #expect(world.everything()[0].contains("p\(50 % 7)"))
    }

    @Test("Each start that writes has its own log, and the version vector names only the latest")
    func logPerStart() throws {
        var world = try StoreWorld(segmentBytes: 4 << 10)
        var logs: Set<ReplicaID> = []
        for start in 0..<30 {
            #expect(world.post(start) == 201)
            world.pass(milliseconds: 10)
            let (log, before) = (world.node.engine.kernel.cluster.log, world.everything())
            #expect(logs.insert(log.me).inserted && log.vector.entries.map(\.replica) == [log.me])
            for _ in 0...start % 2 { try world.restart() }
            #expect(world.everything() == before && world.node.engine.kernel.cluster.log.vector == log.vector)
        }
        #expect(world.directory.contents.keys.contains { $0.kind == .snapshot })
    }

    @Test("Uncommitted data is gone after a crash")
    func crash() throws {
        var world = try StoreWorld()
        #expect(world.post(1) == 201)
        world.isPrompt = false
        #expect(world.post(2) == nil)
        try world.restart()
        #expect(!world.everything()[0].contains("000000000002\""))
        #expect(world.everything()[0].contains("000000000001\""))
    }

    @Test("Snapshots replace old segments, and a restart from them serves the same data")
    func snapshots() throws {
        var world = try StoreWorld(segmentBytes: 16 << 10, retention: .init(bytes: 48 << 10))
        var most = 0
        for i in 0..<600 {
            #expect(world.post(i, i % 2 == 0 ? "proposal" : "reward", filler: 100) == 201)
            world.pass(milliseconds: 10, step: 2)
            most = max(most, world.directory.contents.values.reduce(0) { $0 + $1.count })
        }
        #expect(world.directory.contents.keys.filter { $0.kind == .snapshot }.count == 2)
        #expect(most < 400 << 10)
        let before = world.everything()
        for _ in 0..<3 {
            try world.restart()
            let after = world.everything()
            // Blocks have other boundaries after a restart, so the oldest block's events may be in only one of the lists.
            let (shorter, longer) = after[0].count < before[0].count ? (after[0], before[0]) : (before[0], after[0])
            #expect(longer.hasPrefix(shorter.dropLast()) && shorter.count > 40 << 10)
            #expect(after[1...] == before[1...])
        }
        // An event that has left the log is still deduplicated by its id.
        #expect(world.node.engine.kernel.cluster.log.start > 0)
        #expect(world.post(0, filler: 100) == 200)
        #expect(world.post(599, "reward", filler: 100) == 200)
        #expect(world.post(600) == 201)
    }

    @Test("A slow disk gets the segment that follows a snapshot before the snapshot is complete")
    func segmentBehindSnapshot() throws {
        var world = try StoreWorld(segmentBytes: 4 << 10)
        world.isPrompt = false
        var segments: Set<UInt64> = []
        var snapshots = 0
        for i in 0..<300 {
            world.post(i, filler: 200)
            world.pass(milliseconds: 5)
            while i % 10 == 9, let job = world.jobs.first {
                if case .segment(let number, _) = job { segments.insert(number) }
                if case .finishSnapshot(let number) = job {
                    snapshots += 1
                    #expect(segments.contains(number))
                }
                world.work()
            }
        }
        #expect(snapshots > 3)
    }

    @Test("A full disk refuses writes with 507, reads continue, and writes resume automatically")
    func full() throws {
        var world = try StoreWorld()
        #expect(world.post(1) == 201)
        world.isFull = true
        // The first write was accepted before the disk reported being full, so its response waits for free space.
        #expect(world.post(2) == nil)
        #expect(world.post(3) == 507)
        #expect(world.send(.get("/health"))?.text.contains("read-only") == true)
        world.pass(milliseconds: 1_500, step: 100)
        #expect(world.post(3) == 507)
        world.isFull = false
        world.pass(milliseconds: 1_500, step: 100)
        #expect(world.replies.contains { $0.status == 201 && $0.text.contains("000000000002\"") })
        #expect(world.post(3) == 201)
        try world.restart()
        for i in 1...3 { #expect(world.everything()[0].contains("00000000000\(i)\"")) }
    }

    @Test("A torn commit is dropped with a warning, and the node keeps its id")
    func torn() throws {
        var world = try StoreWorld()
        for i in 0..<5 { world.post(i) }
        let replica = world.node.engine.kernel.replica
        let before = world.everything()
        let file = world.directory.contents.keys.max()!
        var other = try StoreWorld()
        _ = other
        world.isPrompt = false
        world.post(5)
        guard case .commit(let bytes)? = world.jobs.first else {
            Issue.record("no commit")
            return
        }
        for kept in [1, 11, 12, 40, bytes.count - 1] {
            var torn = world
            torn.directory.contents[file]! += bytes.prefix(kept)
            try torn.restart()
            #expect(torn.everything() == before)
            #expect(torn.node.engine.kernel.replica == replica)
            #expect(torn.lines.contains { $0.contains("incomplete commit") })
            #expect(torn.post(6) == 201)
            let after = torn.everything()
            try torn.restart()
            #expect(torn.everything() == after)
        }
        other.pass(milliseconds: 10)
    }

    @Test("A node with a torn end writes at once, to a new log, without waiting for a peer")
    func tornWithPeers() throws {
        var world = try StoreWorld(seeds: [Address(ipv4: 0x7f00_0002, port: 7946)])
        #expect(world.post(1) == 201)
        let replica = world.node.engine.kernel.replica
        let file = world.directory.contents.keys.max()!
        world.directory.contents[file]! += [1, 2, 3]
        try world.restart()
        #expect(world.node.engine.kernel.replica == replica)
        #expect(world.node.engine.kernel.cluster.log.me != replica)
        #expect(world.post(2) == 201)
        let before = world.everything()
        try world.restart()
        #expect(world.everything() == before)
    }

    @Test("A newer format, the format of 0.1.0 and another cluster are refused by name")
    func refusals() throws {
        var world = try StoreWorld()
        world.post(1)
        let file = world.directory.contents.keys.max()!
        var newer: [UInt8] = Array("HYPHALOG".utf8)
        newer.append(littleEndian: UInt32(200))
        newer.append(littleEndian: CRC32C.sum(newer.span.bytes))
        world.directory.contents[file]!.replaceSubrange(0..<16, with: newer)
        var refused = world
        #expect { try refused.restart() } throws: { ($0 as? StoreError)?.message.contains("version 200") == true }
        var older: [UInt8] = Array("HYPHALOG".utf8)
        older.append(littleEndian: UInt32(1))
        older.append(littleEndian: CRC32C.sum(older.span.bytes))
        world.directory.contents[file]!.replaceSubrange(0..<16, with: older)
        #expect { try world.restart() } throws: { ($0 as? StoreError)?.cause == .olderFormat }
        world = try StoreWorld()
        world.settings.cluster = "other"
        #expect { try world.restart() } throws: { ($0 as? StoreError)?.cause == .otherCluster }
    }

    @Test("The earlier release opens a directory until its upgrade is finished")
    func upgrade() throws {
        let old = Frame.protocols.upperBound
        var world = try StoreWorld()
        func start(_ versions: Versions, marked: UInt8 = 0) -> StoreError.Cause? {
            world.settings.supportedVersions = versions
            do { try world.restart { $0.requiredVersion = marked } } catch {
                return (error as? StoreError)?.cause ?? .unreadable
            }
            return nil
        }
        world.post(1)
        let before: [StoreError.Cause?] = [start(old...old + 1), start(old...old)]
        #expect(before == [nil, nil])
        // The process has ended just after it marked the directory.
        let midway: [StoreError.Cause?] = [start(old...old, marked: old + 1), start(old...old + 1, marked: old + 1)]
        #expect(midway == [.newerFormat, nil])
        world.pass(milliseconds: 10_000, step: 100)
        // Without the mark, as in a copy, only a record in the middle of the last segment states the version.
        let files = world.directory.contents
        let refusal = start(old...old)
        #expect(refusal == .newerFormat && world.directory.contents == files)
        let later = start(old + 1...old + 2)
        #expect(later == nil)
    }

    @Test("A release opens data from before its range, which the earlier release then refuses")
    func skippedRelease() throws {
        let old = Frame.protocols.upperBound
        var world = try StoreWorld()
        world.post(1)
        let written = world.node.core.engine.kernel.cluster.log.end
        world.settings.supportedVersions = old + 2...old + 3
        try world.restart()
        world.pass(milliseconds: 1_000, step: 100)
        #expect(world.node.core.engine.kernel.cluster.version.active == old + 2)
        #expect(written > 0 && world.node.core.engine.kernel.cluster.log.end >= written)
        world.settings.supportedVersions = Frame.protocols
        #expect { try world.restart() } throws: { ($0 as? StoreError)?.cause == .newerFormat }
    }

    @Test(
        "The next release opens the directory of a node that has never joined, even if it knows its cluster's id",
        arguments: [Founding.onRequest, .shared(ClusterID(origin: 1), isFounder: false)])
    func upgradeBeforeJoining(founding: Founding) throws {
        let old = Frame.protocols.upperBound
        var world = try StoreWorld()
        world.directory = MemoryDirectory()
        world.settings.founding = founding
        try world.restart()
        world.pass(milliseconds: 1_000, step: 100)
        #expect(!world.directory.contents.isEmpty)
        world.settings.supportedVersions = old...old + 1
        try world.restart()
    }

    @Test("A member at version 10 is refused with advice, even if it has no entries", arguments: [false, true])
    func unfinishedUpgrade(hasEntries: Bool) throws {
        var world = try StoreWorld()
        world.directory = MemoryDirectory()
        world.settings.supportedVersions = 10...10
        try world.restart()
        world.pass(milliseconds: 1_000, step: 100)
        if hasEntries { world.post(1) }
        let files = world.directory.contents
        world.settings.supportedVersions = Frame.protocols
        #expect { try world.restart() } throws: { ($0 as? StoreError)?.message.contains("run Hypha 0.3.0") == true }
        #expect(world.directory.contents == files)
    }

    @Test("CRC-32C of the check string, whole and in two parts")
    func checksum() {
        let text = Array("123456789".utf8)
        #expect(CRC32C.sum(text.span.bytes) == 0xe306_9283)
        for cut in 0...9 {
            let first = CRC32C.sum(text.span.bytes.extracting(0..<cut))
            #expect(CRC32C.sum(text.span.bytes.extracting(cut..<9), after: first) == 0xe306_9283)
        }
    }
}

extension StoreWorld {
    /// Restarts the node with a disk that does not complete its jobs yet.
    mutating func restartSilently() throws {
        kinds.removeAll()
        node = RunningNode(
            try NodeCore.open(
                settings, &directory, .init(freshReplica: ReplicaID(0xc1)), wallMilliseconds: Self.wallMs, now: now,
                rng: SeededRandom(seed: 99)
            ) { _, _ in })
        isPrompt = false
        feed(.tick)
        feed(.turnEnded)
    }
}
