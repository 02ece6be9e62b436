import CRDT
import Engine
import Gossip
import Testing

@testable import Simulate

@Suite("The checker of blobs")
struct BlobInvariantsTests {
    private let cluster: Simulate.Cluster
    private let client: BlobClient

    init() throws {
        var options = Options().withOnlyBlobs
        options.disks = Options.allDisks(3)
        cluster = Simulate.Cluster(seed: 1, options: options)
        cluster.blobs.slowTransfers.extraUs = 0
        client = BlobClient(cluster)
        try cluster.startTogether()
    }

    private func storeOnTwoDisks() throws -> BlobDigest {
        let blob = client.upload(at: cluster.nodes[0])
        try client.expect()
        client.write(blob, to: .key("a"), ack: .disks(2), at: cluster.nodes[0])
        try client.expect()
        try cluster.run(milliseconds: 1_000)
        return blob
    }

    @Test("A lost blob is excused only by as many faults as its write had copies", arguments: 0...2)
    func loss(faults: Int) throws {
        let blob = try storeOnTwoDisks()
        try client.checkReferences()
        #expect(cluster.statistics[.checkedBlobs] == 1)

        for node in cluster.nodes[..<faults] { cluster.corruptBlob(blob, at: node) }
        for node in cluster.nodes[faults...] { node.blobs.lose(blob) }
        guard faults < 2 else { return try client.checkReferences() }
        let violation = #expect(throws: Violation.self) { try client.checkReferences() }
        #expect(violation?.invariant == BlobClient.readable)
    }

    @Test("A missing copy is excused only by a fault at its own machine")
    func copies() throws {
        let blob = try storeOnTwoDisks()
        let attempt = client.attempt(.write(.key("a")), blob, at: cluster.nodes[0])
        try client.checkCopies(3, after: attempt)
        cluster.nodes[2].blobs.lose(blob)
        cluster.markDamaged(cluster.nodes[1])
        #expect(throws: Violation.self) { try client.checkCopies(3, after: attempt) }
        cluster.markDamaged(cluster.nodes[2])
        try client.checkCopies(3, after: attempt)
    }

    @Test("A removed copy is excused only if the reference may be gone")
    func removal() throws {
        let blob = try storeOnTwoDisks()
        let attempt = client.attempt(.write(.key("a")), blob, at: cluster.nodes[0])
        cluster.nodes[2].blobs.remove(blob)
        cluster.blobs.changes[blob]?.append(.init(kind: .removed, node: 2, at: cluster.now))
        #expect(throws: Violation.self) { try client.checkCopies(3, after: attempt) }
        client.delete(.key("a"), at: cluster.nodes[0])
        try client.checkCopies(3, after: attempt)
    }

    @Test("A refusal without a reason is noticed")
    func refusals() throws {
        let blob = try storeOnTwoDisks()
        try cluster.run(milliseconds: 11_000)
        let attempt = client.attempt(.write(.key("b")), blob, at: cluster.nodes[1])
        func refuse(_ status: Int) throws {
            let source = Acknowledgement(node: 1, history: 0)
            try client.checkRefusal(.init(status: status, json: .null, source: source), of: attempt)
        }
        for status in [404, 409, 422, 500, 503, 504, 507] { #expect(throws: Violation.self) { try refuse(status) } }
        cluster.crash(2)
        try refuse(503)
        #expect(throws: Violation.self) { try refuse(422) }
    }
}
