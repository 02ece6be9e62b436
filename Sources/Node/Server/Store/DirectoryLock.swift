import CEpoll
import CLISupport
import Engine
import Glibc
import Gossip
import Transport

/// An exclusive lock on a data directory, held for the lifetime of this object.
final class DirectoryLock {
    /// The path as the user wrote it.
    let path: String
    /// An open descriptor of the directory.
    let directory: Int32
    private let file: Int32
    private var mark: LockMark
    /// The problems that were repaired, in one sentence each.
    let warnings: [String]

    var source: DataOpening.Source {
        switch mark.state {
        case .found, .foundPaused: .newCluster
        case .renew: .restored
        case .live, .backup, .copying: .own
        }
    }

    var restoredWork: RestoredWork? { mark.state == .foundPaused ? .pause : mark.state == .renew ? .pauseIfAlone : nil }

    var requiredVersion: UInt8 { mark.format }

    static let name = "lock"

    /// Makes the directory if it is missing, locks it, and removes unfinished files of an earlier process.
    init(_ path: String, supporting versions: Versions = Frame.protocols) throws(Problem) {
        self.path = path
        try DirectoryPath.make(path)
        let directory = try DirectoryPath.open(path)
        var file: Int32 = -1
        do throws(Problem) {
            if faccessat(directory, ".", R_OK | W_OK | X_OK, 0) != 0 {
                throw DirectoryPath.refusal("write to", path, errno)
            }
            file = openat(directory, Self.name, O_RDWR | O_CREAT | O_CLOEXEC, 0o600)
            guard file >= 0 else { throw DirectoryPath.refusal("open", "\(path)/\(Self.name)", errno) }
            try Self.lock(file, directory, path)
            let names = try DirectoryPath.names(directory, path)
            let found = try Self.read(file, path)
            (mark, warnings) = try Self.judge(
                found, file, path, newest: versions.upperBound, hasData: names.contains { DataFile(name: $0) != nil })
            for name in names where name.hasSuffix(".tmp") { unlinkat(directory, name, 0) }
        } catch {
            if file >= 0 { close(file) }
            close(directory)
            throw error
        }
        (self.directory, self.file) = (directory, file)
        try Self.write(mark, pid: getpid(), file, path)
        try Self.sync(file, directory, path)
    }

    deinit {
        close(file)
        close(directory)
    }

    /// Records that a restored directory has stored its new id. The change is not synced: after a power failure, the
    /// next start merely takes another new id.
    func wasRenewed() throws(Problem) {
        guard source != .own else { return }
        mark.state = .live
        try Self.write(mark, pid: getpid(), file, path)
    }

    /// Durably raises the version that a release needs for this directory. The write is in place, so it needs no space.
    func require(_ version: UInt8) throws(Problem) {
        guard version > mark.format else { return }
        mark.format = version
        try Self.write(mark, pid: getpid(), file, path)
        try Self.sync(file, directory, path)
    }

    /// Throws if a directory needs a later release. Call it before reading any other file, which could look damaged.
    static func checkVersion(_ path: String) throws(Problem) {
        let text = (try? ProcessEnvironment.current.readFile("\(path)/\(name)")) ?? ""
        do throws(LockMark.Unreadable) { _ = try LockMark(Array(text.utf8)) } catch {
            guard case .newer(let format) = error else { return }
            throw Problem(StoreError(path, needs: format, newest: Frame.protocols.upperBound).message)
        }
    }

    /// Writes the lock file of a copied directory, without locking it. No other process may be using the directory.
    static func mark(_ directory: Int32, _ path: String, _ state: LockMark.State, format: UInt8 = ClusterVersion.first)
        throws(Problem)
    {
        let file = openat(directory, name, O_RDWR | O_CREAT | O_CLOEXEC, 0o600)
        guard file >= 0 else { throw DirectoryPath.refusal("make", "\(path)/\(name)", errno) }
        defer { close(file) }
        var mark = LockMark(state: state, file: file)
        mark.format = format
        try write(mark, pid: 0, file, path)
        try sync(file, directory, path)
    }

    /// The purpose of a directory, read without locking it; nil if the lock file is missing or damaged.
    static func state(_ directory: Int32) -> LockMark.State? {
        let file = openat(directory, name, O_RDONLY | O_CLOEXEC)
        guard file >= 0 else { return nil }
        defer { close(file) }
        return (try? read(file, "")).flatMap { try? LockMark($0) }?.state
    }

    // MARK: -

    private static func lock(_ file: Int32, _ directory: Int32, _ path: String) throws(Problem) {
        // Lock the directory too: the lock file may have been removed while a node runs.
        for descriptor in [file, directory] {
            while flock(descriptor, LOCK_EX | LOCK_NB) != 0 {
                if errno == EINTR { continue }
                if errno == EWOULDBLOCK {
                    let holder = LockMark.pid(in: (try? read(file, path)) ?? []).map { "process \($0)" }
                    throw Problem(
                        "the data directory \(path) is in use by \(holder ?? "another process"); stop it first, or "
                            + "name another directory with --data")
                }
                if descriptor == directory { break }  // some network file systems lock files only
                throw DirectoryPath.refusal("lock", "\(path)/\(name)", errno)
            }
        }
    }

    private static func read(_ file: Int32, _ path: String) throws(Problem) -> [UInt8] {
        var bytes = [UInt8](repeating: 0, count: 4_096)
        let count = bytes.withUnsafeMutableBytes { pread(file, $0.baseAddress, $0.count, 0) }
        guard count >= 0 else { throw DirectoryPath.refusal("read", "\(path)/\(name)", errno) }
        return Array(bytes[..<count])
    }

