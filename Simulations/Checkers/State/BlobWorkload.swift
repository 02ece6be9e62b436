import CRDT
import Engine
import Gossip

/// Uploads blobs at random nodes, refers to them from context values, events, messages and task results at all
/// acknowledgement levels, and removes those references again. `BlobClient` has the invariants.
///
/// During a partition it often deletes a reference on one side, and writes a new one to the same blob on the other.
///
/// The checkers of the other clients expect every event to stay. Beside them, it therefore deletes no event before its
/// final check.
final class BlobWorkload: Workload {
    /// The final check reads each task at each node.
    private static let maximumTasks = 8

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private let client: BlobClient
    private var uploads: [BlobDigest] = []
    /// The upload of the previous step, to which nothing refers yet.
    private var unused: (blob: BlobDigest, node: Node)?
    private var postedTask: (id: String, node: Node)?

    init(_ cluster: Cluster, _ random: SeededRandom) {
        (self.cluster, self.random, client) = (cluster, random, BlobClient(cluster))
    }

    func step() {
        if let (id, node) = postedTask.take() { client.claimTask(id, at: node) }
        if let (blob, home) = unused.take(), let other = cluster.anyNode(&random) {
            refer(to: blob, at: home.takesClients && random.oneIn(2) ? home : other)
        }
        for _ in 0..<(cluster.options.hasOnlyBlobs ? 2 : random.below(2)) {
            if let node = cluster.anyNode(&random) { act(at: node) }
        }
    }

    private func act(at node: Node) {
        // Half of the choices are recent, because most older blobs have been deleted.
        let candidates = uploads.suffix(random.oneIn(2) ? 4 : .max)
        guard let blob = random.pick(candidates) else { return upload(at: node) }
        switch random.below(20) {
        case 0...4: upload(at: node)
        case 5: unused = (client.upload(again: blob, ack: level(), at: node), node)
        case 6, 7: refer(to: blob, at: node)
        case 8, 9: client.download(blob, at: node)
        case 10: client.delete(blob, at: node)
        case 11: if client.taskIDs.count < Self.maximumTasks { postedTask = (client.postTask(at: node), node) }
        case 12: if cluster.options.hasOnlyBlobs, random.oneIn(8) { client.purge(at: node) }
        case 13...15: if let write = deletableWrite() { client.delete(write.holder, at: node) }
        default: moveReferenceAcrossCut(from: node)
        }
    }

    private func upload(at node: Node) {
        let blob = client.upload(ack: level(), at: node)
        uploads.append(blob)
        if !random.oneIn(6) { unused = (blob, node) }
    }

    private func refer(to blob: BlobDigest, at node: Node, acknowledged: @escaping () -> Void = {}) {
        client.write(blob, to: holder(), ack: level(), at: node, acknowledged: acknowledged)
    }

    private func moveReferenceAcrossCut(from node: Node) {
        let others = cluster.nodes.filter { $0.takesClients && cluster.network.isCut(node.index, $0.index) }
        guard let other = random.pick(others), let write = deletableWrite() else { return }
        client.delete(write.holder, at: node)
        refer(to: write.blob, at: other) { [self] in cluster.statistics.add(.referencesAcrossCuts) }
    }

    private func deletableWrite() -> BlobClient.Write? {
        random.pick(
            client.writes.filter { write in
                write.acknowledgement != nil && !client.changedHolders.contains(write.holder)
                    && (cluster.options.hasOnlyBlobs || !write.holder.isEvent)
            })
    }

    private func holder() -> BlobClient.Holder {
        if let task = client.claimedTasks.popLast() { return task }
        // `ReadConsistency` expects no messages in a run without services.
        let sendsMessages = cluster.options.usesServices || cluster.options.hasOnlyBlobs
        switch random.below(7) {
        case 0, 1: return .event(PostedID(&random))
        case 2 where sendsMessages: return .message(PostedID(&random))
        case 3, 4: return .key("shared-\(random.below(3))")
        default: return .key("k\(client.writes.count)")
        }
    }

    private func level() -> AckLevel {
        // Without `--cluster-size`, a client cannot know the size of a majority.
        let most: AckLevel = cluster.options.statesSize ? .majority : .disks(3)
        return random.pick([.local, .local, .local, .peer, .memory(2), .memory(3), .disks(1), .disks(2), most])!
    }

    func check() throws(Violation) { try client.checkFinalState() }
}
