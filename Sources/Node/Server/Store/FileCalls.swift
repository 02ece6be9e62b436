import Glibc

/// The error of a system call.
struct SystemCode: Error, Equatable {
    let number: Int32

    /// The file system or the user's quota is full.
    var isFull: Bool { number == ENOSPC || number == EDQUOT }
    /// The file system does not support the call.
    var isUnsupported: Bool { number == EOPNOTSUPP || number == ENOSYS || number == EINVAL }
}

/// The system calls that write to a data directory. Tests replace them with a simulated disk that injects errors and
/// power failures.
///
/// As with the real calls, `write` may write only some of the bytes, and every call may be interrupted (`EINTR`).
protocol FileCalls: Sendable {
    /// Makes a new file, for its owner only. It must not exist yet.
    func create(_ name: String) throws(SystemCode) -> Int32
    /// Writes some of the bytes at this offset, and returns how many.
    func write(_ file: Int32, _ bytes: RawSpan, at offset: Int) throws(SystemCode) -> Int
    /// Reserves space for these bytes of the file, which then read as zeros. May reserve a part of it when it fails.
    func reserve(_ file: Int32, from offset: Int, count: Int) throws(SystemCode)
    /// Gives the file this length.
    func truncate(_ file: Int32, to count: Int) throws(SystemCode)
    /// Syncs the file's contents and length. Its directory entry needs `syncDirectory`.
    func sync(_ file: Int32) throws(SystemCode)
    /// Syncs the directory's entries.
    func syncDirectory() throws(SystemCode)
    /// Renames a file. A file that has the new name is replaced.
    func rename(_ old: String, to new: String) throws(SystemCode)
    func remove(_ name: String) throws(SystemCode)
    /// Syncs a file and drops it from the page cache, so that later reads come from the disk. After a failed sync, the
    /// cache may hold bytes that the disk does not have (Rebello et al., ATC 2020, section 3).
    func resync(_ name: String) throws(SystemCode)
    func close(_ file: Int32)
    /// How many bytes this user may still write to the file system.
    func freeBytes() throws(SystemCode) -> Int
    /// The space that the files in the directory take, without its folders and the reserve; nil if it cannot be listed.
    func usedBytes() -> Int?
}

/// The real system calls, in one directory.
struct SystemFiles: FileCalls {
    /// An open descriptor of the directory. The caller closes it.
    let directory: Int32
    /// Gives up space if the file system is full.
    var spare: DiskReserve?

    func create(_ name: String) throws(SystemCode) -> Int32 {
        try checked(openat(directory, name, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0o600))
    }

    func write(_ file: Int32, _ bytes: RawSpan, at offset: Int) throws(SystemCode) -> Int {
        func write() -> Int { bytes.withUnsafeBytes { pwrite(file, $0.baseAddress, $0.count, off_t(offset)) } }
        // Commits have reserved their space, so only a snapshot can lack it.
        do { return try checked(write()) } catch {
            guard error.isFull, spare?.release(bytes.byteCount, for: .rewrite) == true else { throw error }
            return try checked(write())
        }
    }

    func reserve(_ file: Int32, from offset: Int, count: Int) throws(SystemCode) {
        // This call returns its error instead of setting `errno`.
        var code = posix_fallocate(file, off_t(offset), off_t(count))
        if SystemCode(number: code).isFull, spare?.release(count, for: .commit) == true {
            code = posix_fallocate(file, off_t(offset), off_t(count))
        }
        if code != 0 { throw SystemCode(number: code) }
    }

    func truncate(_ file: Int32, to count: Int) throws(SystemCode) {
        try checked(ftruncate(file, off_t(count)))
        spare?.reclaim()
    }

    func sync(_ file: Int32) throws(SystemCode) { try checked(fdatasync(file)) }

    func syncDirectory() throws(SystemCode) { try checked(fsync(directory)) }

    func rename(_ old: String, to new: String) throws(SystemCode) {
        try checked(renameat(directory, old, directory, new))
    }

    func remove(_ name: String) throws(SystemCode) {
        try checked(unlinkat(directory, name, 0))
        spare?.reclaim()
    }

    func resync(_ name: String) throws(SystemCode) {
        let file = try checked(openat(directory, name, O_RDWR | O_CLOEXEC))
        defer { close(file) }
        try sync(file)
        // Only advice: the system may keep the cache.
        posix_fadvise(file, 0, 0, POSIX_FADV_DONTNEED)
    }

    func close(_ file: Int32) { _ = Glibc.close(file) }

    func freeBytes() throws(SystemCode) -> Int {
        var about = statvfs()
        try checked(fstatvfs(directory, &about))
        return Int(clamping: UInt64(about.f_bavail) * UInt64(about.f_frsize))
    }

    func usedBytes() -> Int? {
        try? DirectoryNames.list(directory, path: ".").filter { $0 != DiskReserve.name }.reduce(0) { total, name in
            var about = stat()
            return fstatat(directory, name, &about, 0) == 0 ? total + Int(about.st_blocks) * 512 : total
        }
    }

    @discardableResult private func checked<Value: SignedInteger>(_ result: Value) throws(SystemCode) -> Value {
        if result < 0 { throw SystemCode(number: errno) }
        return result
    }
}
