import Glibc
import Transport

/// The folders for the blobs of nodes without a data directory.
///
/// A node holds a lock (flock(2)) on its folder, which the kernel releases when the process ends. A folder that can be
/// locked was therefore left by a killed node.
struct TemporaryFolders: Sendable {
    private static let prefix = "hypha-blobs-"

    let parent: String

    /// In `TMPDIR`, or else in `/var/tmp`, because `/tmp` is often in memory.
    static var system: TemporaryFolders {
        if let given = getenv("TMPDIR"), given.pointee != 0 { return TemporaryFolders(parent: String(cString: given)) }
        return TemporaryFolders(parent: access("/var/tmp", W_OK) == 0 ? "/var/tmp" : "/tmp")
    }

    /// A name that no other user can guess. The folder does not exist yet.
    func newFolder() -> BlobFolder { BlobFolder(path: "\(parent)/\(Self.prefix)\(String(Entropy.next(), radix: 16))") }

    /// Creates a folder, and returns its lock.
    static func make(_ folder: BlobFolder) throws(BlobError) -> FileDescriptor {
        // Until the folder is locked, a starting node may take it for a leftover.
        for _ in 0..<3 {
            guard mkdir(folder.path, 0o700) == 0 else { throw .system("create a folder for blobs in TMPDIR") }
            if let lock = lock(folder, LOCK_EX) { return lock }
            rmdir(folder.path)
        }
        throw .failed("cannot lock a folder for blobs; set TMPDIR to a directory on a local disk, or use --data")
    }

    /// Removes the folders of this user's killed nodes, on another thread.
    func removeLeftovers(on threads: ThreadPool) {
        guard let directory = try? DirectoryPath.open(parent) else { return }
        defer { close(directory) }
        for name in (try? DirectoryPath.names(directory, parent)) ?? [] where name.hasPrefix(Self.prefix) {
            threads.run {
                let folder = BlobFolder(path: "\(parent)/\(name)")
                guard let lock = Self.lock(folder, LOCK_EX | LOCK_NB) else { return }
                withExtendedLifetime(lock) { folder.remove() }
            }
        }
    }

    /// Locks a folder that belongs to this user, is not a symbolic link, and has not been removed meanwhile.
    private static func lock(_ folder: BlobFolder, _ operation: Int32) -> FileDescriptor? {
        let descriptor = open(folder.path, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC)
        guard descriptor >= 0 else { return nil }
        let lock = FileDescriptor(adopting: descriptor)
        var about = stat()
        guard flock(lock.raw, operation) == 0, fstat(lock.raw, &about) == 0, about.st_uid == geteuid(),
            about.st_nlink > 0
        else { return nil }
        return lock
    }
}
