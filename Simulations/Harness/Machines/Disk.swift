import Engine
import Gossip

/// A virtual disk with a page cache. It outlives the node process, and guarantees only data that was synced.
///
/// Jobs run one at a time: `begin` returns the duration of the next job, and `complete` applies it and returns its
/// result. A fault can occur between the two. After `kill`, a random prefix of the running job is in the cache, and the
/// cache survives. After `losePower`, any subset of the unsynced 512-byte sectors survives, as does any subset of the
/// files whose directory entry was not synced, and any prefix of the unsynced removals. `flipBits`, `loseFile`, `wipe`
/// and `image` simulate bit rot, a deleted file, a replaced disk and a copy.
///
/// `mount` syncs everything before a node reads the directory, as the real server must. Otherwise a node could read
/// unsynced data of a killed process, append to it, and lose it in the next power failure.
struct Disk: Sendable {
    /// The unit that a power loss keeps or discards atomically.
    static let sectorBytes = 512
    /// The extra space that each preallocation adds.
    static let extensionBytes = 4 << 10

    struct File: Sendable {
        /// The written bytes as the process sees them, without the preallocated zeros.
        fileprivate(set) var bytes: [UInt8] = []
        /// The length of the synced prefix of `bytes`.
        fileprivate(set) var synced = 0
        /// The file size, including the preallocated zeros.
        fileprivate(set) var length = 0
        /// Whether the file's directory entry is synced.
        fileprivate var isNamed = false
    }

    /// The files that a process sees in the directory.
    private(set) var held: [DataFile: File] = [:]
    /// Removed files whose removal is not synced yet.
    private var removed: [(name: DataFile, file: File)] = []
    /// The snapshot that is being written. `isCut` is set if a part of it did not fit on the disk.
    private var draft: (number: UInt64, bytes: [UInt8], isCut: Bool)?
    /// The segment to which commits are appended.
    private var current: DataFile?
    /// The files that a node has quarantined as damaged.
    private(set) var quarantined: Set<DataFile> = []

    var archive: ArchiveFolder
    var blobs = BlobFolder()
    /// The version in the lock file, which is synced at once.
    var requiredVersion = ClusterVersion.first

    /// The queued jobs. The first one is running while `isBusy` is true.
    private var jobs: [DiskJob] = []
    private(set) var isBusy = false
    /// The number of jobs begun. It identifies the running job, so that a completion for an earlier job is ignored.
    private(set) var turn = 0
    /// The number of file and directory syncs.
    private(set) var syncs = 0

    /// The capacity in bytes; nil if it is unlimited.
    var capacity: Int?
    /// Syncs are slow until `slowUntil`, and none completes before `stuckUntil`.
    var slowUntil: UInt64 = 0
    var stuckUntil: UInt64 = 0
    /// Whether the next sync fails. That leaves the unsynced data in an undefined state.
    var isFailing = false
    /// The space that is preallocated after the end of the newest segment.
    let reserveBytes: Int
    /// The minimum duration of a sync, in microseconds.
    private let usualUs: UInt64
    private var rng: SeededRandom

    init(rng: SeededRandom) {
        self.rng = rng
        var copy = rng
        archive = ArchiveFolder(rng: SeededRandom(seed: (copy.next(), 0x61_7263_6869_7665, 0, 0)))
        usualUs = ([50, 50, 200, 1_000, 4_000] as [UInt64])[Int(self.rng.below(5))]
        reserveBytes = [32 << 10, 128 << 10, 512 << 10][Int(self.rng.below(3))]
    }

    /// The used space, including preallocated zeros.
    var usedBytes: Int {
        held.values.reduce(0) { $0 + $1.length } + (draft?.bytes.count ?? 0) + archive.usedBytes + blobs.usedBytes
    }

    var freeBytes: Int { capacity.map { max(0, $0 - usedBytes) } ?? .max / 2 }

    // MARK: Jobs

    mutating func take(_ job: DiskJob) { jobs.append(job) }

    /// The remaining duration of the node's loop iteration, in microseconds; nil if it ends with the current input.
    mutating func turnUs() -> UInt64? { rng.below(3) == 0 ? rng.below(400) : nil }

