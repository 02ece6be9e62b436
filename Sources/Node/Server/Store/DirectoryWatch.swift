import Engine
import Glibc

/// Checks a data directory from its disk thread: whether the node's files are still there, and how much space is free.
///
/// Writes to a deleted file succeed for as long as it is open, so only its path shows that the next start would not find it.
struct DirectoryWatch: Sendable {
    /// The interval of a full check, in microseconds.
    static let interval: UInt64 = 1_000_000

    private let path: String
    /// The open directory, which still leads to the node's files when they have been moved.
    private let directory: Int32
    private let reserve: DiskReserve?
    /// The inodes of the files that a start needs, by their names.
    private var inodes: [String: ino_t] = [:]
    private var newestSegment: String?
    /// Whether the directory has had the file of the keys. Each new version replaces it, so its inode does not count.
    private var hasKeys = false
    /// The next full check is due at this time, or after this many further bytes.
    private var due: (at: UInt64, bytes: Int) = (0, 0)

    init(_ path: String, opened directory: Int32, files: [DataFile], reserve: DiskReserve?) {
        (self.path, self.directory, self.reserve) = (path, directory, reserve)
        for name in files.map(\.name) { inodes[name] = ownInode(of: name) }
        hasKeys = inode(of: KeyFile.name) != nil
    }

    /// Follows a job that is done.
    mutating func note(_ job: DiskJob, _ result: DiskResult?) {
        due.bytes -= job.bytes.count
        switch (job, result) {
        case (.segment(let number, _), .committed):
            let name = DataFile.segment(number).name
            (inodes[name], newestSegment) = (ownInode(of: name), name)
        case (_, .snapshotSaved(let number)):
            inodes[DataFile.snapshot(number).name] = ownInode(of: DataFile.snapshot(number).name)
            due.at = 0
        case (.remove(let files), _):
            for file in files { inodes[file.name] = nil }
            due.at = 0
        default: break
        }
    }

    func isDue(at now: UInt64) -> Bool { now >= due.at || due.bytes <= 0 }

    /// The path of a file that was deleted, moved or replaced. Unless `isThorough`, it looks only at the newest segment.
    func missingFile(isThorough: Bool) -> String? {
        if isThorough, hasKeys, inode(of: KeyFile.name) == nil { return "\(path)/\(KeyFile.name)" }
        let names = isThorough ? inodes.keys.sorted() : newestSegment.map { [$0] } ?? []
        return names.first { inode(of: $0) != inodes[$0] }.map { "\(path)/\($0)" }
    }

    /// Ends a full check. Nil if the file system reports no size.
    mutating func measure(at now: UInt64) -> DiskSpace? {
        if inode(of: KeyFile.name) != nil { hasKeys = true }
        let space = reserve?.measure() ?? DiskSpace(at: path)
        // The core must notice a full disk before its writes have used up the reserve.
        due = (now + Self.interval, space.map { $0.reserveSize / 8 } ?? .max)
        return space
    }

    /// That of the file which this node has written; 0, which no path leads to, if it has been deleted.
    private func ownInode(of name: String) -> ino_t {
        var about = stat()
        return fstatat(directory, name, &about, 0) == 0 ? about.st_ino : 0
    }

    /// That of the file which the next start would find.
    private func inode(of name: String) -> ino_t? {
        var about = stat()
        return stat("\(path)/\(name)", &about) == 0 ? about.st_ino : nil
    }
}
