import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// The blob executor of a simulated process. A job takes effect at the end of its random duration.
struct BlobRunner {
    /// The jobs that must run in the order of their submission. The first one is running.
    var orderedJobs: [BlobJob] = []
    /// The reads that have not run yet, oldest first.
    var reads: [BlobDigest] = []
    /// The number of jobs of any kind that have not run yet.
    var pendingCount = 0
    /// The files of a node without a disk.
    var temporaryFiles = BlobFolder()
}

/// The harness's records about the blobs of a run.
struct BlobRecords {
    struct Change {
        enum Kind { case stored, removed }

        let kind: Kind
        let node: Int
        let at: UInt64
    }

    /// A separate generator, so that blobs do not change the behaviour of the network and the disks.
    var rng: SeededRandom
    /// The blobs that clients have sent. All others hold the details of finished work.
    var uploads: [BlobDigest: BlobFolder.File] = [:]
    /// The number of files of each blob that faults have corrupted.
    var corruptions: [BlobDigest: Int] = [:]
    /// The changes to each blob's files at all nodes, in order.
    var changes: [BlobDigest: [Change]] = [:]
    /// Uploads are small, to keep runs fast. Some of their transfers take longer, as those of large files would.
    var slowTransfers: (oneIn: UInt64, extraUs: UInt64) = (8, 1_500_000)
    /// The end of each blob's latest slow transfer.
    fileprivate(set) var slowedUntil: [BlobDigest: UInt64] = [:]
    fileprivate var stagedCount: UInt64 = 0

    init(rng: SeededRandom) { self.rng = rng }

    /// Does the server's part of an upload.
    mutating func stage(_ file: BlobFolder.File) -> StagedBlob {
        uploads[file.info.digest] = file
        stagedCount += 1
        return StagedBlob(number: stagedCount, info: file.info)
    }
}

extension Node {
    var blobs: BlobFolder {
        get { disk?.blobs ?? blobRunner.temporaryFiles }
        set { if disk == nil { blobRunner.temporaryFiles = newValue } else { disk!.blobs = newValue } }
    }

    /// Reads from the running node without changing its state or advancing time.
    func look(_ request: Request, at now: UInt64) -> (status: UInt16, body: [UInt8]) {
        core!.look(request, now: clock(at: now)) { blobs.intactFile($0)?.bytes }
    }
}

/// Runs the nodes' blob jobs on their virtual disks, and carries blobs over the virtual network.
extension Cluster {
    func takeBlobJob(_ job: BlobJob, _ node: Node) {
        node.blobRunner.pendingCount += 1
        if case .read(let digest) = job { node.blobRunner.reads.append(digest) }
        if job.isOrdered { node.blobRunner.orderedJobs.append(job) }
        if !job.isOrdered || node.blobRunner.orderedJobs.count == 1 { beginBlobJob(job, node) }
    }

    private func beginBlobJob(_ job: BlobJob, _ node: Node) {
        var wait = 20 + blobs.rng.below(now < node.disk?.slowUntil ?? 0 ? 200_000 : 1_000)
        if case .fetch(let digest, let address, _) = job, let source = machine(at: address) {
            wait += transferUs(digest, from: nodes[source], to: node)
        }
        eventQueue.add(.blobJobIsDue(node: node.index, life: node.life, job), at: now + wait)
    }

    func blobJobIsDue(_ job: BlobJob, _ node: Node, _ life: Int) {
        guard node.isRunning, node.life == life else { return }
        guard !isStalled(node) else {
            return eventQueue.add(.blobJobIsDue(node: node.index, life: life, job), at: now + 200_000)
        }
        finishBlobJob(job, node)
    }

    /// Runs a node's pending reads without advancing time.
    func finishBlobReads(_ node: Node) {
        for digest in node.blobRunner.reads where node.isRunning { finishBlobJob(.read(digest), node) }
    }

    private func finishBlobJob(_ job: BlobJob, _ node: Node) {
        if case .read(let digest) = job {
            // `finishBlobReads` may have run it before it was due.
            guard let at = node.blobRunner.reads.firstIndex(of: digest) else { return }
            node.blobRunner.reads.remove(at: at)
        }
        node.blobRunner.pendingCount -= 1
        if job.isOrdered {
            node.blobRunner.orderedJobs.removeFirst()
            if let next = node.blobRunner.orderedJobs.first { beginBlobJob(next, node) }
        }
        for result in perform(job, node) { feed(node, .blob(result)) }
    }

    /// Discards the jobs and the temporary files of a process that ends. The running job may have changed a file already.
    func interruptBlobJobs(_ node: Node) {
        if let job = node.blobRunner.orderedJobs.first, blobs.rng.oneIn(2) { _ = perform(job, node) }
        node.blobRunner = BlobRunner()
    }

    private func isStalled(_ node: Node) -> Bool { node.isPaused || now < node.disk?.stuckUntil ?? 0 }

