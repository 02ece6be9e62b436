import CRDT
import Engine
import JSON
import NodeCore

/// The invariants of blobs. They use only the responses that the client has seen, the injected faults and the files on
/// the virtual disks, and never a node's count of references.
extension BlobClient {
    static let readable = "a reference in an acknowledged write can be read with the right bytes"
    static let replicated = "every node has every referenced blob"
    static let collected = "unreferenced blobs are deleted"

    /// Covers a grace period, the time that a blob outlives its references, the wait for a member that has left, and the
    /// longest pause between two searches for a blob.
    private var patienceMs: UInt64 { 2 * cluster.options.blobGraceMs + 150_000 + cluster.clockSpreadMs }

    /// Runs all checks on a cluster that has converged. It ends by deleting all references.
    func checkFinalState() throws(Violation) {
        // Collection comes first, so that it has had its chance to delete too much.
        try awaitRemoval(of: try unreferencedBlobs())
        try checkReferences()
        try deleteReferences()
        try awaitRemoval(of: Set(cluster.blobs.uploads.keys).subtracting(taskResults).sorted())
        try awaitRemovalOfTaskBlobs()
    }

    /// The numbers of the writes whose values a node returns.
    func existingWrites(at node: Node) throws(Violation) -> [Int] {
        let lists: [(Request, field: String)] = [
            (.get("/api/context/\(Self.name)?limit=1000&values=true"), "value"),
            (.get("/api/events/topic/\(Self.name)?limit=100000"), "data"),
            (.get("/api/bus/peek?limit=1000", query: ["agent_id": Self.name]), "content"),
        ]
        var numbers: [Int] = []
        for (request, field) in lists + taskIDs.map({ (Request.get("/api/tasks/\($0)"), "result") }) {
            let (status, json) = try cluster.readHistory(request, at: node.index)
            guard status == 200 || status == 404 else { throw Violation("a read returns 200 or 404", "\(json)") }
            for value in (json.array ?? [json]).compactMap({ $0[field] }) {
                guard let number = value["n"]?.number.map({ Int($0) }) else { continue }
                guard value["file"]?["$blob"]?.text == writes[number].blob.description else {
                    throw Violation("a reference is returned as it was written", "\(value) at node \(node.index)")
                }
                numbers.append(number)
            }
        }
        return numbers
    }

    // MARK: Referenced blobs

    /// Waits until every node has copied the blobs that it must have without being asked, and then downloads them.
    func checkReferences() throws(Violation) {
        var due: [(node: Node, blob: BlobDigest)] = []
        try cluster.eventually(Self.replicated, withinMs: patienceMs) { (cluster) throws(Violation) in
            due = try requiredFiles()
            guard let (node, blob) = due.first(where: { $0.node.blobs.intactFile($0.blob) == nil }) else { return nil }
            try cluster.run(milliseconds: 3_000)
            return "node \(node.index) lacks \(blob)"
        }
        for (node, blob) in due {
            let (status, json) = try cluster.response(.get("/api/blobs/\(blob.description)"), at: node.index)
            guard status == 200, node.blobs.files[blob]?.bytes == cluster.blobs.uploads[blob]?.bytes else {
                throw Violation(Self.readable, "\(blob) at node \(node.index): \(status) \(json)")
            }
        }
        cluster.statistics.add(.checkedBlobs, Set(due.map(\.blob)).count)
    }

    /// The blobs that each node refers to, except those that are lost. Throws if the faults do not excuse a loss.
    private func requiredFiles() throws(Violation) -> [(node: Node, blob: BlobDigest)] {
        var shown: [(node: Node, numbers: [Int])] = []
        for node in cluster.running { shown.append((node, try existingWrites(at: node))) }
        var required: Set<BlobDigest> = []
        for (node, numbers) in shown {
            for number in numbers {
                let write = writes[number]
                if node.blobs.intactFile(write.blob) != nil {
                    required.insert(write.blob)
                } else if let given = write.acknowledgement, isGuaranteed(write, by: given, shownAt: node) {
                    required.insert(write.blob)
                    guard cluster.running.allSatisfy({ $0.blobs.intactFile(write.blob) == nil }) else { continue }
                    throw Violation(
                        Self.readable, "node \(node.index) returns write \(number), whose blob is lost: \(write)")
                }
            }
        }
        return shown.flatMap { node, numbers in
            required.intersection(numbers.map { writes[$0].blob }).sorted().map { (node, $0) }
        }
    }

