import CEpoll
import CLISupport
import Glibc

/// The directory that receives a backup or a restore, locked for the lifetime of this object.
///
/// It may be a mount point, or a symbolic link that systemd manages. So only its contents are ever moved.
final class CopyTarget {
    private static let asidePrefix = "replaced-"

    private let path: String
    private let directory: Int32
    /// The path of the directory if it did not exist before.
    private let created: String?
    /// The folder that has received the earlier contents, and their names.
    private(set) var aside: (folder: String, names: [String])?

    init(_ path: String) throws(Problem) {
        created = access(path, F_OK) == 0 ? nil : Self.followingLink(path)
        if let created { try DirectoryPath.make(created) }
        (self.path, directory) = (path, try DirectoryPath.open(path))
        if flock(directory, LOCK_EX | LOCK_NB) != 0, errno == EWOULDBLOCK {
            throw Problem("\(path) is in use by another process; stop it first, or name another directory")
        }
    }

    deinit { close(directory) }

    /// The destination of a symbolic link, which need not exist. Any other path is returned as it is.
    private static func followingLink(_ path: String) -> String {
        var buffer = [UInt8](repeating: 0, count: Int(PATH_MAX))
        let count = readlink(path, &buffer, Int(PATH_MAX))
        guard count > 0 else { return path }
        let destination = String(decoding: buffer[..<count], as: UTF8.self)
        guard !destination.hasPrefix("/"), let slash = path.lastIndex(of: "/") else { return destination }
        return path[...slash] + destination
    }

    /// The names in the directory, except those of the file system and of earlier restores.
    func contents() throws(Problem) -> [String] {
        try DirectoryPath.names(directory, path).filter { $0 != "lost+found" && !$0.hasPrefix(Self.asidePrefix) }
    }

    /// Moves the contents into a new folder. Returns the path that `source` has afterwards, because it may be among them.
    func setAside(following source: String) throws(Problem) -> String {
        let names = try contents()
        guard !names.isEmpty else { return source }
        guard names.contains(where: { $0 == DirectoryLock.name || $0 == KeyFile.name || $0.hasPrefix("log-") }) else {
            throw Problem("\(path) is not empty, and is not a data directory; name another directory")
        }
        let (from, here) = (try Self.components(of: source), try Self.components(of: path))
        let numbers = try DirectoryPath.names(directory, path).filter { $0.hasPrefix(Self.asidePrefix) }
            .compactMap { UInt32($0.dropFirst(Self.asidePrefix.count)) }
        let folder = "\(path)/\(Self.asidePrefix)\(Int(numbers.max() ?? 0) + 1)"
        try DirectoryPath.make(folder)
        aside = (folder, [])
        if names.contains(DirectoryLock.name) { try move(DirectoryLock.name, to: folder) }
        // After a crash, no node may start on the files that remain.
        try DirectoryLock.mark(directory, path, .copying)
        for name in names where name != DirectoryLock.name { try move(name, to: folder) }
        let inside = from.dropFirst(here.count)
        guard from.starts(with: here), inside.first.map({ names.contains($0) }) ?? true else { return source }
        return ([folder] + inside).joined(separator: "/")
    }

    private func move(_ name: String, to folder: String) throws(Problem) {
        guard rename("\(path)/\(name)", "\(folder)/\(name)") == 0 else {
            throw DirectoryPath.refusal("move", "\(path)/\(name)", errno)
        }
        aside?.names.append(name)
    }

    private static func components(of path: String) throws(Problem) -> [String] {
        guard let resolved = realpath(path, nil) else { throw DirectoryPath.refusal("open", path, errno) }
        defer { free(resolved) }
        return String(cString: resolved).split(separator: "/").map { String($0) }
    }

    /// Returns to the state before the copy, whose own files must have been removed.
    func undo() {
        if let (folder, names) = aside {
            if !names.isEmpty, !names.contains(DirectoryLock.name) { unlinkat(directory, DirectoryLock.name, 0) }
            for name in names.reversed() { rename("\(folder)/\(name)", "\(path)/\(name)") }
            rmdir(folder)
        }
        if let created { rmdir(created) }
    }

    /// Gives the files that root has created to the directory's owner. systemd does so only if the directory itself has the
    /// wrong owner.
    func adoptOwner() throws(Problem) {
        var owner = stat()
        guard geteuid() == 0, fstat(directory, &owner) == 0, owner.st_uid != 0 else { return }
        for name in try contents() { try Self.give(name, in: directory, path, to: owner) }
    }

    /// Follows no links, because the owner could replace a file by one meanwhile.
    private static func give(_ name: String, in parent: Int32, _ parentPath: String, to owner: stat) throws(Problem) {
        let path = "\(parentPath)/\(name)"
        if case let folder = openat(parent, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC), folder >= 0 {
            defer { close(folder) }
            for inner in try DirectoryPath.names(folder, path) { try give(inner, in: folder, path, to: owner) }
        }
        guard fchownat(parent, name, owner.st_uid, owner.st_gid, AT_SYMLINK_NOFOLLOW) == 0 else {
            throw DirectoryPath.refusal("change the owner of", path, errno)
        }
    }
}
