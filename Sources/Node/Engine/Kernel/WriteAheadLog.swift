import CRDT
import Gossip

/// The write-ahead log (WAL) of a durable node: every change to its state, in order.
///
/// Records accumulate in a buffer. At the end of each event loop iteration they go to the disk as one commit, or with
/// the next one if the disk is still busy (group commit). The write-ahead log does not interpret records.
struct WriteAheadLog: Sendable {
    /// The job that the disk is working on.
    struct Flight: Sendable {
        let job: DiskJob
        /// The disk was full. The job is retried when there is space.
        var isStuck = false
        /// When the job was first submitted.
        let since: Instant
        /// Whether the job only creates a segment. No effect waits for such a job.
        let opensSegment: Bool
    }

    /// A closed segment, to which no more records are appended.
    struct Sealed: Sendable {
        let number: UInt64
        /// One past the position of its last entry, in the numbering of this process.
        let end: Int
        let bytes: Int
    }

    /// A snapshot on the disk.
    struct Saved: Sendable {
        let number: UInt64
        /// The log position of the oldest entry that was in memory when the snapshot was taken.
        let start: Int
        let bytes: Int
        /// `StoreState.stateBytes` at that time. For a snapshot of an earlier process, its size.
        let stateBytes: Int
    }

    struct Limits: Sendable {
        /// The approximate size of a segment.
        var segmentBytes = 64 << 20
        /// At this many unsynced bytes, the write-ahead log accepts no more writes.
        var unsyncedBytes = 64 << 20
        /// A snapshot is due after this many bytes of records, or after the size of the last snapshot if that is
        /// larger.
        var snapshotEveryBytes = 64 << 20
        /// How often a full disk is checked for free space.
        var probeSpaceMs: UInt64 = 1_000

        /// Makes a segment an eighth of the log's size limit, from 128 KiB to 64 MiB.
        mutating func fit(logBytes: Int) { use(segmentBytes: min(max(logBytes / 8, 128 << 10), 64 << 20)) }

        mutating func use(segmentBytes bytes: Int) { (segmentBytes, snapshotEveryBytes) = (bytes, bytes) }
    }

    var limits: Limits
    /// The newest segment, which is being written or about to be created.
    private(set) var number: UInt64
    /// The number of the last submitted commit.
    private(set) var commits: UInt64
    /// Records that are not submitted yet. `base` is the offset of the first one in the segment.
    private(set) var buffer: [UInt8] = []
    private var base: UInt64 = 0
    /// The head and first commit of a segment that must be created before the buffer is written to it.
    private var opening: [UInt8]?
    /// The number and length of the previous segment, until the new one is on the disk.
    private var previous: (number: UInt64, base: UInt64)?
    /// Whether a record was added since the last commit was submitted.
    private(set) var isDirty = false
    private(set) var flight: Flight?
    /// Whether the first segment of this run is on the disk. Until then the node sends nothing.
    private(set) var isOpened = false
    /// Whether the disk has space beyond the job in flight.
    private(set) var hasCapacity = true
    private var probeSpaceAt: Instant?
    /// The log position up to which entries have been recorded (exclusive).
    var noted = 0
    /// The highest hybrid clock value (`HybridTimestamp.time`) in any record or commit.
    private(set) var lastTime: UInt64 = 0
    /// `Cluster.memberChanges` when the members were last recorded.
    var notedMembers: Int?
    private var members: [UInt8] = []
    var sealed: [Sealed] = []
    /// The snapshots on the disk, oldest first.
    var saved: [Saved] = []
    /// Bytes of records since the last snapshot began.
    private(set) var bytesSinceSnapshot = 0
    private var isSnapshotRequested = false
    /// Metrics since the process started.
    private(set) var counters = Counters()

    struct Counters: Sendable {
        var commitTimes = Histogram(.seconds)
        var commitSizes = Histogram(.bytes)
        var entries = 0
        var segments = 0
    }

    /// The state that recovery found on the disk, from which the write-ahead log continues.
    struct Found: Sendable {
        var segment: UInt64 = 0
        var commits: UInt64 = 0
        var sealed: [Sealed] = []
        var saved: [Saved] = []
        var bytesSinceSnapshot = 0
        var members: [UInt8] = []
    }

    init(_ found: Found, limits: Limits) {
        self.limits = limits
        number = found.segment
        commits = found.commits
        sealed = found.sealed
        saved = found.saved
        members = found.members
        bytesSinceSnapshot = found.bytesSinceSnapshot
    }

    // MARK: - Appending

