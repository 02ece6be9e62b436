import Engine
import Glibc
import Transport

/// Carries out the disk jobs of a durable node, one after the other. The core decides the content and timing of writes.
///
/// It reserves space after the end of the newest segment, so that a full disk is noticed while there is still space for
/// the last commits. After a failed sync the disk's contents are unknown (Rebello et al., "Can Applications Recover
/// from fsync Failures?", ATC 2020): then the writer does no more jobs, and the process has to end.
struct DiskWriter<Calls: FileCalls>: Sendable {
    /// The thresholds for preallocated space, in bytes.
    struct FreeSpaceLimits: Sendable {
        /// Space is preallocated in steps of this size, or in smaller ones if the file system is nearly full.
        var step = 4 << 20
        /// Below this much preallocated space, the disk counts as full. It still suffices for the commits that are
        /// already queued.
        var least: Int { step / 4 }
        /// At this much, a full disk counts as writable again. It exceeds `least` for hysteresis.
        var enough: Int { step / 2 }
        /// How much of the preallocated space is overwritten with zeros at a time.
        var zeros: Int { step / 32 }
    }

    /// A file that bytes are appended to.
    private struct Open {
        let name: String
        let file: Int32
        var end = 0
        /// Where the reserved space ends.
        var reserved = 0
        /// Where the zeros of `writeZeros` end.
        var zeroed = 0
    }

    /// An unfinished snapshot.
    private struct Draft {
        let number: UInt64
        /// Nil after an error, which also removes the file.
        var open: Open?
        var unsynced = 0
        var problem = ""
    }

    /// A failed system call, and its file.
    private struct Refusal: Error {
        let call: String
        let name: String
        let code: SystemCode
    }

    /// A snapshot is synced each time this many bytes are written. A single sync at its end would delay commits for
    /// seconds.
    private static var snapshotStep: Int { 1 << 20 }

    private let calls: Calls
    private let directory: String
    private let room: FreeSpaceLimits
    private let clock: @Sendable () -> UInt64
    private var segment: Open?
    private var draft: Draft?
    /// Whether the file system can reserve space. If not, its free bytes are checked instead.
    private var canReserve = true
    /// The size of the commit that did not fit, and is repeated as soon as a probe finds space.
    private var refusedBytes = 0
    /// Set when the reserve falls below `least`, and cleared when it reaches `enough`.
    private var isNearlyFull = false
    /// The disk failed, so no more jobs are done.
    private(set) var hasFailed = false
    private(set) var health = DiskHealth()
    private var measuredAt: UInt64?

    /// `directory` is the path for messages. `clock` counts microseconds.
    init(
        _ calls: Calls, directory: String, room: FreeSpaceLimits = FreeSpaceLimits(),
        clock: @escaping @Sendable () -> UInt64
    ) {
        (self.calls, self.directory, self.room, self.clock) = (calls, directory, room, clock)
    }

    /// Syncs the last segment of an earlier process. Call it before reading the directory, so that recovery does not
    /// rely on data that a power failure could still lose.
    func resync(_ newest: DataFile) throws(StoreError) {
        do throws(Refusal) {
            try retrying("fdatasync", newest.name) { () throws(SystemCode) in try calls.resync(newest.name) }
            try retrying("fsync", ".") { () throws(SystemCode) in try calls.syncDirectory() }
        } catch {
            throw StoreError(.unreadable, "\(words(error)); repair the disk, then start the node again")
        }
    }

    /// Does one job. Nil for jobs without a result, and for all jobs after `failed`.
    mutating func perform(_ job: DiskJob) -> DiskResult? {
        guard !hasFailed else { return nil }
        defer { health.reservedBytes = segment.map { $0.reserved - $0.end } ?? 0 }
        switch job {
        case .commit(let bytes): return answer { (me) throws(Refusal) in try me.commit(bytes) }
        case .segment(let number, let bytes):
            return answer { (me) throws(Refusal) in try me.begin(DataFile.segment(number).name, bytes) }
        case .probeSpace: return answer { (me) throws(Refusal) in .room(try me.probeSpace()) }
        case .snapshot(let number, let bytes): extend(number, bytes)
        case .finishSnapshot(let number): return finish(number)
        case .dropSnapshot(let number): if draft?.number == number { dropDraft() }
        case .remove(let files):
            // Sync after each removal, so that a power failure cannot leave a gap in the sequence of files.
            for file in files {
                remove(file.name)
                try? calls.syncDirectory()
            }
        }
        return nil
    }

    /// Updates the used and the free space in `health`, at most once a second.
    mutating func measureSpace(at now: UInt64) {
        guard measuredAt.map({ now >= $0 + 1_000_000 }) ?? true else { return }
        (measuredAt, health.usedBytes, health.freeBytes) = (now, calls.usedBytes(), try? calls.freeBytes())
    }

    /// Frees the reserved space and closes the files. No job may follow.
    mutating func close() {
        dropDraft()
        seal(segment)
        segment = nil
    }

    private mutating func answer(_ work: (inout Self) throws(Refusal) -> DiskResult) -> DiskResult {
        do throws(Refusal) {
            let result = try work(&self)
            if case .full = result { health.refusals += 1 }
            return result
        } catch {
            hasFailed = true
            return .failed(words(error))
        }
    }

