import CRDT
import Engine
import Gossip

/// A script for a `BlobClient` and three nodes, followed by the client's final checks.
protocol BlobScenario: Scenario {
    /// Runs after the nodes have started.
    func play(_ client: BlobClient, _ cluster: Cluster) throws(Violation)
}

extension BlobScenario {
    func options(_ rng: inout SeededRandom) -> Options { Options.history(&rng).withOnlyBlobs }

    func run(_ cluster: Cluster) throws(Violation) {
        let client = BlobClient(cluster)
        cluster.blobs.slowTransfers = (oneIn: 1, extraUs: 0)
        try cluster.startTogether()
        try play(client, cluster)
        try cluster.settle()
        try client.checkFinalState()
    }
}

/// A node's disk is wiped at the moment when it acknowledges a reference. Blobs travel more slowly than log entries.
struct BlobOfWipedNode: BlobScenario {
    static let name = "blob-of-wiped-node"
    static let invariant = "The blob of a write with ack=2 survives the loss of the node that accepted it."

    func play(_ client: BlobClient, _ cluster: Cluster) throws(Violation) {
        cluster.blobs.slowTransfers.extraUs = 300_000
        for (round, holder) in try client.oneHolderOfEachKind().enumerated() {
            try cluster.awaitVoters(withinMs: 60_000)
            let blob = try client.store(in: holder, ack: .disks(2), at: round % 3)
            cluster.inject(.disk(round % 3, .wipe(downMs: 1_000)))
            try cluster.settle()
            try client.awaitFiles([blob], Self.invariant)
        }
        try client.expectAllWrites()
    }
}

/// One side of a partition removes all references to some blobs, and the other writes new ones. The partition outlasts
/// `--forget-after`, and the first side is short of space.
struct BlobsOnBothSides: BlobScenario {
    static let name = "blobs-on-both-sides"
    static let invariant = "A blob that one side of a partition has deleted returns if the other side refers to it."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.history(&rng).withOnlyBlobs
        // Space is short once more than eight files are unreferenced.
        options.blobBytes = 64 * BlobInfo.chargedBytes(forSize: 0)
        return options
    }

    func play(_ client: BlobClient, _ cluster: Cluster) throws(Violation) {
        let (one, other) = (cluster.nodes[0], cluster.nodes[2])
        let keys = (0..<12).map { BlobClient.Holder.key("old-\($0)") }
        let overwritten = try client.store(inEach: keys)
        let purged = try client.store(inEach: [.event(PostedID(&cluster.faults)), .message(PostedID(&cluster.faults))])
        try client.awaitFiles(overwritten + purged, BlobClient.replicated)
        try cluster.isolate([other.index])

        let replacement = try client.store(in: .key("replacement"))
        for key in keys { client.write(replacement, to: key, at: one) }
        client.purge(at: one)
        try client.expect()
        try client.awaitRemoval(of: purged, at: [one], withinMs: 5_000)
        try cluster.run(milliseconds: 4 * cluster.options.blobGraceMs)
        try client.expectFiles(
            overwritten, "a blob stays until all members have read the removal of its last reference")

        // Without a size, only the lack of the bytes can be the reason for the refusal.
        for holder in [BlobClient.Holder.message(PostedID(&cluster.faults)), .key("unreachable")] {
            client.write(replacement, to: holder, statesSize: false, at: other)
            try client.expect(503..<504, BlobClient.present)
        }
        for blob in overwritten + purged { client.write(blob, to: .key(blob.hex), at: other) }
        try client.expect()
        try cluster.passAYear()
        try check(cluster, "garbage waits for a forgotten member only while there is space") { _ in
            overwritten.contains { one.blobs.files[$0] == nil }
        }
        try cluster.healAndConverge()
        try client.awaitFiles(overwritten + purged + [replacement], Self.invariant)
    }
}

/// All machines are replaced in turn. Copying the blobs takes much longer than copying the state.
struct BlobsReplacedInTurn: BlobScenario {
    static let name = "blobs-replaced-in-turn"
    static let invariant = "Replacing each machine as soon as the last one is healthy loses no blob and no task result."

