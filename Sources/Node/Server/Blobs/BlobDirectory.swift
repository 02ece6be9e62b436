import CRDT
import Engine
import Glibc
import Gossip
import Synchronization
import Transport

/// Creates and opens the blob files of one core. It is thread-safe, and its methods block unless they say otherwise.
///
/// New files are drafts. Only `BlobChanges` gives a file its final name or removes it.
final class BlobDirectory: Sendable {
    enum Location: Sendable {
        /// Inside this data directory.
        case data(String)
        /// Files are never synced, and `close` removes them.
        case temporary(TemporaryFolders)
    }

    private static let reservedInodes = 1_024

    private struct State {
        var secrets: Cluster.Secrets?
        var lastNumber: UInt64 = 0
        var staged: [UInt64: BlobDraft] = [:]
    }

    private struct Lifetime: ~Copyable {
        /// The lock of a temporary folder.
        var lock: FileDescriptor?
        var isClosed = false
    }

    let folder: BlobFolder
    let isDurable: Bool
    private let results: BlobResults
    private let threads: ThreadPool
    /// Distinguishes this process's drafts from those that a crash has left.
    private let draftPrefix = String(Entropy.next(), radix: 16) + "-"
    /// The event loop uses this mutex, so it is never held during a system call.
    private let state: Mutex<State>
    /// Held while a draft or the folder is created.
    private let lifetime = Mutex(Lifetime())

    /// Does not block.
    init(_ location: Location, secrets: Cluster.Secrets?, results: BlobResults, threads: ThreadPool) {
        switch location {
        case .data(let path): (folder, isDurable) = (.inData(path), true)
        case .temporary(let folders): (folder, isDurable) = (folders.newFolder(), false)
        }
        (self.results, self.threads) = (results, threads)
        state = Mutex(State(secrets: secrets))
    }

    /// The keys that encrypt the files. Does not block.
    var secrets: Cluster.Secrets? {
        get { state.withLock { $0.secrets } }
        set { state.withLock { $0.secrets = newValue } }
    }

    /// Refuses new drafts, and starts to remove a temporary folder. Does not block.
    func close() {
        threads.run { [self] in
            lifetime.withLock { $0.isClosed = true }
            if !isDurable { folder.remove() }
        }
    }

    // MARK: - Writing

    func makeWriter(owner: Owner, mediaType: String, expectedSize: Int?) throws(BlobError) -> BlobWriter {
        let writer = try BlobWriter(in: self, owner: owner, mediaType: mediaType)
        try requireSpace(for: expectedSize ?? 0)
        return writer
    }

    /// Completes an upload, and keeps its file until `take` or `discard` is called.
    func stage(_ writer: BlobWriter) throws(BlobError) -> StagedBlob {
        let staged = StagedBlob(number: nextNumber(), info: try writer.finish())
        try writer.sync()
        state.withLock { $0.staged[staged.number] = writer.draft }
        return staged
    }

    /// Passes on the file of an upload; nil if it was taken or discarded before. Does not block.
    func take(_ staged: StagedBlob) -> BlobDraft? { state.withLock { $0.staged.removeValue(forKey: staged.number) } }

    /// Deletes the file of an upload, unless it was taken. Does not block.
    func discard(_ staged: StagedBlob) {
        guard state.withLock({ $0.staged[staged.number] != nil }) else { return }
        threads.run { _ = self.take(staged) }
    }

    /// Creates an empty file. The caller closes its descriptor.
    func makeDraft() throws(BlobError) -> (BlobDraft, Int32) {
        let path = "\(folder.path)/\(draftPrefix)\(nextNumber())\(BlobDraft.suffix)"
        let file = try lifetime.withLock { lifetime throws(BlobError) -> Int32 in
            guard !lifetime.isClosed else { throw .failed("the node is stopping") }
            if folder.isAbsent { lifetime.lock = try makeFolder() }
            let file = Glibc.open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
            guard file >= 0 else { throw .system("create the blob's file") }
            return file
        }
        return (BlobDraft(path: path), file)
    }

    private func makeFolder() throws(BlobError) -> FileDescriptor? {
        guard isDurable else { return try TemporaryFolders.make(folder) }
        guard mkdir(folder.path, 0o700) == 0 else { throw .system("create the folder for blobs") }
        do { try folder.sync("..") } catch {
            rmdir(folder.path)
            throw error
        }
        return nil
    }

    private func nextNumber() -> UInt64 {
        state.withLock { state in
            state.lastNumber += 1
            return state.lastNumber
        }
    }

    /// Blobs leave the `DiskSpace.margin` free, for the node's other writes. That is the only test of an upload, because
    /// work that ends on a full disk may have a large result.
    func requireSpace(for bytes: Int) throws(BlobError) {
        var disk = statvfs()
        guard statvfs(folder.path, &disk) == 0 else { throw .system("measure the free disk space") }
        if let space = DiskSpace(disk), space.freeBytes - bytes < space.margin { throw .full }
        if disk.f_files > 0, disk.f_favail < Self.reservedInodes { throw .full }
    }

    // MARK: - Reading

    /// Opens a blob. The core is notified if the file is missing, or turns out to be unreadable.
    func open(_ digest: BlobDigest) throws(BlobError) -> BlobReader {
        let inode = folder.inode(of: digest)
        let report = { [folder, results] (error: BlobError) in
            if case .failed = error { return }
            if case .damaged = error { results.warn("\(folder.path(of: digest)) is damaged: \(error)") }
            if case .keyMissing(let id) = error {
                results.add([.keyMissing(digest, id)])
            } else {
                results.add([.damaged(digest)])
            }
            // The core may have heard of a newer file first, and would then apply the report to that one.
            if let current = folder.inode(of: digest), current != inode { results.add([.verified(digest)]) }
        }
        do {
            return try BlobReader(path: folder.path(of: digest), digest: digest, ring: secrets?.ring, onDamage: report)
        } catch {
            report(error)
            throw error
        }
    }

    /// The layout of a blob's current file; nil if it cannot be read.
    func layout(of digest: BlobDigest) -> BlobLayout? {
        try? BlobReader(path: folder.path(of: digest), digest: digest, ring: nil).layout
    }

    /// Whether a file in the folder is a draft of an earlier process.
    func isLeftover(_ name: String) -> Bool { name.hasSuffix(BlobDraft.suffix) && !name.hasPrefix(draftPrefix) }
}