    /// Decides whether a node may run in a directory with this text in its lock file.
    private static func judge(
        _ text: [UInt8], _ file: Int32, _ path: String, newest: UInt8, hasData: Bool
    ) throws(Problem) -> (LockMark, [String]) {
        let fresh = LockMark(state: .live, file: file)
        if text.isEmpty, !hasData { return (fresh, []) }
        let mark: LockMark
        do throws(LockMark.Unreadable) {
            mark = try LockMark(text, newest: newest)
        } catch {
            switch error {
            case .newer(let format):
                throw Problem(StoreError(path, needs: format, newest: newest).message)
            case .damaged:
                let what = text.isEmpty ? "is missing" : "is damaged"
                let written = "\(path)/\(name) \(what) and was written again"
                if !hasData { return (fresh, [written]) }
                // Without a valid lock file, this directory may be a copy of one that another node still uses. Take a
                // new node id, which is safe in either case.
                let renewed = LockMark(state: .renew, inode: fresh.inode, born: fresh.born)
                return (renewed, [written + "; as the directory may be a copy, the node continues under a new id"])
            }
        }
        switch mark.state {
        case .live, .renew, .found, .foundPaused:
            if mark.fits(inode: fresh.inode, born: fresh.born) { return (mark, []) }
            throw Problem(
                "\(path) is a copy of a data directory, and two nodes must never write one log; restore it to give it "
                    + "its own id:\n  \(restoreCommand(path))")
        case .backup:
            throw Problem(
                "\(path) is a backup, which no node may change; restore it first:\n  \(restoreCommand(path))")
        case .copying:
            throw Problem(
                "a copy into \(path) was never finished; restore the backup again, with the same flags as before:\n"
                    + "  \(programName) data restore --replace BACKUP \(shellQuoted(path))")
        }
    }

    private static func restoreCommand(_ path: String) -> String {
        let bare = path.count > 1 && path.hasSuffix("/") ? String(path.dropLast()) : path
        return "\(programName) data restore \(shellQuoted(bare)) \(shellQuoted(bare + "-restored"))"
    }

    private static func sync(_ file: Int32, _ directory: Int32, _ path: String) throws(Problem) {
        if fsync(file) != 0 || fsync(directory) != 0 { throw DirectoryPath.refusal("sync", "\(path)/\(name)", errno) }
    }

    private static func write(_ mark: LockMark, pid: Int32, _ file: Int32, _ path: String) throws(Problem) {
        let text = mark.text(pid: pid)
        let count = text.withUnsafeBytes { pwrite(file, $0.baseAddress, $0.count, 0) }
        guard count == text.count, ftruncate(file, off_t(count)) == 0 else {
            throw DirectoryPath.refusal("write", "\(path)/\(name)", count < 0 ? errno : ENOSPC)
        }
    }
}

extension LockMark {
    /// A mark for this lock file.
    fileprivate init(state: State, file: Int32) {
        var about = stat()
        precondition(fstat(file, &about) == 0, "fstat of an open file failed: \(systemMessage(errno))")
        self.init(state: state, inode: UInt64(about.st_ino), born: cepoll_birth(file))
    }
}

/// Directory operations with actionable error messages.
enum DirectoryPath {
    /// Makes a directory and its missing parents, for this user only. An existing directory stays as it is.
    static func make(_ path: String) throws(Problem) {
        var about = stat()
        if stat(path, &about) == 0 { return }
        let parts = path.split(separator: "/")
        for count in 1...max(1, parts.count) {
            let part = (path.hasPrefix("/") ? "/" : "") + parts.prefix(count).joined(separator: "/")
            if mkdir(part, 0o700) != 0, errno != EEXIST { throw refusal("make", part, errno) }
            // The name of a new directory is on the disk once its parent is synced.
            let above = Glibc.open("\(part)/..", O_RDONLY | O_DIRECTORY | O_CLOEXEC)
            guard above >= 0 else { throw refusal("open", part, errno) }
            fsync(above)
            close(above)
        }
    }

    /// Opens a directory. The caller closes the descriptor.
    static func open(_ path: String) throws(Problem) -> Int32 {
        let descriptor = Glibc.open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        if descriptor < 0 { throw refusal("open", path, errno) }
        return descriptor
    }

    static func names(_ directory: Int32, _ path: String) throws(Problem) -> [String] {
        do throws(StoreError) {
            return try DirectoryNames.list(directory, path: path)
        } catch {
            throw Problem(error.message)
        }
    }

    /// The error for a failed system call, with advice on how to fix it.
    static func refusal(_ call: String, _ path: String, _ code: Int32) -> Problem {
        let remedy =
            switch code {
            case EACCES, EPERM:
                "give the current user access (chown \(geteuid()) \(shellQuoted(path)); chmod u+rwX), or name another "
                    + "directory"
            case ENOTDIR: "name a directory"
            case ENOENT: "name a directory that exists"
            case EROFS: "its file system is read-only: mount it writable, or name another directory"
            case ENOSPC, EDQUOT: "free some space there, or name another directory"
            case ENOLCK, EOPNOTSUPP: "its file system does not support locks: name a directory on a local disk"
            default: "name another directory if this one cannot be fixed"
            }
        return Problem("cannot \(call) \(path): \(systemMessage(code)); \(remedy)")
    }
}
