import CLISupport
import CRDT
import Engine
import Glibc
import Transport

/// Copies the blob files of a data directory as they are, so encrypted files stay encrypted.
///
/// A running node deletes blobs that an earlier state has referred to. A backup therefore copies most files before it
/// opens the log. It opens the others just before and after the log, because an open file outlives its deletion.
/// At the end it keeps those that the copied state refers to.
struct BlobCopy {
    private static let pieceBytes = 1 << 20
    /// How long to wait for a blob that the node lacks: since it was last seen receiving a file, and in total.
    private static let waitMs = (idle: 1_000, total: 30_000, step: 50)
    /// Well below the usual limit of 1,024 open files.
    private static let maximumHeld = 512
    private static let maximumPasses = 8

    private final class OpenFile {
        let descriptor: FileDescriptor
        init(adopting raw: Int32) { descriptor = FileDescriptor(adopting: raw) }
    }

    private let source: BlobFolder
    private let target: BlobFolder
    private(set) var copied: Set<BlobDigest> = []
    private var held: [BlobDigest: OpenFile] = [:]
    private var buffer = [UInt8](repeating: 0, count: pieceBytes)

    init(from source: String, to target: String) { (self.source, self.target) = (.inData(source), .inData(target)) }

    mutating func copyNewFiles() throws { try copy(try source.digests().union(held.keys)) }

    /// Copies files until so few are new that they can be held.
    mutating func catchUp() throws {
        for _ in 0..<Self.maximumPasses {
            let new = try source.digests().subtracting(copied)
            guard new.count > Self.maximumHeld / 2 else { return }
            try copy(new)
        }
    }

    /// Opens the new files, so that `copyNewFiles` gets them even if the node deletes them.
    mutating func holdNewFiles() throws {
        for digest in try source.digests().subtracting(copied) where held.count < Self.maximumHeld {
            if held[digest] == nil { held[digest] = try openSource(digest) }
        }
    }

    /// Nil if the source lacks the blob.
    private func openSource(_ digest: BlobDigest) throws -> OpenFile? {
        let path = source.path(of: digest)
        let file = open(path, O_RDONLY | O_CLOEXEC)
        if file < 0, errno == ENOENT { return nil }
        guard file >= 0 else { throw DirectoryPath.refusal("open", path, errno) }
        return OpenFile(adopting: file)
    }

    /// Removes all other blobs from the copy, and waits for those that the node is still fetching from its peers.
    mutating func keep(only referenced: Set<BlobDigest>) throws {
        for path in copied.subtracting(referenced).map(target.path(of:)) {
            guard unlink(path) == 0 else { throw DirectoryPath.refusal("remove", path, errno) }
        }
        copied.formIntersection(referenced)
        let start = MonotonicClock.now()
        var lastProgress = start
        while case let before = copied.count, before < referenced.count {
            var isReceiving = false
            try source.forEachName { if $0.hasSuffix(BlobDraft.suffix) { isReceiving = true } }
            try copy(referenced)
            let now = MonotonicClock.now()
            if isReceiving || copied.count > before { lastProgress = now }
            guard (now - lastProgress) / 1_000 < Self.waitMs.idle, (now - start) / 1_000 < Self.waitMs.total else {
                return
            }
            usleep(UInt32(Self.waitMs.step * 1_000))
        }
    }

    func sync() throws {
        guard !target.isAbsent else { return }
        for digest in copied {
            let path = target.path(of: digest)
            let file = open(path, O_RDONLY | O_CLOEXEC)
            guard file >= 0 else { throw DirectoryPath.refusal("open", path, errno) }
            defer { close(file) }
            guard fdatasync(file) == 0 else { throw DirectoryPath.refusal("sync", path, errno) }
        }
        try target.sync()
    }

    /// Skips the blobs that were copied before, and those that the source lacks.
    private mutating func copy(_ digests: Set<BlobDigest>) throws {
        for digest in digests.subtracting(copied) {
            guard let file = try held.removeValue(forKey: digest) ?? openSource(digest) else { continue }
            if copied.isEmpty { try DirectoryPath.make(target.path) }
            try copy(file.descriptor, at: source.path(of: digest), to: target.path(of: digest))
            copied.insert(digest)
        }
    }

    private mutating func copy(_ file: borrowing FileDescriptor, at path: String, to newPath: String) throws {
        let descriptor = open(newPath, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard descriptor >= 0 else { throw DirectoryPath.refusal("make", newPath, errno) }
        let output = FileDescriptor(adopting: descriptor)
        var offset = 0
        while case let count = read(file.raw, &buffer, Self.pieceBytes), count != 0 {
            guard count > 0 else { throw DirectoryPath.refusal("read", path, errno) }
            guard writeFile(Array(buffer[..<count]), to: output.raw), output.writeBack(offset..<offset + count) else {
                throw DirectoryPath.refusal("write", newPath, errno)
            }
            offset += count
        }
    }
}

/// The file `blobs.list` of a backup, with the name of one blob per line. It reveals a lost file even without the keys,
/// which are needed to find the references in messages.
struct BlobManifest {
    let path: String

    init(in directory: String) { path = "\(directory)/blobs.list" }

    /// Empty if there is no manifest.
    func read() throws(Problem) -> Set<BlobDigest> {
        guard let file = fopen(path, "re") else {
            if errno == ENOENT { return [] }
            throw DirectoryPath.refusal("open", path, errno)
        }
        defer { fclose(file) }
        var (digests, line) = (Set<BlobDigest>(), [UInt8](repeating: 0, count: 65))
        while fread(&line, 65, 1, file) == 1 {
            guard let digest = BlobFolder.digest(ofFile: String(decoding: line.dropLast(), as: UTF8.self)) else {
                throw Problem("\(path) is damaged; remove it to use the backup without this list")
            }
            digests.insert(digest)
        }
        guard ferror(file) == 0 else { throw DirectoryPath.refusal("read", path, errno) }
        return digests
    }

    func write(_ digests: Set<BlobDigest>) throws(Problem) {
        guard !digests.isEmpty else { return }
        let file = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard file >= 0 else { throw DirectoryPath.refusal("make", path, errno) }
        defer { close(file) }
        guard writeFile(digests.sorted().flatMap { "\($0.hex)\n".utf8 }, to: file), fsync(file) == 0 else {
            throw DirectoryPath.refusal("write", path, errno)
        }
    }
}