    private func words(_ refusal: Refusal) -> String {
        "\(refusal.call) of \(directory)/\(refusal.name): \(systemMessage(refusal.code.number))"
    }

    // MARK: - The log

    private mutating func commit(_ bytes: [UInt8]) throws(Refusal) -> DiskResult {
        precondition(segment != nil, "the first job of a node is to begin a segment")
        var open = segment!
        let isDone = try append(bytes, to: &open)
        segment = open
        refusedBytes = isDone ? 0 : bytes.count
        return isDone ? .committed(hasCapacity: hasCapacity(ahead: open.reserved - open.end)) : .full
    }

    /// Appends bytes and syncs them. False if there is no space; then the file is unchanged.
    private mutating func append(_ bytes: [UInt8], to open: inout Open) throws(Refusal) -> Bool {
        guard try makeSpace(for: bytes.count, in: &open) else { return false }
        do throws(Refusal) {
            try write(bytes, to: open)
            try writeZeros(after: bytes.count, in: &open)
            try sync(open)
        } catch {
            guard error.code.isFull else { throw error }
            // Discard the partial write. A failed sync may also have lost part of the last block, which the next append
            // writes again.
            try truncate(&open)
            return false
        }
        open.end += bytes.count
        return true
    }

    /// Writes zeros into the reserved space after a small commit of `count` bytes, if it has passed the earlier zeros.
    ///
    /// The first write to a reserved block also changes the file's metadata, so its sync needs a second write to the
    /// device. The zeros pay that once for the next commits. Large commits gain less than the zeros would cost.
    private func writeZeros(after count: Int, in open: inout Open) throws(Refusal) {
        let start = open.end + count
        guard canReserve, start > open.zeroed, count <= room.zeros / 8 else { return }
        open.zeroed = min(start + room.zeros, open.reserved)
        try write([UInt8](repeating: 0, count: open.zeroed - start), to: open, at: start)
    }

    private mutating func begin(_ name: String, _ bytes: [UInt8]) throws(Refusal) -> DiskResult {
        var next = try beginFile(name, bytes)
        if next == nil, var old = segment {
            // The old segment's preallocated space may be all that is left on the disk. Free it and try again.
            try truncate(&old)
            segment = old
            next = try beginFile(name, bytes)
        }
        guard let next else { return .full }
        seal(segment)
        segment = next
        return .committed(hasCapacity: hasCapacity(ahead: next.reserved - next.end))
    }

    /// Creates a file with these bytes, and syncs it and its directory. Returns nil, leaving no file, if there is no
    /// space.
    private mutating func beginFile(_ name: String, _ bytes: [UInt8]) throws(Refusal) -> Open? {
        guard var open = try createIfSpace(name) else { return nil }
        if try append(bytes, to: &open) {
            do throws(Refusal) {
                try syncDirectory()
                return open
            } catch {
                guard error.code.isFull else { throw error }
            }
        }
        calls.close(open.file)
        try retrying("unlink", name) { () throws(SystemCode) in try calls.remove(name) }
        return nil
    }

    /// Ends a segment and frees its reserved space. If that fails, readers ignore the zeros.
    private func seal(_ open: Open?) {
        guard let open else { return }
        if open.reserved > open.end { try? calls.truncate(open.file, to: open.end) }
        calls.close(open.file)
    }

    // MARK: - Reserved space

    /// Reserves space for `count` bytes, and more if available. False if not even these bytes fit.
    private mutating func makeSpace(for count: Int, in open: inout Open) throws(Refusal) -> Bool {
        let needed = open.end + count
        if open.reserved - needed >= room.enough { return true }
        for ahead in [room.step, room.enough, room.least, 0] {
            if try reserve(upTo: needed + ahead, in: &open) { return true }
        }
        return false
    }

    /// Whether this much reserved space is enough for further commits.
    private mutating func hasCapacity(ahead: Int) -> Bool {
        isNearlyFull = ahead < (isNearlyFull ? room.enough : room.least)
        return !isNearlyFull
    }

    private mutating func probeSpace() throws(Refusal) -> Bool {
        if var open = segment {
            defer { segment = open }
            _ = try reserve(upTo: open.end + refusedBytes + room.enough, in: &open)
            return hasCapacity(ahead: open.reserved - open.end - refusedBytes)
        }
        // There is no segment yet, so probe with a temporary file.
        let name = "room.tmp"
        try? calls.remove(name)
        guard var trial = try createIfSpace(name) else { return false }
        defer {
            calls.close(trial.file)
            try? calls.remove(name)
        }
        return try reserve(upTo: room.enough, in: &trial)
    }

