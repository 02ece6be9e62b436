import CRDT
import Engine
import Gossip
import JSON

/// Checks each response about a blob against the files that the machines had while the request was open.
extension BlobClient {
    static let covered = "the acknowledgement level of a write covers its blobs"
    static let present = "a node accepts a reference only if it has the bytes"
    static let justified = "a request about a blob is refused only for a true reason"
    /// How long a task and its claim may take to reach another node of a healthy cluster.
    private static let replicationUs: UInt64 = 2_000_000

    /// A request about a blob, and the state of the machines when it was sent.
    struct Attempt {
        enum Operation { case upload, download, delete, write(Holder) }

        let operation: Operation
        let blob: BlobDigest
        let node: Node
        let level: AckLevel
        let sentAt: UInt64
        let machinesWithFile: [Int]
    }

    func attempt(_ operation: Attempt.Operation, _ blob: BlobDigest, ack level: AckLevel = .local, at node: Node)
        -> Attempt
    {
        Attempt(
            operation: operation, blob: blob, node: node, level: level, sentAt: cluster.now,
            machinesWithFile: cluster.nodes.filter { $0.hasFile(of: blob) }.map(\.index))
    }

    private func changes(at node: Node, during attempt: Attempt) -> [BlobRecords.Change.Kind] {
        cluster.blobs.changes[attempt.blob, default: []].filter { $0.node == node.index && $0.at >= attempt.sentAt }
            .map(\.kind)
    }

    private func hadFile(_ node: Node, during attempt: Attempt) -> Bool {
        attempt.machinesWithFile.contains(node.index) || !changes(at: node, during: attempt).isEmpty
    }

    private func hasLostState(_ node: Node, during attempt: Attempt) -> Bool {
        cluster.losses.contains { $0.node == node.index && $0.at >= attempt.sentAt }
    }

    // MARK: Acknowledgements

    /// Checks that enough machines have the file. One that had it during the wait also counts if a fault has hit that
    /// machine, or if it has removed the file and the reference may be gone.
    func checkCopies(_ copies: Int, after attempt: Attempt) throws(Violation) {
        let (blob, index) = (attempt.blob, attempt.node.index)
        guard hadFile(attempt.node, during: attempt) else {
            throw Violation(Self.present, "node \(index) lacks \(blob)")
        }
        let count = cluster.nodes.count { node in
            if node.hasFile(of: blob) { return true }
            if hasLostState(node, during: attempt) { return hadFile(node, during: attempt) }
            return changes(at: node, during: attempt).contains(.removed) && mayHaveReleased(attempt, at: node)
        }
        guard count < copies else { return }
        throw Violation(Self.covered, "node \(index) has acknowledged \(copies) copies of \(blob), and \(count) exist")
    }

    /// Whether a node may already have dropped the reference that an upload or a write has stored.
    private func mayHaveReleased(_ attempt: Attempt, at node: Node) -> Bool {
        let mayHaveExpired =
            cluster.jumped.at >= attempt.sentAt
            || cluster.now - attempt.sentAt >= cluster.options.blobGraceMs * 1_000
        guard case .write(let holder) = attempt.operation else { return mayHaveExpired || mayBeErased(attempt.blob) }
        if mayBeDeleted(holder) { return true }
        switch holder {
        case .key: return false
        case .message, .task: return mayHaveExpired
        case .event:
            let mayEvict =
                cluster.options.keptEntries > 0 && (!cluster.hasArchive(node) || cluster.archiveFullAt != nil)
            return mayEvict || mayHaveExpired
        }
    }

    /// A purge at a node whose clock is ahead also deletes later events.
    private func mayBeDeleted(_ holder: Holder) -> Bool {
        changedHolders.contains(holder) || holder.isEvent && hasPurged
    }

    private func mayBeErased(_ blob: BlobDigest) -> Bool {
        deletedBlobs.contains(blob) || writes.contains { $0.blob == blob && mayBeDeleted($0.holder) }
    }

    // MARK: Refusals

    func checkRefusal(_ response: Response, of attempt: Attempt) throws(Violation) {
        guard !isJustified(response, attempt) else { return }
        throw Violation(
            Self.justified,
            "node \(attempt.node.index), \(attempt.operation) of \(attempt.blob): \(response.status) \(response.json)")
    }