    /// The number of queued commits and segments.
    var commitsWaiting: Int {
        jobs.count { job in
            switch job {
            case .commit, .segment: true
            case .probeSpace, .snapshot, .finishSnapshot, .dropSnapshot, .remove: false
            }
        }
    }

    /// Applies the queued jobs that have no result, and begins the next job that has one. Returns its duration in
    /// microseconds, or nil if the disk is busy or has no such job.
    mutating func begin(at now: UInt64) -> UInt64? {
        guard !isBusy else { return nil }
        while let job = jobs.first {
            switch job {
            case .snapshot(let number, let bytes): write(bytes, toDraft: number)
            case .dropSnapshot(let number): if draft?.number == number { draft = nil }
            case .remove(let gone):
                for file in gone {
                    if let old = held.removeValue(forKey: file), old.isNamed { removed.append((file, old)) }
                }
            case .probeSpace:
                isBusy = true
                turn += 1
                return 20 + rng.below(100)
            case .commit, .segment, .finishSnapshot:
                isBusy = true
                turn += 1
                return syncUs(at: now)
            }
            jobs.removeFirst()
        }
        return nil
    }

    private mutating func syncUs(at now: UInt64) -> UInt64 {
        if now < slowUntil { return 50_000 + rng.below(450_000) }
        let usual = usualUs + rng.below(usualUs + 1)
        return rng.below(16) == 0 ? usual * (2 + rng.below(8)) : usual
    }

    /// Completes the running job and returns its result.
    mutating func complete() -> DiskResult {
        precondition(isBusy, "no job is running")
        isBusy = false
        let job = jobs.removeFirst()
        switch job {
        case .commit, .segment, .finishSnapshot:
            if isFailing {
                isFailing = false
                jobs = []
                spill(job, upTo: nil)
                losePower()
                return .failed("Input/output error (EIO) while syncing")
            }
        case .probeSpace, .snapshot, .dropSnapshot, .remove: break
        }
        switch job {
        case .commit(let bytes): return commit(bytes)
        case .segment(let number, let bytes): return makeSegment(number, bytes)
        case .finishSnapshot(let number): return finishSnapshot(number)
        case .probeSpace: return .room(reserve())
        case .snapshot, .dropSnapshot, .remove: preconditionFailure("\(job) has no result")
        }
    }

    private mutating func commit(_ bytes: [UInt8]) -> DiskResult {
        guard let current, append(bytes, to: current) else { return .full }
        sync(current)
        return .committed(hasCapacity: reserve())
    }

    private mutating func makeSegment(_ number: UInt64, _ bytes: [UInt8]) -> DiskResult {
        precondition(held[.segment(number)] == nil, "segment \(number) already exists")
        guard bytes.count <= freeBytes else { return .full }
        // The preallocated zeros of a closed segment may or may not be truncated.
        if let old = current, let end = held[old]?.bytes.count, rng.below(2) == 0 { held[old]!.length = end }
        let file = DataFile.segment(number)
        held[file] = File(bytes: bytes, length: bytes.count)
        current = file
        sync(file)
        syncDirectory()
        return .committed(hasCapacity: reserve())
    }

    /// Appends all bytes, or returns false and appends nothing if they do not fit.
    private mutating func append(_ bytes: [UInt8], to file: DataFile) -> Bool {
        guard let (count, length) = held[file].map({ ($0.bytes.count, $0.length) }) else { return false }
        let end = count + bytes.count
        guard end - length <= freeBytes else { return false }
        held[file]!.bytes += bytes
        held[file]!.length = max(length, end)
        return true
    }

    /// Preallocates `reserveBytes` after the end of the newest segment. Returns false if the disk has too little space.
    private mutating func reserve() -> Bool {
        guard let current, let file = held[current] else { return freeBytes >= reserveBytes }
        let wanted = file.bytes.count + reserveBytes
        guard wanted > file.length else { return true }
        guard wanted - file.length <= freeBytes else { return false }
        // Allocate extra space, so that not every commit extends the file.
        held[current]!.length = min(wanted + Disk.extensionBytes, file.length + freeBytes)
        return true
    }

