import CRDT
import Engine
import Glibc
import Transport

/// A directory with one file for each blob, named by its digest. It has no subdirectories, so that one sync covers all
/// new names. It is created with its first file.
struct BlobFolder: Sendable {
    /// Its name inside a data directory.
    static let name = "blobs"

    let path: String

    static func inData(_ directory: String) -> BlobFolder { BlobFolder(path: "\(directory)/\(name)") }

    /// Nil for a file that is not a blob's.
    static func digest(ofFile name: String) -> BlobDigest? { BlobDigest("sha256:" + name) }

    func path(of digest: BlobDigest) -> String { "\(path)/\(digest.hex)" }

    var isAbsent: Bool { access(path, F_OK) != 0 && errno == ENOENT }

    /// Identifies the current file of a blob; nil if there is none.
    func inode(of digest: BlobDigest) -> ino_t? {
        var about = stat()
        return stat(path(of: digest), &about) == 0 ? about.st_ino : nil
    }

    func forEachName(_ body: (String) -> Void) throws(StoreError) {
        let folder = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        guard folder >= 0 else {
            let code = errno
            if code == ENOENT { return }
            throw StoreError(.unreadable, "cannot open \(path): \(systemMessage(code))")
        }
        defer { close(folder) }
        try DirectoryNames.visit(folder, path: path, body)
    }

    func digests() throws(StoreError) -> Set<BlobDigest> {
        var found: Set<BlobDigest> = []
        try forEachName { if let digest = Self.digest(ofFile: $0) { found.insert(digest) } }
        return found
    }

    /// Makes the folder's names durable, or with `".."` its own name.
    func sync(_ entry: String = ".") throws(BlobError) {
        let folder = open("\(path)/\(entry)", O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        guard folder >= 0 else { throw .system("open the folder for blobs") }
        defer { close(folder) }
        guard fsync(folder) == 0 else { throw .system("sync the folder for blobs") }
    }

    /// Removes the folder with its files, as far as possible.
    func remove() {
        try? forEachName { unlink("\(path)/\($0)") }
        rmdir(path)
    }
}