    func play(_ client: BlobClient, _ cluster: Cluster) throws(Violation) {
        let blobs = try client.store(inEach: try client.oneHolderOfEachKind())
        try cluster.overflowLog(at: 0)
        try cluster.run(milliseconds: 90_000)
        try check(cluster, "the details of a finished task move to a blob") { $0.statistics[.detailBlobs] > 0 }
        cluster.blobs.slowTransfers.extraUs = 40_000_000
        cluster.inject(.rolling([0, 1, 2], cluster.faults.pick(Successor.allCases)!))
        try cluster.awaitOperator()
        try cluster.awaitVoters(withinMs: 120_000)
        try client.expectFiles(blobs, Self.invariant)
        try client.expectAllWrites()
    }
}

/// At each node in turn, one file rots and another is lost, and the disk is full for a while. No client reads them.
struct BlobRepair: BlobScenario {
    static let name = "blob-repair"
    static let invariant = "A node finds its corrupt and missing blobs, and copies them from its peers."

    func play(_ client: BlobClient, _ cluster: Cluster) throws(Violation) {
        let blobs = try client.store(inEach: [.key("rotten"), .key("lost")])
        try client.awaitFiles(blobs, BlobClient.replicated)
        for node in cluster.nodes {
            cluster.crash(node.index)
            cluster.corruptBlob(blobs[0], at: node)
            node.blobs.lose(blobs[1])
            cluster.blobs.slowTransfers.extraUs = 3_000_000
            cluster.start(node.index)
            try cluster.run(milliseconds: 2_000)
            cluster.inject(.disk(node.index, .full(leftBytes: 0, ms: 20_000)))
            try cluster.run(milliseconds: 20_000)
            try client.awaitFiles(blobs, Self.invariant)
        }
    }
}

/// The log evicts events with references, and all nodes lose power. One of them has no archive.
struct BlobsInHistory: BlobScenario {
    static let name = "blobs-in-history"
    static let invariant =
        "A node keeps the blob of an event exactly as long as the event, in memory or in the archive."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.history(&rng).withOnlyBlobs
        // Evicted events soon leave the write-ahead log too.
        options.segmentBytes = 4 << 10
        return options
    }

    func play(_ client: BlobClient, _ cluster: Cluster) throws(Violation) {
        let (archives, plain) = (Array(cluster.nodes[..<2]), cluster.nodes[2])
        cluster.crash(plain.index)
        plain.isArchiveDisabled = true
        cluster.start(plain.index)
        try cluster.settle()
        let event = try client.store(in: .event(PostedID(&cluster.faults)))
        let message = try client.store(in: .message(PostedID(&cluster.faults)))
        try client.awaitFiles([event, message], BlobClient.replicated)
        for node in 0..<3 { try cluster.overflowLog(at: node) }
        try client.awaitRemoval(of: [event], at: [plain])

        // A start would count the event's reference if it were still in the write-ahead log.
        for round in 0..<9 { try cluster.overflowLog(at: round % 3) }

        // After their start, the nodes cannot read their archives for longer than garbage is kept.
        let outageMs = cluster.options.blobGraceMs + 60_000
        for node in archives { cluster.inject(DiskFault.flakyArchive(percent: 100, ms: outageMs), node) }
        cluster.losePower([0, 1, 2], downMs: 500)
        try cluster.run(milliseconds: outageMs + 10_000)
        try client.expectFiles([event], at: archives, Self.invariant)
        try client.expectFiles([message], "a waiting message keeps its blob")
    }
}

