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

    @Test("An acknowledgement of more copies than exist is noticed")
    func copies() throws {
        let blob = try storeOnTwoDisks()
        let given = Acknowledgement(node: 0, history: 0, copies: 3, at: cluster.now)
        try client.checkCopies(of: blob, given)
        cluster.nodes[2].blobs.lose(blob)
        #expect(throws: Violation.self) { try client.checkCopies(of: blob, given) }
    }
}