    /// Reserves space up to this offset. False if there is not enough; then nothing more is reserved than before.
    private mutating func reserve(upTo wanted: Int, in open: inout Open) throws(Refusal) -> Bool {
        if wanted <= open.reserved { return true }
        let from = open.reserved
        let file = open.file
        if canReserve {
            do throws(Refusal) {
                try retrying("posix_fallocate", open.name) { () throws(SystemCode) in
                    try calls.reserve(file, from: from, count: wanted - from)
                }
                open.reserved = wanted
                return true
            } catch {
                if error.code.isFull {
                    try retrying("ftruncate", open.name) { () throws(SystemCode) in
                        try calls.truncate(file, to: from)
                    }
                    return false
                }
                guard error.code.isUnsupported else { throw error }
                canReserve = false
            }
        }
        let free = try retrying("statvfs", open.name) { () throws(SystemCode) in try calls.freeBytes() }
        guard free >= wanted - open.end else { return false }
        open.reserved = wanted
        return true
    }

    // MARK: - Snapshots

    private mutating func extend(_ number: UInt64, _ bytes: [UInt8]) {
        if draft?.number != number {
            dropDraft()
            draft = Draft(number: number)
            let name = DataFile.snapshot(number).name + ".tmp"
            try? calls.remove(name)
            do throws(Refusal) {
                draft!.open = try create(name)
            } catch {
                draft!.problem = words(error)
            }
        }
        guard var open = draft!.open else { return }
        do throws(Refusal) {
            try write(bytes, to: open)
            open.end += bytes.count
            draft!.open = open
            draft!.unsynced += bytes.count
            if draft!.unsynced >= Self.snapshotStep {
                try sync(open)
                draft!.unsynced = 0
            }
        } catch {
            giveUpDraft(error)
        }
    }

    private mutating func finish(_ number: UInt64) -> DiskResult {
        if draft?.number != number {
            dropDraft()
            draft = Draft(number: number, problem: "nothing of it was written")
        }
        let name = DataFile.snapshot(number).name
        if let open = draft!.open {
            do throws(Refusal) {
                try sync(open)
                try retrying("rename", open.name) { () throws(SystemCode) in
                    try calls.rename(open.name, to: name)
                }
                do throws(Refusal) {
                    try syncDirectory()
                } catch {
                    try? calls.remove(name)
                    throw error
                }
                calls.close(open.file)
                draft = nil
                health.snapshots += 1
                return .snapshotSaved(number)
            } catch {
                giveUpDraft(error)
            }
        }
        let problem = draft!.problem
        draft = nil
        health.snapshotsLost += 1
        return .snapshotLost(number, problem)
    }

    private mutating func giveUpDraft(_ refusal: Refusal) {
        let number = draft!.number
        dropDraft()
        draft = Draft(number: number, problem: words(refusal))
    }

    private mutating func dropDraft() {
        if let open = draft?.open {
            calls.close(open.file)
            try? calls.remove(open.name)
        }
        draft = nil
    }

    private mutating func remove(_ name: String) {
        do throws(SystemCode) {
            try calls.remove(name)
        } catch {
            if error.number != ENOENT { health.unremoved += 1 }
        }
    }

    // MARK: - Calls

    private func create(_ name: String) throws(Refusal) -> Open {
        Open(name: name, file: try retrying("open", name) { () throws(SystemCode) in try calls.create(name) })
    }

    private func createIfSpace(_ name: String) throws(Refusal) -> Open? {
        do throws(Refusal) { return try create(name) } catch {
            guard error.code.isFull else { throw error }
            return nil
        }
    }

    private mutating func write(_ bytes: [UInt8], to open: Open) throws(Refusal) {
        try write(bytes, to: open, at: open.end)
        health.bytesWritten += bytes.count
    }

    private func write(_ bytes: [UInt8], to open: Open, at offset: Int) throws(Refusal) {
        let span = bytes.span.bytes
        var done = 0
        while done < span.byteCount {
            do throws(SystemCode) {
                let count = try calls.write(open.file, span.extracting(droppingFirst: done), at: offset + done)
                // Treat a write of zero bytes without an error as a full disk.
                if count == 0 { throw SystemCode(number: ENOSPC) }
                done += count
            } catch {
                if error.number == EINTR { continue }
                throw Refusal(call: "write", name: open.name, code: error)
            }
        }
    }

    private mutating func sync(_ open: Open) throws(Refusal) {
        let start = clock()
        try retrying("fdatasync", open.name) { () throws(SystemCode) in try calls.sync(open.file) }
        health.syncs.observe(clock() &- start)
    }

    private mutating func syncDirectory() throws(Refusal) {
        let start = clock()
        try retrying("fsync", ".") { () throws(SystemCode) in try calls.syncDirectory() }
        health.syncs.observe(clock() &- start)
    }

    /// Truncates the file at the end of its data, which also frees the reserved space.
    private func truncate(_ open: inout Open) throws(Refusal) {
        let (file, end) = (open.file, open.end)
        try retrying("ftruncate", open.name) { () throws(SystemCode) in try calls.truncate(file, to: end) }
        (open.reserved, open.zeroed) = (end, end)
    }

    private func retrying<Value>(
        _ call: String, _ name: String, _ work: () throws(SystemCode) -> Value
    ) throws(Refusal) -> Value {
        while true {
            do throws(SystemCode) {
                return try work()
            } catch {
                if error.number != EINTR { throw Refusal(call: call, name: name, code: error) }
            }
        }
    }
}
