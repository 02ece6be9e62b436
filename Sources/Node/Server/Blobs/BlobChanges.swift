import CRDT
import Engine
import Glibc
import Synchronization
import Transport

/// Applies all changes to the names in a `BlobDirectory`, one after another, and reports them in that order. The core's
/// record of the files therefore matches the folder. Large files arrive here complete and synced, so they delay no other
/// change. The changes that are waiting form a batch, which shares one sync of the folder (group commit).
final class BlobChanges: Sendable {
    typealias Outcome = Result<BlobInfo, BlobFailure>

    /// A new file, at some stage of its creation.
    enum Source: Sendable {
        case bytes([UInt8], Owner)
        case written(BlobWriter, BlobInfo)
        case synced(BlobDraft, BlobInfo)
        case failed(BlobError)
    }

    enum Change: Sendable {
        /// Store a file. `report` builds the result for the core.
        case store(Source, report: @Sendable (Outcome) -> BlobResult)
        /// Replace a file by a draft with the same contents, unless it has been removed or replaced meanwhile.
        case replace(BlobLayout, with: BlobDraft)
        case remove(BlobDigest)
    }

    /// Each new file of a batch may hold a descriptor.
    private static let batchSize = 32

    private struct State {
        var waiting: [Change] = []
        var isScheduled = false
    }

    private let directory: BlobDirectory
    private let results: BlobResults
    private let threads: ThreadPool
    private let state = Mutex(State())

    init(_ directory: BlobDirectory, results: BlobResults, threads: ThreadPool) {
        (self.directory, self.results, self.threads) = (directory, results, threads)
    }

    /// Adds a change, and returns at once.
    func add(_ change: Change) {
        let wasScheduled = state.withLock { state in
            state.waiting.append(change)
            return exchange(&state.isScheduled, with: true)
        }
        if !wasScheduled { threads.run { self.applyBatch() } }
    }

    private func applyBatch() {
        var batch = state.withLock { state in
            defer { state.waiting.removeFirst(min(Self.batchSize, state.waiting.count)) }
            return Array(state.waiting.prefix(Self.batchSize))
        }
        // Write all files before syncing the first, so that the file system commits them together.
        batch = batch.map(advance).map(advance)
        let errors = batch.map(apply)
        var syncError: BlobError?
        do { if directory.isDurable { try directory.folder.sync() } } catch { syncError = error }
        results.add(zip(batch, errors).compactMap { result(of: $0, $1 ?? syncError) })
        let hasMore = state.withLock { state in
            state.isScheduled = !state.waiting.isEmpty
            return state.isScheduled
        }
        // The next batch waits behind those of other cores.
        if hasMore { threads.run { self.applyBatch() } }
    }

    /// Takes a new file to its next stage.
    private func advance(_ change: Change) -> Change {
        guard case .store(let source, let report) = change else { return change }
        do {
            switch source {
            case .bytes(let bytes, let owner):
                let type = "application/octet-stream"
                let writer = try directory.makeWriter(owner: owner, mediaType: type, expectedSize: bytes.count)
                try writer.append(bytes.span.bytes)
                return .store(.written(writer, try writer.finish()), report: report)
            case .written(let writer, let info):
                try writer.sync()
                return .store(.synced(writer.draft, info), report: report)
            case .synced, .failed: return change
            }
        } catch {
            return .store(.failed(error), report: report)
        }
    }

    /// Renames or removes a file.
    private func apply(_ change: Change) -> BlobError? {
        switch change {
        case .store(.bytes, _), .store(.written, _): preconditionFailure("a blob's file is renamed before its sync")
        case .store(.synced(let draft, let info), _): return install(draft, as: info.digest)
        case .store(.failed(let error), _): return error
        case .replace(let old, let draft):
            let digest = old.header.info.digest
            return directory.layout(of: digest) == old ? install(draft, as: digest) : nil
        case .remove(let digest):
            return unlink(directory.folder.path(of: digest)) == 0 || errno == ENOENT
                ? nil : .system("remove a blob's file")
        }
    }

    private func install(_ draft: BlobDraft, as digest: BlobDigest) -> BlobError? {
        rename(draft.path, directory.folder.path(of: digest)) == 0 ? nil : .system("rename the blob's file")
    }

    private func result(of change: Change, _ error: BlobError?) -> BlobResult? {
        if let error { results.warn("\(directory.folder.path): \(error)") }
        switch change {
        case .store(.synced(_, let info), let report) where error == nil: return report(.success(info))
        case .store(_, let report): return error.map { report(.failure($0.failure)) }
        case .replace: return nil
        // If the file has remained, the next start lists it, and the core removes it again.
        case .remove(let digest): return .removed(digest)
        }
    }
}
