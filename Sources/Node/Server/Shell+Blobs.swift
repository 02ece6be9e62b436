import Engine
import Gossip
import Transport

/// Connects the cores to their blob files.
extension Shell {
    /// Applies the limits for blobs, and starts to serve them to peers. Call it before the first core starts.
    func prepareBlobs(_ options: ServeCommand) {
        (settings.blobs.maximumBytes, settings.blobs.graceMs) = (options.blobSize, options.blobGraceMs)
        let capacity = DiskSpace(at: directory.isEmpty ? TemporaryFolders.system.parent : directory)?.capacity
        if let total = options.blobBytes ?? capacity.map({ $0 / 4 }) { settings.blobs.totalBytes = total }
        if directory.isEmpty { TemporaryFolders.system.removeLeftovers(on: blobResources.maintenance) }
        links.onBulkConnection = { [unowned self] connection in
            // The key selects the core. If that has stopped, the connection is dropped.
            let realm = connection.key?.realm ?? ""
            (realm.isEmpty ? own : tenants.instances[realm])?.blobs.serve(connection)
        }
    }

    func makeBlobExecutor(_ store: DurableStore?, realm: String, secrets: Cluster.Secrets?) -> BlobExecutor {
        BlobExecutor(
            store.map { .data($0.path) } ?? .temporary(.system), realm: realm, secrets: secrets, blobResources,
            results: BlobResults(log: log) { [waker = loop.waker] in waker.wake() })
    }
}