    /// Whether the faults have stayed within the level of a write that a node still returns.
    private func isGuaranteed(_ write: Write, by given: Acknowledgement, shownAt node: Node) -> Bool {
        if changedHolders.contains(write.holder), cluster.mayUndoDeletions { return false }
        if case .event = write.holder, cluster.mayOutliveCopies(given, at: node) { return false }
        guard let corrupted = cluster.blobs.corruptions[write.blob] else { return cluster.survives(given) }
        // A corrupt file counts as a copy until its node reads it, so even an earlier corruption costs one.
        var rest = given
        rest.copies -= corrupted
        return rest.copies > 0 && cluster.outlivesLosses(rest)
    }

    // MARK: Unreferenced blobs

    /// The blobs that were sent as results. A task also keeps a result that has lost a conflict, without showing it.
    private var taskResults: [BlobDigest] { writes.compactMap { if case .task = $0.holder { $0.blob } else { nil } } }

    /// The uploads to which no node returns a reference, other than `taskResults`.
    private func unreferencedBlobs() throws(Violation) -> [BlobDigest] {
        var blobs = Set(cluster.blobs.uploads.keys).subtracting(taskResults)
        for node in cluster.running { blobs.subtract(try existingWrites(at: node).map { writes[$0].blob }) }
        return blobs.sorted()
    }

    /// Waits until these nodes, by default all, have no file of the blobs.
    func awaitRemoval(of blobs: [BlobDigest], at nodes: [Node]? = nil, withinMs limit: UInt64? = nil) throws(Violation)
    {
        try cluster.eventually(Self.collected, withinMs: limit ?? patienceMs) { cluster in
            for node in nodes ?? cluster.running {
                guard let blob = blobs.first(where: { node.blobs.files[$0] != nil }) else { continue }
                return "node \(node.index) has \(blob), written as \(writes.indices.filter { writes[$0].blob == blob })"
            }
            return nil
        }
    }

    /// Waits until the results of the deleted tasks are gone and, if no other client has tasks, all other files too.
    private func awaitRemovalOfTaskBlobs() throws(Violation) {
        let blobs = cluster.options.hasOnlyBlobs ? cluster.running.flatMap(\.blobs.digests) : taskResults
        do throws(Violation) { try awaitRemoval(of: blobs) } catch {
            guard cluster.violation == nil, !taskIDs.isEmpty else { throw error }
            // Fields that were written to a task concurrently with its deletion are removed once they are stable. A large
            // cluster may need another write for that.
            purge(at: cluster.running[0])
            try awaitRemoval(of: blobs)
        }
    }

    private func deleteReferences() throws(Violation) {
        let node = cluster.running[0]
        try cluster.eventually("references can be deleted", withinMs: patienceMs) { (cluster) throws(Violation) in
            purge(at: node)
            for holder in try existingWrites(at: node).map({ writes[$0].holder }) where !holder.isEvent {
                delete(holder, at: node)
            }
            let tasks = taskIDs.filter { node.look(.get("/api/tasks/\($0)"), at: cluster.now).status != 404 }
            for id in tasks {
                // Only a finished task can be deleted, so cancel it first.
                cluster.send(.delete("/api/tasks/\(id)"), to: node)
                delete(.task(id, token: 0), at: node)
            }
            try cluster.run(milliseconds: 2_000)
            let left = try existingWrites(at: node)
            return left.isEmpty && tasks.isEmpty ? nil : "the writes \(left) and the tasks \(tasks) remain"
        }
    }
}