    private func perform(_ job: BlobJob, _ node: Node) -> [BlobResult] {
        switch job {
        case .list:
            let files = node.blobs.files.values.map(\.info).sorted { $0.digest < $1.digest }
            let half = files.count / 2
            return [.listed(Array(files[half...]), isLast: false), .listed(Array(files[..<half]), isLast: true)]
        case .commit(let staged):
            guard case .failure(let failure) = store(blobs.uploads[staged.info.digest]!, at: node) else {
                return [.committed(staged, nil)]
            }
            return [.committed(staged, failure)]
        case .write(let bytes, let owner, let ticket):
            statistics.add(.detailBlobs)
            return [.written(ticket, store(BlobFolder.File(bytes, owner: owner), at: node))]
        case .read(let digest):
            return [node.blobs.intactFile(digest).map { .read(digest, $0.bytes) } ?? .damaged(digest)]
        case .verify(let digest): return [node.blobs.intactFile(digest) == nil ? .damaged(digest) : .verified(digest)]
        case .fetch(let digest, let address, _):
            guard let source = machine(at: address), canTransfer(digest, from: nodes[source], to: node) else {
                report(.fetched(digest, .failure(.unreachable)), to: node, afterUs: Network.dialTimeoutUs)
                return []
            }
            return [.fetched(digest, transfer(digest, from: nodes[source], to: node))]
        case .remove(let digest):
            statistics.add(.blobRemovals)
            node.blobs.remove(digest)
            blobs.changes[digest, default: []].append(.init(kind: .removed, node: node.index, at: now))
            return [.removed(digest)]
        }
    }

    private func store(_ file: BlobFolder.File, at node: Node) -> Result<BlobInfo, BlobFailure> {
        guard file.bytes.count <= node.disk?.freeBytes ?? .max else { return .failure(.diskFull) }
        if node.blobs.files[file.info.digest]?.isIntact == false { statistics.add(.blobRepairs) }
        node.blobs.store(file)
        blobs.changes[file.info.digest, default: []].append(.init(kind: .stored, node: node.index, at: now))
        return .success(file.info)
    }

    private func report(_ result: BlobResult, to node: Node, afterUs wait: UInt64) {
        eventQueue.add(.blobResult(node: node.index, life: node.life, result), at: now + wait)
    }

    // MARK: Transfers

    private func transferUs(_ digest: BlobDigest, from source: Node, to node: Node) -> UInt64 {
        var duration = network.roundTripUs(node.index, source.index, using: &blobs.rng)
        guard let size = source.blobs.files[digest]?.info.size else { return duration }
        let slow = blobs.slowTransfers
        if blobs.uploads[digest] != nil, blobs.rng.oneIn(slow.oneIn) {
            duration += slow.extraUs
            blobs.slowedUntil[digest] = now + duration
        }
        return duration + UInt64(size) * 1_000 / network.bytesPerMs(source.index, node.index)
    }

    /// False if a transfer would time out. It has a connection of its own, which needs both directions.
    private func canTransfer(_ digest: BlobDigest, from source: Node, to node: Node) -> Bool {
        let (a, b, size) = (source.index, node.index, source.blobs.files[digest]?.info.size ?? 1)
        return !isStalled(source) && !network.isCut(a, b) && !network.isCut(b, a)
            && !network.dropsFrame(bytes: size, a, b) && !network.dropsFrame(bytes: 1, b, a)
    }

    private func transfer(_ digest: BlobDigest, from source: Node, to node: Node) -> Result<BlobInfo, BlobFailure> {
        guard source.isRunning, !options.isSealed || commonKey(node, source) != nil else {
            return .failure(.unreachable)
        }
        guard let file = serve(digest, at: source) else { return .failure(.notFound) }
        statistics.add(.blobTransfers)
        return store(file, at: node)
    }

    /// Reads a file for a client or a peer. As the server does, it sends no corrupt file, and reports it to the core.
    func serve(_ digest: BlobDigest, at node: Node) -> BlobFolder.File? {
        guard let file = node.blobs.files[digest] else { return nil }
        if file.isIntact { return file }
        report(.damaged(digest), to: node, afterUs: 0)
        return nil
    }

    // MARK: Damage

    /// A random third of the uploads on a machine. Faults spare the details of finished work, because only
    /// `BlobClient` accounts for the loss of single files.
    func drawUploads(at node: Node) -> [BlobDigest] {
        node.blobs.digests.filter { blobs.uploads[$0] != nil && blobs.rng.oneIn(3) }
    }

    func corruptBlob(_ digest: BlobDigest, at node: Node) {
        node.blobs.corrupt(digest)
        blobs.corruptions[digest, default: 0] += 1
    }
}

extension BlobJob {
    fileprivate var isOrdered: Bool {
        switch self {
        case .commit, .write, .remove: true
        case .list, .read, .fetch, .verify: false
        }
    }

    var summary: String {
        switch self {
        case .list: "list"
        case .commit(let staged): "commit \(staged.info.digest)"
        case .write(let bytes, _, let ticket): "write \(bytes.count) B as \(ticket.rawValue)"
        case .read(let digest): "read \(digest)"
        case .fetch(let digest, let address, _): "fetch \(digest) from \(address)"
        case .verify(let digest): "verify \(digest)"
        case .remove(let digest): "remove \(digest)"
        }
    }
}

extension BlobResult {
    var summary: String {
        switch self {
        case .listed(let files, _): "listed \(files.count) files"
        case .committed(let staged, let failure):
            "commit of \(staged.info.digest): \(failure.map { "\($0)" } ?? "done")"
        case .written(let ticket, let result): "write \(ticket.rawValue): \(result.map(\.digest))"
        case .read(let digest, _): "read \(digest)"
        case .fetched(let digest, let result): "fetch of \(digest): \(result.map(\.size))"
        case .verified(let digest): "verified \(digest)"
        case .damaged(let digest): "damaged \(digest)"
        case .keyMissing(let digest, let key): "no key \(key) for \(digest)"
        case .removed(let digest): "removed \(digest)"
        }
    }
}
