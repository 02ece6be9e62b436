import CRDT
import Engine
import Glibc
import Gossip
import Transport

/// The threads and connections that the executors of all cores share. Each kind of work has its own threads, so that
/// short jobs never wait for long ones. The cores limit the number of their unfinished jobs.
struct BlobResources: Sendable {
    let changes = ThreadPool(limit: 4)
    let reads = ThreadPool(limit: 4)
    /// Twice as many as one core uses, so that no tenant can occupy them all.
    let fetches = ThreadPool(limit: 32)
    let sends = ThreadPool(limit: LinkSettings().inboundBulk)
    /// Verifies files, and removes the folders of killed nodes.
    let maintenance = ThreadPool(limit: 1)
    let connections: BulkPool

    init(_ waker: EventLoop.Waker) { connections = BulkPool(waker) }
}

/// Executes the `BlobJob`s of one core on background threads.
final class BlobExecutor: Sendable {
    /// The number of files in one `BlobResult.listed`.
    private static let pageSize = 1_024

    let store: BlobDirectory
    let results: BlobResults
    private let changes: BlobChanges
    private let resources: BlobResources
    /// See `Instance.realm`.
    private let realm: String

    init(
        _ location: BlobDirectory.Location, realm: String, secrets: Cluster.Secrets?, _ resources: BlobResources,
        results: BlobResults
    ) {
        (self.realm, self.resources, self.results) = (realm, resources, results)
        store = BlobDirectory(location, secrets: secrets, results: results, threads: resources.changes)
        changes = BlobChanges(store, results: results, threads: resources.changes)
    }

    /// Starts a job, and returns at once.
    func add(_ job: BlobJob) {
        switch job {
        case .list where store.folder.isAbsent: results.add([.listed([], isLast: true)])
        case .list: resources.reads.run { self.list() }
        case .commit(let staged): commit(staged)
        case .write(let bytes, let owner, let ticket):
            changes.add(.store(.bytes(bytes, owner), report: { .written(ticket, $0) }))
        case .read(let digest):
            resources.reads.run {
                self.withReader(of: digest) { reader throws(BlobError) in .read(digest, try reader.readAll()) }
            }
        case .fetch(let digest, let peer, let limits): resources.fetches.run { self.fetch(digest, from: peer, limits) }
        case .verify(let digest): resources.maintenance.run { self.withReader(of: digest, self.verify) }
        case .remove(let digest): changes.add(.remove(digest))
        }
    }

    /// Responds to a peer's requests for blobs until the connection ends. Returns at once.
    func serve(_ connection: BulkConnection) {
        resources.sends.run { [store] in try? BlobTransfer.serve(connection, from: store) }
    }

    private func list() {
        var (page, damaged) = ([BlobInfo](), [BlobResult]())
        var filesByKey: [ClusterKey.ID: Int] = [:]
        do {
            try store.folder.forEachName { name in
                if store.isLeftover(name) { unlink("\(store.folder.path)/\(name)") }
                guard let digest = BlobFolder.digest(ofFile: name) else { return }
                let layout = store.layout(of: digest)
                if let id = layout?.keyID { filesByKey[id, default: 0] += 1 }
                let info = layout?.header.info
                if info == nil { damaged.append(.damaged(digest)) }
                page.append(info ?? BlobInfo(digest: digest, size: 0, owner: .operator))
                if page.count == Self.pageSize { results.add([.listed(exchange(&page, with: []), isLast: false)]) }
            }
            // The previous process may have been killed before it had synced the last names.
            try store.folder.sync()
            try store.folder.sync("..")
        } catch {
            results.warn("some blobs may count as missing until the next start: \(error)")
        }
        warnOfMissingKeys(filesByKey)
        results.add([.listed(page, isLast: false)] + damaged + [.listed([], isLast: true)])
    }

    /// The node keeps running, because a peer may supply the keys or the blobs.
    private func warnOfMissingKeys(_ filesByKey: [ClusterKey.ID: Int]) {
        let ring = store.secrets?.ring
        let missing = filesByKey.filter { ring?.dataKey($0.key) == nil }
        guard !missing.isEmpty else { return }
        let ids = missing.keys.sorted().map(\.description).joined(separator: ", ")
        let count = missing.values.reduce(0, +)
        results.warn(
            "this node lacks the keys (\(ids)) for \(count) of the blobs in \(store.folder.path), which cannot be "
                + "read unless a peer has them; restart it with the saved file `keys` in --key-file, and without HYPHA_KEY"
        )
    }

    private func commit(_ staged: StagedBlob) {
        guard let draft = store.take(staged) else {
            return results.add([.committed(staged, .failed("the upload was abandoned"))])
        }
        changes.add(
            .store(.synced(draft, staged.info)) { outcome in
                if case .failure(let failure) = outcome { .committed(staged, failure) } else { .committed(staged, nil) }
            })
    }

    private func fetch(_ digest: BlobDigest, from peer: Address, _ limits: FetchLimits) {
        let source: BlobChanges.Source
        do {
            let target = BulkPool.Target(SocketAddress(peer), realm: realm)
            let (draft, info) = try BlobTransfer.fetch(digest, from: target, limits, resources.connections, into: store)
            source = .synced(draft, info)
        } catch let error as BlobError {
            source = .failed(error)
        } catch {
            return results.add([.fetched(digest, .failure(error as? BlobFailure ?? .unreachable))])
        }
        changes.add(.store(source, report: { .fetched(digest, $0) }))
    }

    /// Reports the result of `work`, or `damaged` if it fails.
    private func withReader(of digest: BlobDigest, _ work: (BlobReader) throws(BlobError) -> BlobResult) {
        do {
            results.add([try work(try store.open(digest))])
        } catch {
            // The directory has reported the other errors.
            guard case .failed = error else { return }
            results.warn("\(store.folder.path(of: digest)): \(error)")
            results.add([.damaged(digest)])
        }
    }

    /// Reads a whole file, and encrypts it with the current data key if it has no key or an earlier one, which an evicted
    /// machine may know.
    private func verify(_ reader: BlobReader) throws(BlobError) -> BlobResult {
        let (info, type) = (reader.header.info, reader.header.mediaType)
        let isCurrent = store.secrets.map { $0.storageKey == reader.layout.keyID } ?? true
        // If the new file fails, as on a full disk, the old one stays until the next verification.
        var writer =
            isCurrent ? nil : try? store.makeWriter(owner: info.owner, mediaType: type, expectedSize: info.size)
        for index in 0..<reader.layout.chunkCount {
            let contents = try reader.chunk(index)
            do { try writer?.append(contents.bytes) } catch { writer = nil }
        }
        if let writer, (try? writer.finish()) == info, (try? writer.sync()) != nil {
            changes.add(.replace(reader.layout, with: writer.draft))
        }
        return .verified(info.digest)
    }
}