    /// Whether any record is not on the disk yet.
    var isUnsynced: Bool { isDirty || !isOpened || flight?.opensSegment == false }
    var unsyncedBytes: Int { buffer.count + (flight?.job.bytes.count ?? 0) }
    /// Whether a new segment has yet to be submitted.
    var needsSegment: Bool { opening != nil }
    /// Whether a new segment is not on the disk yet.
    var isOpening: Bool { opening != nil || flight?.opensSegment == true }
    /// Whether the disk is idle and there is a job to submit.
    var canLaunch: Bool { flight == nil && (isDirty || opening != nil) }
    /// Whether the write-ahead log accepts more writes.
    var takesMore: Bool { hasCapacity && !isBehind }
    /// Whether too many bytes wait for the disk.
    var isBehind: Bool { unsyncedBytes >= limits.unsyncedBytes }
    var level: Level {
        Level(
            name: "unsynced_bytes", used: unsyncedBytes, limit: limits.unsyncedBytes,
            remedy: "write less, or move --data to a faster disk")
    }

    /// Appends one record, whose body is written by `body`.
    mutating func note(_ kind: Record.Kind, _ body: (inout [UInt8]) -> Void) {
        let start = Record.begin(kind, into: &buffer)
        body(&buffer)
        Record.end(start, of: number, base: base, into: &buffer)
        isDirty = true
    }

    /// Appends a confidential record, which is encrypted if the cluster has a key.
    mutating func note(
        _ kind: Record.Kind, sealedBy seal: inout RecordSeal?, _ body: (inout [UInt8]) -> Void
    ) {
        guard seal != nil else { return note(kind, body) }
        note(.sealed) { out in
            let start = out.count
            out.append(kind.rawValue)
            body(&out)
            seal?.seal(&out, from: start)
        }
    }

    /// Appends the log entry at a position.
    mutating func note(_ position: Int, of log: borrowing ReplicatedLog, sealedBy seal: inout RecordSeal?) {
        let record = log.record(at: position)
        let replica = log.replica(in: Int(record.slot))
        log.read(position) { entry in
            func write(_ out: inout [UInt8]) {
                out.append(replica: replica)
                out.append(varint: record.sequence)
                out.append(copying: entry)
            }
            if EventKind.isPrivate(entry: entry) { note(.entry, sealedBy: &seal, write) } else { note(.entry, write) }
        }
        counters.entries += 1
        lastTime = max(lastTime, record.time)
    }

    /// Appends the list of members that the node needs after a restart, if it has changed.
    mutating func note(members: [UInt8]) {
        guard members != self.members else { return }
        self.members = members
        note(.members) { $0.append(contentsOf: members) }
    }

    /// Forces a commit even if there is no new record.
    mutating func touch() { isDirty = true }

    // MARK: - Segments

    /// Directs later records to a new segment. All earlier records must have been submitted.
    mutating func beginSegment(_ head: SegmentHead, version: UInt8, end: Int) {
        precondition(!isDirty && opening == nil, "a segment starts only after the previous one has ended")
        if isOpened {
            sealed.append(Sealed(number: number, end: end, bytes: Int(base)))
            previous = (number, base)
        }
        number += 1
        commits += 1
        lastTime = max(lastTime, head.lastTime)
        var bytes: [UInt8] = []
        Record.appendPreamble(.segment, version: version, into: &bytes)
        let start = Record.begin(.head, into: &bytes)
        head.encode(into: &bytes)
        Record.end(start, of: number, base: 0, into: &bytes)
        Self.append(Commit(number: commits, lastTime: lastTime), to: number, base: 0, into: &bytes)
        base = UInt64(bytes.count)
        opening = bytes
        counters.segments += 1
    }

    /// This is static because a method would hold a second reference to `buffer`, which would then be copied.
    private static func append(_ commit: Commit, to number: UInt64, base: UInt64, into bytes: inout [UInt8]) {
        let start = Record.begin(.commit, into: &bytes)
        commit.encode(into: &bytes)
        Record.end(start, of: number, base: base, into: &bytes)
    }

    /// Moves the buffered records to the previous segment, because there is no space for the new one.
    private mutating func keepPrevious() {
        guard let previous else { return }
        var moved: [UInt8] = []
        var at = 0
        while at < buffer.count {
            let length = Record.headBytes + Record.length(buffer.span.bytes, at: at)
            let start = moved.count
            moved += buffer[at..<at + length]
            Record.end(start, of: previous.number, base: previous.base, into: &moved)
            at += length
        }
        buffer = moved
        (number, base) = previous
        commits -= 1
        sealed.removeLast()
        self.previous = nil
        flight = nil
    }

    /// Whether the segment has reached its size limit.
    var isSegmentLong: Bool { hasCapacity && base > UInt64(limits.segmentBytes) }

    var isSnapshotDue: Bool {
        isSnapshotRequested || bytesSinceSnapshot > max(limits.snapshotEveryBytes, saved.last?.bytes ?? 0)
    }

    // MARK: - The disk

