import CLISupport
import CRDT
import Engine
import Gossip

extension DataReport {
    /// Checks the blob files of a directory. The intact ones share one row. A blob that is `promised` and has no file is
    /// damage. Other missing blobs are not, because a node fetches blobs after it has stored their references.
    mutating func addBlobs(in directory: String, promised: Set<BlobDigest>, _ secrets: Cluster.Secrets?) throws {
        let folder = BlobFolder.inData(directory)
        var intact = (count: 0, bytes: 0)
        missingBlobs = blobReferences
        for digest in try folder.digests().union(promised).sorted() {
            let name = "\(BlobFolder.name)/\(digest.hex)"
            do {
                let reader = try BlobReader(path: folder.path(of: digest), digest: digest, ring: secrets?.ring)
                try reader.audit()
                if reader.lacksKey { lacksKey = true }
                intact = (intact.count + 1, intact.bytes + reader.layout.fileBytes)
            } catch {
                if case .failed = error { throw Problem("\(folder.path(of: digest)): \(error)") }
                // A running node may just have removed the file.
                if error == .missing, !promised.contains(digest) { continue }
                files.append(File(name: name, size: 0, problem: "\(error)"))
                damage.append("\(name) is damaged: \(error)")
            }
            missingBlobs.remove(digest)
        }
        guard intact.count > 0 else { return }
        files.append(File(name: "\(BlobFolder.name)/", size: UInt64(intact.bytes), records: intact.count))
    }

    /// Refuses a backup of `path` that lacks a blob which is certainly in use.
    func requireBlobs(of path: String) throws(Problem) {
        let missing = ([self] + tenants.map(\.report)).flatMap { $0.missingBlobs.intersection($0.requiredBlobs) }
        guard let first = missing.min() else { return }
        throw Problem(
            "\(path) lacks \(missing.count) of the blobs that its data refers to, such as \(first); try again when the "
                + "node has fetched them, back up another node, or pass --accept-missing-blobs")
    }

    /// Prints a warning if the node or a tenant lacks blobs.
    func warnOfMissingBlobs(in path: String) {
        let missing = tenants.reduce(missingBlobs) { $0.union($1.report.missingBlobs) }
        guard let first = missing.min() else { return }
        printError(
            "warning: \(path) lacks \(missing.count) of the blobs that its data refers to, such as \(first); unless "
                + "that data has expired or was deleted, a file was removed or not copied from a peer yet, so prefer another node"
        )
    }
}
