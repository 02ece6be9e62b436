import Engine
import Glibc
import Transport

/// The folder `history` of a data directory. It is created with its first file.
struct ArchiveDirectory: ArchiveFiles, Sendable {
    static let name = "history"

    /// The path of the data directory.
    let parent: String
    /// Whether to leave all files as they are, so that a running node's directory can be inspected.
    var isReadOnly = false
    /// Gives up space if the file system is full.
    var spare: DiskReserve?

    private var path: String { "\(parent)/\(Self.name)" }

    private func path(of number: UInt64) -> String { "\(path)/\(Archive.fileName(number))" }

    private func refusal(_ call: String, _ path: String) -> StoreError {
        StoreError(.unreadable, "cannot \(call) \(path): \(systemMessage(errno))")
    }

    func list() throws(StoreError) -> [(number: UInt64, size: Int)] {
        let folder = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        guard folder >= 0 else {
            if errno == ENOENT { return [] }
            throw refusal("open", path)
        }
        defer { close(folder) }
        return try DirectoryNames.list(folder, path: path).compactMap { name in
            var about = stat()
            guard let number = Archive.number(ofFile: name), fstatat(folder, name, &about, 0) == 0 else { return nil }
            return (number, Int(about.st_size))
        }
    }

    func read(_ number: UInt64, from offset: Int, count: Int) throws(StoreError) -> [UInt8] {
        let file = open(path(of: number), O_RDONLY | O_CLOEXEC)
        guard file >= 0 else {
            if errno == ENOENT { return [] }
            throw refusal("open", path(of: number))
        }
        defer { close(file) }
        var failure: StoreError?
        let bytes = [UInt8](unsafeUninitializedCapacity: count) { buffer, filled in
            while filled < count, failure == nil {
                let got = pread(file, buffer.baseAddress! + filled, count - filled, off_t(offset + filled))
                if got == 0 { return }
                if got > 0 { filled += got } else if errno != EINTR { failure = refusal("read", path(of: number)) }
            }
        }
        if let failure { throw failure }
        return bytes
    }

    func write(_ number: UInt64, _ bytes: [UInt8]) throws(StoreError) {
        guard !isReadOnly else { throw StoreError(.unreadable, "\(path) is open for reading only") }
        if let spare, let free = DiskSpace(at: parent)?.freeBytes, free < bytes.count + DiskReserve.slackBytes {
            _ = spare.release(bytes.count - free, for: .rewrite)
        }
        if mkdir(path, 0o700) == 0 {
            try sync(directory: parent)
        } else if errno != EEXIST {
            throw refusal("make", path)
        }
        let draft = "\(path)/draft.tmp"
        let file = open(draft, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0o600)
        guard file >= 0 else { throw refusal("make", draft) }
        defer { close(file) }
        guard writeFile(bytes, to: file), fdatasync(file) == 0, rename(draft, path(of: number)) == 0 else {
            defer { unlink(draft) }
            throw refusal("write", draft)
        }
        do { try sync(directory: path) } catch {
            remove(number)
            throw error
        }
    }

    func remove(_ number: UInt64) {
        guard !isReadOnly else { return }
        unlink(path(of: number))
        spare?.reclaim()
        try? sync(directory: path)
    }

    func quarantine(_ number: UInt64) {
        guard !isReadOnly else { return }
        mkdir("\(parent)/quarantine", 0o700)
        rename(path(of: number), "\(parent)/quarantine/\(Archive.fileName(number))")
    }

    private func sync(directory: String) throws(StoreError) {
        let folder = open(directory, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        guard folder >= 0 else { throw refusal("open", directory) }
        defer { close(folder) }
        guard fsync(folder) == 0 else { throw refusal("sync", directory) }
    }
}
