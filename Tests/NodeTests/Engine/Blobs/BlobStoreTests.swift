import CRDT
import Gossip
import JSON
import Testing

@testable import Engine

/// The store of a node whose peers have the ports 1 and 2. Peer 2 writes all references.
private final class Bench {
    static let blob = BlobInfo(digest: BlobDigest(bytes: Array(0..<32)), size: 10_000, owner: .anonymous)

    var store = BlobStore(hasFiles: false, seed: 1)
    var context = BlobStore.Context(
        conditions: .init(now: Instant(milliseconds: 1), lingerMs: 1_000, settledMs: 0), totalBytes: 1 << 30,
        stampMs: 50, mayDelete: true,
        sources: [1, 2].map { .init(node: ReplicaID(UInt64($0)), address: Address(high: 0, low: 1, port: UInt16($0))) },
        reachesAll: true, writer: { $0.replica })
    /// The limits of all fetches so far.
    private(set) var limits: [FetchLimits] = []
    private var time: UInt64 = 0

    /// Starts with an unreferenced file, or without a file.
    init(hasFile: Bool) {
        if hasFile { _ = run(.listed([Self.blob], isLast: true)) }
    }

    func refer() {
        time += 1
        store.addReference(to: Self.blob.digest, of: .anonymous, at: HybridTimestamp(time: time, replica: ReplicaID(2)))
    }

    /// Returns the fetches and removals that follow.
    func run(_ result: BlobResult? = nil, afterMs: UInt64 = 0) -> [String] {
        context.conditions.now = context.now.advanced(milliseconds: afterMs)
        if let result { store.receive(result, context) }
        store.advance(context)
        for case .fetch(_, _, let next) in store.jobs { limits.append(next) }
        return exchange(&store.jobs, with: []).compactMap { job in
            switch job {
            case .fetch(_, let peer, _): "fetch from \(peer.port)"
            case .remove: "remove"
            default: nil
            }
        }
    }

    func miss(_ failure: BlobFailure = .notFound) -> [String] { run(.fetched(Self.blob.digest, .failure(failure))) }

    /// The status of a read that has begun at this time; nil while it waits.
    func status(since start: Instant? = nil) -> UInt16? {
        do throws(NodeError) { _ = try store.require(toRead: Self.blob.digest, since: start ?? context.now) } catch {
            return error == .blobIsSlow ? nil : error.status
        }
        return 200
    }
}

struct BlobStoreTests {
    private let digest = Bench.blob.digest

    @Test("A referenced blob is fetched from its writer, then from the others, and again after a pause")
    func rounds() {
        let node = Bench(hasFile: false)
        node.refer()
        #expect(node.run() == ["fetch from 2"])
        #expect(node.miss(.unreachable) == ["fetch from 1"])
        #expect(node.miss() == [])
        #expect(node.store.isBehind)
        #expect(node.run(afterMs: 250) == ["fetch from 2"])
        #expect(node.run(.fetched(digest, .success(Bench.blob))) == [])
        #expect(!node.store.isBehind)
        #expect(node.store.table.charges[.anonymous]?.bytes == 10_000)
        #expect(node.run(.damaged(digest)) == ["fetch from 2"])
    }

    @Test(
        "A blob is unknown only if all members say so, and only for the requests that have asked",
        arguments: [true, false])
    func unknown(reachesAll: Bool) {
        let node = Bench(hasFile: false)
        node.context.reachesAll = reachesAll
        #expect(node.status() == nil)
        #expect(node.run() + node.miss() + node.miss() == ["fetch from 1", "fetch from 2"])
        #expect(node.status() == (reachesAll ? 404 : 503))
        #expect(node.run(afterMs: 5_000) == [])
        #expect(node.status() == nil)
    }

    @Test("A fetch that a client has started tries the writer first")
    func writerAfterDemand() {
        let node = Bench(hasFile: false)
        node.refer()
        #expect(node.status() == nil)
        #expect(node.run() == ["fetch from 2"])
    }