    private func isJustified(_ response: Response, _ attempt: Attempt) -> Bool {
        let (node, blob) = (attempt.node, attempt.blob)
        switch (attempt.operation, response.status) {
        case (.write, 422): return mayDeny(attempt)
        case (.download, 404):
            // A node denies a blob to readers from the moment when it decides to collect its own file.
            let mayHaveCollected = cluster.blobs.changes[blob, default: []].contains { $0.node == node.index }
            return mayDeny(attempt) || mayHaveCollected && !knowsReference(attempt)
        case (.delete, 404): return !knowsReference(attempt)
        case (.delete, 409): return writes.contains { $0.blob == blob }
        case (.write(let holder), 404) where mayLackClaim(holder, at: node): return true
        case (.write(let holder), 409) where mayLackClaim(holder, at: node): return true
        case (_, 409) where attempt.level != .local:
            return hasTooFewMachines(for: attempt.level) || wasDisturbed(since: attempt.sentAt)
        case (_, 503) where response.json["code"]?.text == "blob_lost": return !knowsMachineWithFile(attempt)
        case (_, 503): return wasDisturbed(since: attempt.sentAt)
        case (_, 504): return mayMissLevel(attempt) || wasDisturbed(since: attempt.sentAt)
        case (_, 507): return cluster.diskFullViolation(node) == nil
        default: return false
        }
    }

    private func hasTooFewMachines(for level: AckLevel) -> Bool {
        let needed = level.nodes(cluster.nodes.count)
        return cluster.nodes.count { $0.takesClients && ($0.disk != nil || level == .memory(needed)) } < needed
    }

    /// Whether even a healthy cluster may be unable to make the copies.
    private func mayMissLevel(_ attempt: Attempt) -> Bool {
        guard attempt.level != .local else { return false }
        let wasSlowed = cluster.blobs.slowedUntil[attempt.blob, default: 0] > attempt.sentAt
        return wasSlowed || hasTooFewMachines(for: attempt.level) || mayBeErased(attempt.blob)
            || cluster.blobs.corruptions[attempt.blob] != nil
    }

    /// Whether the holder is a task, and it or its claim may be lost or still on its way to the node.
    private func mayLackClaim(_ holder: Holder, at node: Node) -> Bool {
        guard case .task(let id, _) = holder, let post = taskPosts[id] else { return false }
        let mayBeInTransit = post.node != node.index && cluster.now < post.at + Self.replicationUs
        return mayBeInTransit || mayBeDeleted(holder) || wasDisturbed(since: post.at)
    }

    /// Whether the node may say that the blob does not exist.
    private func mayDeny(_ attempt: Attempt) -> Bool {
        !knowsReference(attempt) && (mayBeErased(attempt.blob) || !knowsMachineWithFile(attempt))
    }

    /// Whether the node itself had acknowledged a context value that still refers to the blob.
    private func knowsReference(_ attempt: Attempt) -> Bool {
        writes.contains { write in
            guard write.blob == attempt.blob, case .key = write.holder, let given = write.acknowledgement else {
                return false
            }
            return given.node == attempt.node.index && given.history == attempt.node.history
                && given.confirmedAt < attempt.sentAt && !mayBeDeleted(write.holder)
        }
    }

    /// Whether a search must have found the blob, or have failed to reach a member.
    private func knowsMachineWithFile(_ attempt: Attempt) -> Bool {
        let isRosterIntact =
            cluster.losses.isEmpty && cluster.removedByOperator.isEmpty && cluster.statistics[.unmountedDisks] == 0
        let knowsAll = !wasDisturbed(since: attempt.sentAt)
        return cluster.nodes.contains { other in
            guard keptFile(other, during: attempt) else { return false }
            if knowsAll || other === attempt.node { return true }
            // A durable member stays on the roster while it is unreachable.
            return acquaintedAt.map { $0 < attempt.sentAt } == true && other.disk != nil && isRosterIntact
        }
    }

    private func keptFile(_ node: Node, during attempt: Attempt) -> Bool {
        attempt.machinesWithFile.contains(node.index) && node.blobs.intactFile(attempt.blob) != nil
            && changes(at: node, during: attempt).isEmpty && !hasLostState(node, during: attempt)
    }
}

extension Node {
    fileprivate func hasFile(of blob: BlobDigest) -> Bool {
        blobs.files[blob] != nil || unmounted?.blobs.files[blob] != nil
    }
}