    /// Submits the next job if the disk is idle. Returns true if that job commits the buffered records.
    mutating func launch(lastTime: UInt64, now: Instant, into list: inout [Effect]) -> Bool {
        guard canLaunch else { return false }
        if let bytes = opening {
            opening = nil
            flight = Flight(job: .segment(number, bytes), since: now, opensSegment: true)
            list.append(.disk(.segment(number, bytes)))
            return false
        }
        self.lastTime = max(self.lastTime, lastTime)
        commits += 1
        Self.append(Commit(number: commits, lastTime: self.lastTime), to: number, base: base, into: &buffer)
        let bytes = buffer
        buffer = []
        // Leave room to spare, because a buffer that grows is copied.
        buffer.reserveCapacity(min(2 * bytes.count, 1 << 20))
        base += UInt64(bytes.count)
        bytesSinceSnapshot += bytes.count
        isDirty = false
        flight = Flight(job: .commit(bytes), since: now, opensSegment: false)
        list.append(.disk(.commit(bytes)))
        return true
    }

    /// Handles the completion of the job in flight.
    mutating func committed(hasCapacity: Bool, now: Instant) {
        if let flight {
            if flight.opensSegment {
                previous = nil
            } else {
                counters.commitTimes.observe(from: flight.since, to: now)
                counters.commitSizes.observe(UInt64(flight.job.bytes.count))
            }
        }
        flight = nil
        isOpened = true
        setHasSpace(hasCapacity, now: now)
    }

    /// Handles a job that failed because the disk is full.
    mutating func foundFull(now: Instant) {
        flight?.isStuck = true
        setHasSpace(false, now: now)
        if flight?.opensSegment == true { keepPrevious() }
    }

    /// Records whether the disk has space, and if so retries a stuck job.
    mutating func setHasSpace(_ isThere: Bool, now: Instant, into list: inout [Effect]) {
        setHasSpace(isThere, now: now)
        guard isThere, let stuck = flight, stuck.isStuck else { return }
        flight?.isStuck = false
        list.append(.disk(stuck.job))
    }

    private mutating func setHasSpace(_ isThere: Bool, now: Instant) {
        hasCapacity = isThere
        probeSpaceAt = isThere ? nil : now.advanced(milliseconds: limits.probeSpaceMs)
    }

    /// Checks a full disk for free space, if that is due.
    mutating func tick(now: Instant, into list: inout [Effect]) {
        guard let due = probeSpaceAt, due <= now else { return }
        probeSpaceAt = now.advanced(milliseconds: limits.probeSpaceMs)
        list.append(.disk(.probeSpace))
    }

    /// When `tick` is due.
    var wake: Instant? { probeSpaceAt }

    // MARK: - Snapshots

    /// Marks the start of a snapshot, which does not include later records.
    mutating func beganSnapshot() { (bytesSinceSnapshot, isSnapshotRequested) = (0, false) }

    mutating func requestSnapshot() { isSnapshotRequested = true }

    /// The size of all segments.
    var segmentsBytes: Int { sealed.reduce(Int(base)) { $0 + $1.bytes } }

    /// The size of the segments from the first one with an entry in memory. `logStart` is that entry's position.
    func retainedBytes(logStart: Int) -> Int { sealed.drop { $0.end <= logStart }.reduce(Int(base)) { $0 + $1.bytes } }

    /// The space that two new snapshots would free, given the oldest position in memory and the size of the state.
    func obsoleteBytes(logStart: Int, stateBytes: Int) -> Int {
        segmentsBytes - retainedBytes(logStart: logStart)
            + saved.reduce(0) { $0 + max(0, $1.stateBytes - stateBytes) }
    }

    /// The size of the files that are needed only if the newest snapshot is damaged.
    var fallbackBytes: Int {
        guard let newest = saved.last else { return 0 }
        return (saved.dropLast().map(\.bytes) + segments(coveredBy: newest).map(\.bytes)).reduce(0, +)
    }

    /// Frees `fallbackBytes`. Until the next snapshot is complete, the remaining one has no fallback.
    mutating func removeFallback(into list: inout [Effect]) { keepSnapshots(1, into: &list) }

    /// Records a completed snapshot, and removes the files that neither it nor the one before it needs.
    mutating func savedSnapshot(_ snapshot: Saved, into list: inout [Effect]) {
        saved.append(snapshot)
        keepSnapshots(2, into: &list)
    }

    private mutating func keepSnapshots(_ count: Int, into list: inout [Effect]) {
        guard saved.count >= count else { return }
        var gone = saved.dropLast(count).map { DataFile.snapshot($0.number) }
        saved.removeFirst(gone.count)
        let removable = segments(coveredBy: saved[0])
        gone += removable.map { .segment($0.number) }
        sealed.removeFirst(removable.count)
        if !gone.isEmpty { list.append(.disk(.remove(gone))) }
    }

    /// The segments before a snapshot, all of whose entries had been dropped when it was taken.
    private func segments(coveredBy snapshot: Saved) -> [Sealed] {
        Array(sealed.prefix { $0.number < snapshot.number && $0.end <= snapshot.start })
    }
}

extension DiskJob {
    /// The bytes to write.
    package var bytes: [UInt8] {
        switch self {
        case .commit(let bytes), .segment(_, let bytes), .snapshot(_, let bytes): bytes
        case .probeSpace, .finishSnapshot, .dropSnapshot, .remove: []
        }
    }
}