    @Test("A blob that no member has does not keep the node unhealthy")
    func lost() {
        let node = Bench(hasFile: false)
        node.refer()
        _ = node.run() + node.miss() + node.miss()
        node.store.noteLink(now: node.context.now)
        #expect(node.run() == ["fetch from 2"])
        #expect(node.store.lost == [digest])
        #expect(!node.store.isBehind)
    }

    @Test("A later request's search does not take the result from an earlier request")
    func concurrentReaders() {
        let node = Bench(hasFile: false)
        let start = node.context.now
        #expect(node.status() == nil)
        _ = node.run() + node.miss() + node.miss() + node.run(afterMs: 1)
        #expect([node.status(), node.status(since: start)] == [nil, 404])
    }

    @Test("A loss is reported once if it lasts, and ends with a new reference")
    func lossReport() {
        let node = Bench(hasFile: false)
        node.refer()
        _ = node.run() + node.miss() + node.miss()
        let reports = [1, 2, 20_000, 40_000].map { node.store.takeLossToReport(now: Instant(milliseconds: $0)) }
        #expect(reports == [nil, nil, digest, nil])
        node.refer()
        #expect(node.store.lost.isEmpty)
    }

    @Test("Large transfers do not block a small one that a client waits for")
    func largeTransfers() {
        let node = Bench(hasFile: false)
        for byte in UInt8(0)..<20 {
            node.store.fetches.hurry(BlobDigest(bytes: Array(repeating: byte, count: 32)), bytes: 1 << 30)
        }
        #expect(node.run().count == 12)
        #expect(node.status() == nil)
        #expect(node.run().count == 1)
    }

