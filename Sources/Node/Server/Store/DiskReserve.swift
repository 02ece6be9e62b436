import Engine
import Glibc
import Synchronization

/// The file `reserve`, which holds disk space for the moment when the file system is full.
///
/// A write of the log, a snapshot or the archive that finds no space shrinks the file by just enough, so that other
/// programs cannot take the rest. The space of a removed file refills it first. All threads and tenants of a node share it.
final class DiskReserve: Sendable {
    enum Use {
        /// Records a deletion, among other writes. It may take all of the reserve.
        case commit
        /// Replaces files by smaller ones. It leaves a quarter for commits.
        case rewrite
    }

    static let name = "reserve"
    /// Covers the metadata of a write, and its rounding to blocks.
    static let slackBytes = 64 << 10

    private let file: Int32
    /// The file's length, and the length that it should have.
    private let bytes: Mutex<(held: Int, wanted: Int)>

    /// Opens or creates the file in a directory; nil if that fails.
    init?(in directory: Int32) {
        file = openat(directory, Self.name, O_RDWR | O_CREAT | O_CLOEXEC, 0o600)
        guard file >= 0 else { return nil }
        var about = stat()
        fstat(file, &about)
        // A copy of the directory may have a sparse file.
        let held = min(Int(about.st_size), Int(about.st_blocks) * 512)
        bytes = Mutex((held, DiskSpace(of: file)?.reserveSize ?? held))
    }

    deinit { if file >= 0 { close(file) } }

    /// Refills the file if as much stays free, and then measures the file system; nil if that has no size.
    func measure() -> DiskSpace? {
        bytes.withLock { bytes in
            guard let space = DiskSpace(of: file) else { return nil }
            bytes.wanted = space.reserveSize
            let missing = bytes.wanted - bytes.held
            if missing > 0, space.freeBytes >= missing + bytes.wanted {
                grow(&bytes.held, by: missing)
                return DiskSpace(of: file, reservedBytes: bytes.held)
            }
            return DiskSpace(capacity: space.capacity, freeBytes: space.freeBytes, reservedBytes: bytes.held)
        }
    }

    /// Takes back as much of the released space as is free. Call it right after freeing space, before the program that
    /// has filled the disk takes that too.
    func reclaim() {
        bytes.withLock { bytes in
            guard bytes.held < bytes.wanted, let space = DiskSpace(of: file) else { return }
            grow(&bytes.held, by: min(bytes.wanted - bytes.held, space.freeBytes - Self.slackBytes))
        }
    }

    private func grow(_ length: inout Int, by count: Int) {
        guard count > 0 else { return }
        if posix_fallocate(file, 0, off_t(length + count)) == 0 {
            length += count
        } else {
            ftruncate(file, off_t(length))
        }
    }

    /// Frees space for a write of `count` bytes. Returns whether it has freed any.
    func release(_ count: Int, for use: Use) -> Bool {
        bytes.withLock { bytes in
            let length = max(bytes.held - count - Self.slackBytes, use == .commit ? 0 : bytes.wanted / 4)
            guard length < bytes.held, ftruncate(file, off_t(length)) == 0 else { return false }
            bytes.held = length
            return true
        }
    }
}

extension DiskSpace {
    /// Measures the file system that holds an open file; nil if it reports no size.
    init?(of file: Int32, reservedBytes: Int = 0) {
        var about = statvfs()
        guard fstatvfs(file, &about) == 0 else { return nil }
        self.init(about, reservedBytes: reservedBytes)
    }

    init?(at path: String) {
        var about = statvfs()
        guard statvfs(path, &about) == 0 else { return nil }
        self.init(about)
    }

    init?(_ about: statvfs, reservedBytes: Int = 0) {
        guard about.f_blocks > 0 else { return nil }
        self.init(
            capacity: Int(clamping: UInt64(about.f_blocks) * UInt64(about.f_frsize)),
            freeBytes: Int(clamping: UInt64(about.f_bavail) * UInt64(about.f_frsize)), reservedBytes: reservedBytes)
    }
}