    private mutating func sync(_ file: DataFile) {
        held[file]!.synced = held[file]!.bytes.count
        syncs += 1
    }

    private mutating func syncDirectory() {
        for file in held.keys { held[file]!.isNamed = true }
        removed = []
        syncs += 1
    }

    // MARK: Snapshots

    private mutating func write(_ bytes: [UInt8], toDraft number: UInt64) {
        if draft?.number != number { draft = (number, [], false) }
        if bytes.count > freeBytes { draft!.isCut = true } else { draft!.bytes += bytes }
    }

    private mutating func finishSnapshot(_ number: UInt64) -> DiskResult {
        defer { draft = nil }
        guard let draft, draft.number == number else { return .snapshotLost(number, "nothing of it was written") }
        guard !draft.isCut else { return .snapshotLost(number, "No space left on device (ENOSPC)") }
        let file = DataFile.snapshot(number)
        held[file] = File(bytes: draft.bytes, length: draft.bytes.count)
        sync(file)
        syncDirectory()
        return .snapshotSaved(number)
    }

    // MARK: Crashes

    /// Simulates the death of the process: the running job is partly written, and the other jobs are discarded.
    mutating func kill() {
        if isBusy, let job = jobs.first { spill(job, upTo: Int(rng.below(1 << 30))) }
        jobs = []
        isBusy = false
        draft = nil
    }

    /// Simulates a power failure, whether or not a process is running.
    mutating func losePower() {
        if isBusy, let job = jobs.first { spill(job, upTo: nil) }
        jobs = []
        isBusy = false
        draft = nil
        // Choose first whether none, some or all unsynced data survives, so that the extremes occur often.
        let odds = rng.below(3)
        func survives(_ rng: inout SeededRandom) -> Bool { odds == 2 || odds == 1 && rng.below(2) == 0 }
        for name in held.keys.sorted() {
            guard let file = held[name] else { continue }
            if !file.isNamed, !survives(&rng) {
                held[name] = nil
                continue
            }
            held[name]!.isNamed = true
            guard file.synced < file.bytes.count else { continue }
            var bytes = Array(file.bytes[..<file.synced])
            var from = file.synced
            while from < file.bytes.count {
                let end = min((from / Disk.sectorBytes + 1) * Disk.sectorBytes, file.bytes.count)
                if survives(&rng) {
                    bytes += [UInt8](repeating: 0, count: from - bytes.count) + file.bytes[from..<end]
                }
                from = end
            }
            // The new file size may have been persisted without the data.
            if bytes.count < file.bytes.count, rng.below(2) == 0 {
                bytes += [UInt8](repeating: 0, count: file.bytes.count - bytes.count)
            }
            held[name]!.length = max(bytes.count, rng.below(2) == 0 ? file.length : 0)
            held[name]!.bytes = bytes
            held[name]!.synced = bytes.count
        }
        // File systems persist removals in order, so only the latest ones can be undone.
        let gone = odds == 1 ? Int(rng.below(UInt64(removed.count + 1))) : odds == 2 ? removed.count : 0
        for (name, file) in removed[gone...] { held[name] = file }
        archive.losePower()
        blobs.losePower()
        removed = []
        current = nil
    }

    /// Writes a job's data to the cache without syncing it: a prefix chosen by `count`, or everything if `count` is
    /// nil.
    private mutating func spill(_ job: DiskJob, upTo count: Int?) {
        func part(_ bytes: [UInt8]) -> [UInt8] { count.map { Array(bytes.prefix($0 % (bytes.count + 1))) } ?? bytes }
        switch job {
        case .commit(let bytes):
            if let current { _ = append(part(bytes), to: current) }
        case .segment(let number, let bytes):
            let bytes = part(bytes)
            guard bytes.count <= freeBytes, count.map({ $0 % 4 > 0 }) ?? true else { return }
            held[.segment(number)] = File(bytes: bytes, length: bytes.count)
            current = .segment(number)
        case .finishSnapshot(let number):
            // A snapshot is renamed only after it is synced, so it exists completely or not at all.
            guard let draft, draft.number == number, !draft.isCut, rng.below(2) == 0 else { return }
            let bytes = draft.bytes
            held[.snapshot(number)] = File(bytes: bytes, synced: bytes.count, length: bytes.count)
        case .probeSpace, .snapshot, .dropSnapshot, .remove: break
        }
    }