    @Test("A blob that turns out to be large leaves the last transfers to small ones, and is fetched later")
    func unknownSizes() {
        let node = Bench(hasFile: false)
        let digests = (UInt8(0)..<16).map { BlobDigest(bytes: Array(repeating: $0, count: 32)) }
        for digest in digests { node.store.fetches.hurry(digest, holder: ReplicaID(2)) }
        #expect(node.run().count == 16)
        #expect(node.limits.map(\.maximumBytes).firstIndex(of: 8 << 20) == 12)
        for digest in digests[12...] { #expect(node.run(.fetched(digest, .failure(.tooLarge))) == []) }
        #expect(node.status() == nil)
        #expect(node.run() == ["fetch from 1"])
        let first = BlobInfo(digest: digests[0], size: 1, owner: .anonymous)
        #expect(node.run(.fetched(first.digest, .success(first))) == ["fetch from 2"])
        #expect(node.limits.last?.maximumBytes == Int.max)
    }

    @Test("A slow peer gets more time once the others have been tried, and the client keeps waiting")
    func slowPeer() {
        let node = Bench(hasFile: false)
        node.refer()
        #expect(node.run() == ["fetch from 2"])
        #expect(node.status() == nil)
        #expect(node.miss(.tooSlow) + node.miss() == ["fetch from 1", "fetch from 2"])
        #expect(node.limits.map(\.windowMs) == [5_000, 5_000, 20_000])
        #expect(node.status() == nil)
    }

    @Test("A blob is not lost if this node or a peer lacks only its key", arguments: [true, false])
    func missingKey(hasFile: Bool) {
        let (node, key) = (Bench(hasFile: hasFile), ClusterKey.ID(7))
        node.refer()
        #expect(node.run(hasFile ? .keyMissing(digest, key) : nil) == ["fetch from 2"])
        #expect(node.status() == nil)
        _ = node.miss(hasFile ? .notFound : .keyMissing(key)) + node.miss()
        #expect(node.store.demands.misses[digest]?.miss.failure == .keyMissing(key))
        #expect(node.store.lost.isEmpty && !node.store.isBehind)
    }

    @Test("Only the oldest node is exempt, and only while its peers report backlogs", arguments: [UInt64(1), 3])
    func exemption(startedMs: UInt64) {
        var comparison = BacklogComparison()
        comparison.startedMs = startedMs
        func isExempt(at ms: UInt64) -> Bool {
            _ = comparison.advance(
                isBehind: true, me: ReplicaID(1), peers: [ReplicaID(2)], now: Instant(milliseconds: ms))
            return comparison.isExempt
        }
        #expect([isExempt(at: 0), isExempt(at: 5_000)] == [false, false])
        comparison.noteReport(of: ReplicaID(2), startedMs: 2, now: Instant(milliseconds: 5_000))
        #expect([isExempt(at: 6_000), isExempt(at: 9_000)] == [startedMs == 1, false])
    }

    @Test("Garbage is deleted once its removal is stable, and a reader does not fetch it back")
    func collection() {
        let node = Bench(hasFile: true)
        #expect(node.run(afterMs: 5_000) == [])
        node.context.conditions.settledMs = 51
        #expect(node.run() == ["remove"])
        #expect(node.run(.removed(digest)) == [])
        #expect(node.status() == 404)
        #expect(node.store.table.count == 0)
    }

    @Test("Each keeper is charged once while there is a file, and the last one for the garbage")
    func keepers() {
        let (node, ada, bob) = (Bench(hasFile: false), Owner(key: "ada"), Owner(key: "bob"))
        func charged() -> [Owner: Int] { node.store.table.charges.mapValues(\.bytes) }
        for owner in [ada, bob, bob] { node.store.addReference(to: digest, of: owner, at: .never) }
        #expect(charged() == [:])
        _ = node.run(.listed([Bench.blob], isLast: true))
        #expect(charged() == [ada: 10_000, bob: 10_000])
        for owner in [ada, bob] { node.store.removeReference(to: digest, of: owner) }
        #expect(charged() == [bob: 10_000])
        node.store.addReference(to: digest, of: bob, at: .never)
        for _ in 0..<2 { node.store.removeReference(to: digest, of: bob) }
        #expect(charged() == [:])
        #expect(node.store.table.garbageByOwner.mapValues(\.bytes) == [bob: 10_000])
    }

    @Test("A reference that comes and goes starts the wait again")
    func revived() {
        let node = Bench(hasFile: true)
        node.context.conditions.settledMs = 51
        node.refer()
        node.store.removeReference(to: digest, of: .anonymous)
        #expect(node.run(afterMs: 1_000) == [])
        #expect(node.run(afterMs: 1_000) == ["remove"])
    }

    @Test("A lack of space overrules only a member that has long been absent")
    func pressure() {
        let node = Bench(hasFile: true)
        node.context.totalBytes = 20_000
        #expect(node.run() == [])
        node.context.conditions.awaitsAbsent = true
        #expect(node.run() == ["remove"])
    }

    @Test("An erasure deletes at once, but spares other references and writes that are under way")
    func erasure() {
        let node = Bench(hasFile: true)
        node.refer()
        node.store.erase(digest)
        #expect(node.run() == [])
        node.store.pin(digest, now: node.context.now)
        node.store.removeReference(to: digest, of: .anonymous)
        #expect(node.run() == [])
        #expect(node.run(afterMs: 15_000) == ["remove"])
    }

    @Test("A file that arrives during its removal does not count as a copy")
    func race() {
        let node = Bench(hasFile: true)
        node.store.erase(digest)
        #expect(node.run() == ["remove"])
        node.refer()
        #expect(node.run(.committed(StagedBlob(number: 1, info: Bench.blob), nil)) == [])
        #expect(!node.store.holds(digest))
        #expect(node.run(.removed(digest)) == ["fetch from 2"])
    }

    @Test("Frames about copies survive their encoding")
    func frames() throws {
        let vector = VersionVector([ReplicaID(3): 7])
        let request = CopyFrame.request(BlobTicket(9), vector, [digest], largestBytes: 300)
        for frame in [request, .confirmation(BlobTicket(9), vector), .backlog(startedMs: 5)] {
            var bytes: [UInt8] = []
            frame.encode(into: &bytes)
            let decoded = try CopyFrame(bytes.span.bytes)
            #expect(decoded == frame)
        }
    }
}