/// Uploads are used late, never, or deleted.
struct BlobGrace: BlobScenario {
    static let name = "blob-grace"
    static let invariant = "An upload is kept for its grace period, and a later reference to it is refused."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: rng.oneIn(2), &rng).withOnlyBlobs
        // Longer than a removal takes to become stable, which would otherwise keep the blob by itself.
        options.blobGraceMs = 60_000
        return options
    }

    func play(_ client: BlobClient, _ cluster: Cluster) throws(Violation) {
        let (home, other, almostMs) = (cluster.nodes[0], cluster.nodes[1], cluster.options.blobGraceMs - 2_000)
        let (late, unused, deleted) = (client.upload(at: home), client.upload(at: home), client.upload(at: home))
        try client.expect()
        try cluster.run(milliseconds: almostMs)
        try client.expectFiles([late, unused, deleted], Self.invariant)
        client.write(late, to: .key("late"), at: other)
        client.delete(deleted, at: other)
        try client.expect()
        try client.awaitRemoval(of: [deleted], withinMs: 3_000)
        client.delete(late, at: other)
        try client.expect(409..<410, "a referenced blob cannot be deleted")

        try client.awaitRemoval(of: [unused])
        client.write(unused, to: .key("unused"), at: other)
        try client.expect(422..<423, Self.invariant)

        _ = try client.store(in: .key("late"))
        try cluster.run(milliseconds: almostMs)
        try client.expectFiles([late], "a client can follow a reference that was just overwritten")
    }
}

/// A node without a disk stops gracefully just after it has accepted a blob.
struct BlobOfLeaver: BlobScenario {
    static let name = "blob-of-leaver"
    static let invariant = "A node that leaves gracefully waits for a peer to copy its blobs."

    func options(_ rng: inout SeededRandom) -> Options { Options.scripted(size: 3, &rng).withOnlyBlobs }

    func play(_ client: BlobClient, _ cluster: Cluster) throws(Violation) {
        cluster.blobs.slowTransfers.extraUs = 1_500_000
        let blob = try client.store(in: .key("last"), at: 2)
        cluster.leave(2)
        try cluster.run(milliseconds: 15_000)
        try client.awaitFiles([blob], Self.invariant)
    }
}

extension BlobClient {
    fileprivate func oneHolderOfEachKind() throws(Violation) -> [Holder] {
        let task = postTask(at: cluster.nodes[0])
        try expect()
        claimTask(task, at: cluster.nodes[0])
        try expect()
        return claimedTasks + [.key("value"), .event(PostedID(&cluster.faults)), .message(PostedID(&cluster.faults))]
    }

    /// Uploads a new blob and refers to it. Returns at the moment of the acknowledgement.
    fileprivate func store(in holder: Holder, ack level: AckLevel = .local, at node: Int = 0) throws(Violation)
        -> BlobDigest
    {
        let blob = upload(at: cluster.nodes[node])
        try expect()
        write(blob, to: holder, ack: level, at: cluster.nodes[node])
        try expect()
        return blob
    }

    fileprivate func store(inEach holders: [Holder]) throws(Violation) -> [BlobDigest] {
        try holders.map { (holder) throws(Violation) in try store(in: holder) }
    }

    private func missingFile(_ blobs: [BlobDigest], at nodes: [Node]) -> String? {
        nodes.compactMap { node in
            blobs.first { node.blobs.intactFile($0) == nil }.map { "node \(node.index) lacks \($0)" }
        }.first
    }

    /// Expects intact files at these nodes, by default at all.
    fileprivate func expectFiles(_ blobs: [BlobDigest], at nodes: [Node]? = nil, _ invariant: String) throws(Violation)
    {
        if let problem = missingFile(blobs, at: nodes ?? cluster.running) { throw Violation(invariant, problem) }
    }

    fileprivate func awaitFiles(_ blobs: [BlobDigest], _ invariant: String) throws(Violation) {
        try cluster.eventually(invariant, withinMs: 90_000) { missingFile(blobs, at: $0.running) }
    }

    fileprivate func expectAllWrites() throws(Violation) {
        for node in cluster.running {
            let numbers = try existingWrites(at: node).sorted()
            guard numbers != Array(writes.indices) else { continue }
            throw Violation("no acknowledged write is lost", "node \(node.index) has \(numbers) of \(writes.count)")
        }
    }
}