    /// Syncs the whole cache before a starting node reads the directory.
    mutating func mount() {
        precondition(!isBusy && jobs.isEmpty, "only one node uses a data directory at a time")
        for file in held.keys { held[file]!.synced = held[file]!.bytes.count }
        for file in held.keys { held[file]!.isNamed = true }
        removed = []
        current = nil
        draft = nil
        archive.sync()
    }

    // MARK: Damage

    /// Flips `count` random bits in random files. Returns false if the disk has no data.
    mutating func flipBits(_ count: Int) -> Bool {
        let names = held.keys.sorted()
        let total = names.reduce(0) { $0 + held[$1]!.length }
        let archived = archive.usedBytes
        guard total + archived > 0 else { return false }
        for _ in 0..<count {
            var at = Int(rng.below(UInt64(total + archived)))
            guard at >= archived else {
                archive.flip(at: at, bit: UInt8(rng.below(8)))
                continue
            }
            at -= archived
            for name in names {
                let length = held[name]!.length
                guard at >= length else {
                    flip(name, at: at, bit: UInt8(rng.below(8)))
                    break
                }
                at -= length
            }
        }
        return true
    }

    mutating func flip(_ file: DataFile, at: Int, bit: UInt8) {
        let zeros = max(0, at + 1 - (held[file]?.bytes.count ?? 0))
        held[file]!.bytes += [UInt8](repeating: 0, count: zeros)
        held[file]!.synced = held[file]!.bytes.count
        held[file]!.bytes[at] ^= 1 << bit
    }

    /// Deletes a random file and returns its name; nil if the disk is empty. Half of the time, it also deletes a segment
    /// of the archive.
    mutating func loseFile() -> DataFile? {
        let names = held.keys.sorted()
        guard !names.isEmpty else { return nil }
        let name = names[Int(rng.below(UInt64(names.count)))]
        held[name] = nil
        if archive.rng.below(2) == 0 { archive.loseFile() }
        return name
    }

    mutating func wipe() {
        (held, removed, draft, current, quarantined) = ([:], [], nil, nil, [])
        archive.replace(with: [:])
        blobs = BlobFolder()
        requiredVersion = ClusterVersion.first
    }

    /// Returns a crash-consistent copy: the state that a power failure at this moment would leave.
    mutating func image() -> Disk {
        var copy = self
        copy.rng = SeededRandom(seed: rng.next())
        (copy.capacity, copy.slowUntil, copy.stuckUntil, copy.isFailing) = (nil, 0, 0, false)
        copy.losePower()
        return copy
    }

    /// Replaces all files with those of an image.
    mutating func adopt(_ image: Disk) {
        wipe()
        (held, blobs, requiredVersion) = (image.held, image.blobs, image.requiredVersion)
        archive.replace(with: image.archive.segments)
        archive.flipped = image.archive.flipped
    }
}

extension Disk: DataDirectory {
    mutating func files() throws(StoreError) -> [DataFile] { held.keys.sorted() }

    mutating func size(of file: DataFile) throws(StoreError) -> UInt64 { UInt64(try existing(file).length) }

    mutating func read(_ file: DataFile, from offset: UInt64, count: Int) throws(StoreError) -> [UInt8] {
        let found = try existing(file)
        let start = Int(min(offset, UInt64(found.length)))
        let end = start + min(count, found.length - start)
        let written = start < found.bytes.count ? Array(found.bytes[start..<min(end, found.bytes.count)]) : []
        return written + [UInt8](repeating: 0, count: end - start - written.count)
    }

    mutating func quarantine(_ file: DataFile) throws(StoreError) {
        _ = try existing(file)
        quarantined.insert(file)
    }

    private func existing(_ file: DataFile) throws(StoreError) -> File {
        guard let found = held[file] else { throw StoreError(.unreadable, "\(file): No such file (ENOENT)") }
        return found
    }
}
