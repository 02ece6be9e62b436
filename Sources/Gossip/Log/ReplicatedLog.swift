import CRDT

/// The logs of all nodes, interleaved in the order in which this node applied their entries.
///
/// An entry's *sequence number* is its index in its writer's log, and is the same everywhere. Its *position* is its
/// index in the interleaved order, and differs between nodes. A log's *head* is its last sequence number, and its
/// *floor* is the oldest one still stored.
///
/// Entries are stored contiguously in slabs, so appending rarely allocates. When a retention limit is reached, the
/// oldest slab is dropped as a whole. A dropped entry is no longer *held*, but its sequence number and timestamp are
/// *remembered* for a while to deduplicate events. The owner can *keep* single entries of a dropped slab
/// (`evictOldestBlock`). They stay held at their positions until it releases them, but are not served to peers.
///
/// Each log has a running hash, `mix(previous hash) + hash(entry)`. Two copies with different hashes at the same
/// sequence number reveal a fork.
///
/// Each log occupies a *slot*, an index into `logs`. The slot is freed once the log is retired and none of its entries
/// is remembered. The log's `Tip` is kept forever as part of the causal context (ReplicatedLog+Context.swift).
@usableFromInline package struct ReplicatedLog: Sendable {
    /// The metadata of one entry: its log, sequence number and timestamp, and where its bytes are stored.
    @usableFromInline package struct Record: BitwiseCopyable, Sendable {
        /// The index of the entry's log in `logs`.
        package let slot: Int32
        /// The entry's size in bytes; zero for a record that has only a sequence number and timestamp.
        @usableFromInline package let length: UInt32
        /// The entry's number in its log, from 1.
        package let sequence: UInt64
        /// The entry's hybrid timestamp.
        package let time: UInt64
        let slab: UInt32
        let offset: UInt32
    }

    /// The index and running hash of one node's log. The bytes of its entries are in `slabs`, which all logs share.
    @usableFromInline struct Log: Sendable {
        @usableFromInline var replica: ReplicaID
        /// Maps each entry's sequence number to its position in the combined order of all logs. `positions.end` is the
        /// next sequence number.
        @usableFromInline var positions = ChunkedQueue<Int>(start: 1)
        /// The running hash at the last entry.
        var hash = RunningHash.empty
        /// The running hash just before the oldest entry still stored.
        var floorHash = RunningHash.empty
        /// The hybrid timestamp up to which the state includes every entry (`Tip.time`).
        var time: UInt64 = 0
        /// The running hash at every 32nd entry, so that `hash(of:at:)` rehashes at most 31 entries.
        var marks = ChunkedQueue<UInt64>(start: 1)
        /// The approximate times of its entries.
        var timeline = Timeline()
        /// The ranges of sequence numbers that are placeholders, in ascending order.
        var holes: [ClosedRange<UInt64>] = []
        /// The number of elements of `ReplicatedLog.records` that belong to this log, including those whose body was
        /// dropped.
        var records = 0
        /// The sequence number at which the log was declared ended (`Retirement`); zero if it is active.
        var retiredAt: UInt64 = 0
        /// This log's contribution to `ReplicatedLog.digest`, which is a sum over all logs.
        var share: UInt64 = 0

        @inlinable var head: UInt64 { UInt64(positions.end - 1) }
        /// Whether the version vector lists this log. An empty log is omitted. So is a log that was declared ended at
        /// its current last entry, because a node that has the declaration (`Retirement`) has the whole log.
        var isNamed: Bool { head > 0 && head != retiredAt }

        /// Adds the next entry. `hash` is the running hash including it.
        @inline(__always) mutating func append(_ position: Int, hash: UInt64, time: UInt64) {
            self.hash = hash
            if RunningHash.isIntact(hash) { self.time = time }
            records += 1
            positions.append(position)
            guard head % ReplicatedLog.markEvery == 0 else { return }
            marks.append(hash)
            timeline.note(head, time: time)
        }
    }

    /// A block of consecutive entries from any logs. It is the unit that retention drops.
    private struct Slab: Sendable {
        var bytes: [UInt8] = []
        var entries = 0
        /// The hybrid timestamp of the first entry.
        var opened: UInt64 = 0
        /// The wall time of the youngest entry, in milliseconds since the Unix epoch.
        var youngestMs: UInt64 = 0
        /// The byte offset at which the entries of the most recent atomic request begin.
        var requestStart = 0

        @inline(__always) mutating func countEntry(wallMs: UInt64) {
            entries += 1
            youngestMs = max(youngestMs, wallMs)
        }
    }

    /// An entry that has outlived its slab.
    struct Kept: Sendable {
        let record: Record
        let bytes: [UInt8]
    }

    private static let slabBytes = 1 << 20
    static let markEvery: UInt64 = 32

    // All logs. An index into this array is called a *slot*. Small accessors for this type are inlinable, because a
    // non-inlined call from another module copies the whole struct.
    @usableFromInline var logs: ContiguousArray<Log> = []
    private(set) var slots: [ReplicaID: Int] = [:]
    private(set) var freeSlots: [Int] = []
    @usableFromInline var records = ChunkedQueue<Record>()
    private var slabs: ContiguousArray<Slab> = []
    private var firstSlab = 0
    private var kept: [Int: Kept] = [:]
    /// The positions in `kept` in ascending order, and some that have been released since.
    package private(set) var keptOrder: [Int] = []
    /// The positions of the held entries that are below their log's floor.
    private var unserved: [VersionVector.Entry: Int] = [:]
    /// The end of the log when it last skipped entries or got one below its floor. Before this position, positions are not
    /// in causal order.
    package private(set) var unorderedEnd = 0
    /// If set, retention drops nothing by itself. It offers `overdueBlock`, and the owner calls `evictOldestBlock`.
    package internal(set) var evictsOnRequest = false
    /// The clock reading and the end of the log when the limits were last checked.
    private var checked = (clockMs: UInt64(0), end: 0)
    /// The positions of the oldest block, if it exceeds the retention limits and waits for `evictOldestBlock`.
    @usableFromInline package private(set) var overdueBlock: Range<Int>?
    private(set) var changed: [Int] = []
    private(set) var isChanged: ContiguousArray<Bool> = []
    var retirements = Retirements()
    /// The last sequence number, time and hash of each log that has ended and was removed from `logs`.
    var ended: [ReplicaID: Tip] = [:]
    /// How far a merged snapshot includes each log. These entries are in the state, but may not have been appended yet.
    var covered: [ReplicaID: Tip] = [:]
    /// The entries that count as applied only because of a snapshot, from a peer or from the disk.
    package internal(set) var skipped = SkippedEntries()
    /// Maps each log to the node that wrote it, if their ids differ.
    var nodes: [ReplicaID: ReplicaID] = [:]
    /// How far each log's timestamps run ahead of wall time.
    package internal(set) var leads = Leads()
    /// How far this node's timestamps run ahead of its wall clock, in milliseconds (see `Leads`).
    var leadMs: UInt64 { leads.own.leadMs }
    /// Whether age-based retention is active. It is suspended while the wall clock may be ahead.
    var expiresByAge = true
    /// The hybrid timestamp up to which every cluster member has applied all entries. For later entries, the sequence
    /// number and timestamp are kept even after the body is dropped (up to `Retention.remembered` of them), because a
    /// member may still deliver duplicates of their events.
    var stableTime = UInt64.max

    /// The id of this node's own log.
    package private(set) var me: ReplicaID
    /// The index of this node's own log in `logs`.
    package private(set) var mine = 0
    package private(set) var retention: Retention
    /// The position of the oldest entry still stored.
    @usableFromInline package private(set) var start = 0
    /// The total size of the stored entries, in bytes.
    package private(set) var heldBytes = 0
    /// The total size of the kept entries, in bytes. They are not in `heldBytes`.
    package private(set) var keptBytes = 0
    /// Increases when a log is added to or removed from `logs`, or receives its first entry.
    package private(set) var logChanges = 0
    package private(set) var heldEntries = 0
    /// Entries dropped by the retention.
    package private(set) var dropped = 0
    /// The number of deduplication records that were evicted before `Retention.memoryMs` had passed, because there were
    /// too many.
    package private(set) var forgottenEarly = 0
    /// This node's version vector, as peers receive it: the last applied sequence number of each log. Logs that have
    /// ended are omitted.
    package private(set) var vector = VersionVector()
    /// An order-independent hash over the last sequence number and running hash of every log in `vector`. Nodes with
    /// equal digests have equal logs.
    package private(set) var digest: UInt64 = 0
    /// The clock reading, in milliseconds, by which the next `applyRetention` judges the age of entries; nil if there
    /// is nothing for it to do.
    private var retentionDueMs: UInt64?
    /// A scratch buffer for the dependencies of the entry being written.
    private var dependencies: [VersionVector.Entry] = []

    package init(me: ReplicaID, retention: Retention) {
        self.me = me
        self.retention = retention
        mine = slot(of: me)
    }

    /// The position of the oldest entry whose sequence number and timestamp are still known. Its body may have been
    /// dropped.
    @inlinable package var remembered: Int { records.start }
    /// One past the position of the newest entry.
    @inlinable package var end: Int { records.end }
    /// The length of `logs`, including unused elements.
    package var slotCount: Int { logs.count }
    /// The number of logs in `logs`, not counting unused elements.
    package var logCount: Int { slots.count }

    /// The record at a position, which must be in `remembered..<end` or held.
    @inlinable @inline(__always) package func record(at position: Int) -> Record {
        position >= records.start ? records[position] : keptRecord(at: position)
    }

    @usableFromInline @inline(never) func keptRecord(at position: Int) -> Record { kept[position]!.record }

    /// Whether the body of the entry at a position is still stored.
    @inlinable @inline(__always) package func holds(_ position: Int) -> Bool {
        position >= start ? records[position].length > 0 : isKept(position)
    }

    @usableFromInline @inline(never) package func isKept(_ position: Int) -> Bool { kept[position] != nil }

    package var keptCount: Int { kept.count }

    /// The first position from `position` on that is kept, or not before `start`.
    package func nextStored(from position: Int) -> Int {
        guard position < start else { return position }
        return keptOrder[keptOrder.partitionPoint { $0 >= position }...].first { kept[$0] != nil } ?? start
    }

    /// The position of a held entry, even if it is below its log's floor.
    package func heldPosition(of replica: ReplicaID, _ sequence: UInt64) -> Int? {
        guard let slot = slots[replica] else { return nil }
        return position(slot: slot, sequence: sequence)
            ?? unserved[VersionVector.Entry(replica: replica, sequence: sequence)]
    }
    /// Whether the entry at a position can be sent to peers. Its body must still be stored, and it must not precede a
    /// gap that arose when a snapshot made its log skip ahead.
    package func isServed(_ position: Int) -> Bool {
        position >= start && holds(position) && records[position].sequence >= floor(of: Int(records[position].slot))
    }
    /// Whether the entry at a position belongs to the same request as the one before it in its log. The entry must be
    /// stored.
    package func joinsPrevious(_ position: Int) -> Bool { read(position) { LogEntry.joinsPrevious($0) } }
    /// The id of the log at this index of `logs`.
    @inlinable package func replica(in slot: Int) -> ReplicaID { logs[slot].replica }
    /// The sequence number of the last applied entry of the log at this index of `logs`.
    @inlinable package func head(of slot: Int) -> UInt64 { logs[slot].head }
    /// The sequence number of the last applied entry of a log; zero for an unknown log.
    package func head(of replica: ReplicaID) -> UInt64 {
        slots[replica].map { logs[$0].head } ?? ended[replica]?.sequence ?? 0
    }
    /// Whether the version vector lists the log at this index of `logs`.
    func isNamed(_ slot: Int) -> Bool { logs[slot].isNamed }
    /// The running hash of a log, from its first entry through its last.
    package func hash(of slot: Int) -> UInt64 { logs[slot].hash }
    /// The sequence number of a log's oldest stored entry; one past its last entry if none is stored.
    package func floor(of slot: Int) -> UInt64 { UInt64(logs[slot].positions.start) }
    /// The sequence number from which all entries of a log are stored, with none lost in between. A peer that lacks
    /// earlier entries needs a snapshot.
    func firstUnbroken(of slot: Int) -> UInt64 { max(floor(of: slot), (logs[slot].holes.last?.upperBound ?? 0) + 1) }
    /// The running hash of a log just before its oldest stored entry.
    package func floorHash(of slot: Int) -> UInt64 { logs[slot].floorHash }
    /// The position of an entry; nil if it is not stored.
    package func position(slot: Int, sequence: UInt64) -> Int? {
        sequence >= floor(of: slot) && sequence <= head(of: slot) ? logs[slot].positions[Int(sequence)] : nil
    }

    /// The running hash of a log at one of its entries; nil if that entry is too old to be stored or has not arrived
    /// yet.
    package func hash(of slot: Int, at sequence: UInt64) -> UInt64? {
        let log = logs[slot]
        if sequence == log.head || log.hash == RunningHash.forked { return log.hash }
        let floor = UInt64(log.positions.start)
        guard sequence < log.head, sequence + 1 >= floor else { return nil }
        var (at, hash) = (floor - 1, log.floorHash)
        let mark = Int(sequence / Self.markEvery)
        if mark >= log.marks.start, mark < log.marks.end {
            (at, hash) = (UInt64(mark) * Self.markEvery, log.marks[mark])
        }
        while at < sequence {
            at += 1
            hash = read(log.positions[Int(at)]) { RunningHash.next(hash, $0) }
        }
        return hash
    }

    /// A lower bound for the hybrid timestamps of all entries of a log after `sequence`. It is the timestamp of entry
    /// `sequence` if that is still known. Finding it may scan the records of all dropped entries.
    package func time(of replica: ReplicaID, at sequence: UInt64) -> UInt64 {
        guard let slot = slots[replica] else {
            return ended[replica].map { $0.sequence <= sequence ? $0.time : 0 } ?? 0
        }
        return rememberedTime(slot, sequence) ?? logs[slot].timeline.time(at: sequence)
    }

    private func rememberedTime(_ slot: Int, _ sequence: UInt64) -> UInt64? {
        if let position = position(slot: slot, sequence: sequence) { return records[position].time }
        for position in records.start..<start {
            let record = records[position]
            if record.slot == Int32(slot), record.sequence == sequence { return record.time }
        }
        return nil
    }

    /// The sequence number of a log's first stored entry with a hybrid timestamp of at least `time`; one past its last
    /// entry if there is none.
    package func first(of replica: ReplicaID, from time: UInt64) -> UInt64 {
        guard let slot = slots[replica] else { return 1 }
        let positions = logs[slot].positions
        var (low, high) = (positions.start, positions.end)
        while low < high {
            let middle = (low + high) / 2
            if records[positions[middle]].time < time { low = middle + 1 } else { high = middle }
        }
        return UInt64(low)
    }

    /// The index of a log in `logs`; nil if it is not there.
    package func knownSlot(of replica: ReplicaID) -> Int? { slots[replica] }

    /// Returns the index of a log in `logs`, and adds the log if necessary.
    mutating func slot(of replica: ReplicaID) -> Int {
        if let slot = slots[replica] { return slot }
        logChanges += 1
        var log = Log(replica: replica)
        log.retiredAt = retirements.last(of: replica)
        if let tip = ended.removeValue(forKey: replica) {
            log.positions = ChunkedQueue(start: Int(tip.sequence) + 1)
            log.marks = ChunkedQueue(start: Int(tip.sequence / Self.markEvery) + 1)
            (log.hash, log.floorHash, log.time) = (tip.hash, tip.hash, tip.time)
        }
        if let slot = freeSlots.popLast() {
            slots[replica] = slot
            logs[slot] = log
            return slot
        }
        slots[replica] = logs.count
        logs.append(log)
        isChanged.append(false)
        return logs.count - 1
    }

    /// Passes the bytes of an entry, which must be stored, to a closure.
    @inlinable @inline(__always)
    package func read<R, E: Error>(_ position: Int, _ body: (RawSpan) throws(E) -> R) throws(E) -> R {
        let (slab, range) = position >= start ? place(at: position) : keptPlace(at: position)
        let bytes = slab
        return try body(bytes.span.bytes.extracting(range))
    }

    /// The bytes that `read` passes, from an offset on and without a copy. Use them to change another part of the value that
    /// owns this log: inside `read`, that would make the compiler copy the whole log. Release them before the next write.
    @inline(__always) package func body(at position: Int, from offset: Int) -> ArraySlice<UInt8> {
        let (slab, range) = position >= start ? place(at: position) : keptPlace(at: position)
        return slab[(range.lowerBound + offset)..<range.upperBound]
    }

    @usableFromInline func place(at position: Int) -> (bytes: [UInt8], range: Range<Int>) {
        let record = records[position]
        return (slabs[Int(record.slab) - firstSlab].bytes, Int(record.offset)..<Int(record.offset) + Int(record.length))
    }

    @usableFromInline @inline(never) func keptPlace(at position: Int) -> (bytes: [UInt8], range: Range<Int>) {
        let bytes = kept[position]!.bytes
        return (bytes, 0..<bytes.count)
    }

    // MARK: - Appending

    /// Appends an entry to this node's own log and returns its position. The entry depends on every log that has
    /// advanced since this node's previous entry.
    mutating func write(
        _ kind: EntryKind, joinsPrevious: Bool = false, time: UInt64, body: RawSpan, by: String = ""
    ) -> Int {
        precondition(kind.rawValue < 64, "kind \(kind.rawValue) does not fit into 6 bits")
        precondition(
            body.byteCount <= LogEntry.maximumBodyBytes,
            "a body of \(body.byteCount) bytes would be refused by every peer")
        precondition(
            by.utf8.count <= LogEntry.maximumByBytes, "a name of \(by.utf8.count) bytes would be refused by every peer")
        let joinsPrevious = joinsPrevious && logs[mine].head > 0
        let start = beginEntry(
            atMost: body.byteCount + by.utf8.count + 32 + changed.count * 18, time: time, joinsPrevious: joinsPrevious)
        if changed.count > 1 { changed.sort() }
        // List the logs that have advanced as dependencies. A log that has ended is left out, because this entry
        // already depends on the entry that declared its end.
        if !dependencies.isEmpty { dependencies.removeAll(keepingCapacity: true) }
        for slot in changed where logs[slot].isNamed {
            dependencies.append(VersionVector.Entry(replica: logs[slot].replica, sequence: logs[slot].head))
        }
        let last = slabs.count - 1
        LogEntry.encodeHeader(
            kind: kind, joinsPrevious: joinsPrevious, time: time, dependencies: dependencies, by: by,
            body: body, into: &slabs[last].bytes)
        if !changed.isEmpty { forgetChanges() }
        return endEntry(slot: mine, start: start, time: time)
    }

    /// Appends the next entry of a log, written by another node or in an earlier start of this one. Returns its
    /// position.
    mutating func append(slot: Int, time: UInt64, entry: RawSpan) -> Int {
        let start = beginEntry(
            atMost: entry.byteCount, time: time, joinsPrevious: LogEntry.joinsPrevious(entry))
        slabs[slabs.count - 1].bytes.append(copying: entry)
        noteChange(slot)
        return endEntry(slot: slot, start: start, time: time)
    }

    /// Marks a log as having advanced, so that this node's next entry lists it as a dependency.
    private mutating func noteChange(_ slot: Int) {
        guard slot != mine, !isChanged[slot] else { return }
        isChanged[slot] = true
        changed.append(slot)
    }

    private mutating func forgetChanges() {
        for slot in changed { isChanged[slot] = false }
        changed.removeAll(keepingCapacity: true)
    }

    /// Starts a new log for this node. The old one becomes a log like any other.
    mutating func beginLog(_ replica: ReplicaID) {
        if logs[mine].head == 0 {
            slots[me] = nil
            logs[mine].replica = replica
            slots[replica] = mine
        } else {
            mine = slot(of: replica)
        }
        me = replica
        logChanges += 1
        // The first entry of the new log depends on everything applied so far, including the old log.
        for slot in logs.indices where logs[slot].isNamed { noteChange(slot) }
    }

    /// Records only the sequence number and timestamp of an entry whose body the sender of a snapshot has already
    /// dropped. Returns its position.
    mutating func remember(slot: Int, sequence: UInt64, time: UInt64) -> Int {
        logs[slot].records += 1
        return records.append(
            Record(
                slot: Int32(slot), length: 0, sequence: sequence, time: time,
                slab: UInt32(firstSlab + max(0, slabs.count - 1)), offset: 0))
    }

    /// Stores an entry from below its log's floor, which the sender of a snapshot has kept. The log's hash and head do
    /// not change.
    mutating func appendUnserved(slot: Int, sequence: UInt64, time: UInt64, entry: RawSpan) {
        let start = beginEntry(atMost: entry.byteCount, time: time, joinsPrevious: false)
        slabs[slabs.count - 1].bytes.append(copying: entry)
        let position = addRecord(slot: slot, sequence: sequence, start: start, time: time)
        logs[slot].records += 1
        unserved[VersionVector.Entry(replica: logs[slot].replica, sequence: sequence)] = position
        unorderedEnd = end
    }

    /// Advances a log so that its next entry is `floor`, and stops serving its earlier entries to peers. `hash` is the
    /// running hash just before `floor`. Does nothing if the log has already reached `floor`.
    mutating func skip(slot: Int, to floor: UInt64, hash: UInt64) {
        guard logs[slot].head < floor else { return }
        if logs[slot].head < floor - 1 {
            let replica = logs[slot].replica
            skipped.entries.insert(replica, 1...floor - 1)
        }
        let hash = logs[slot].hash == RunningHash.forked ? RunningHash.forked : hash
        for sequence in logs[slot].positions.start..<logs[slot].positions.end {
            let name = VersionVector.Entry(replica: logs[slot].replica, sequence: UInt64(sequence))
            unserved[name] = logs[slot].positions[sequence]
        }
        unorderedEnd = end
        logs[slot].positions = ChunkedQueue(start: Int(floor))
        logs[slot].marks = ChunkedQueue(start: Int((floor - 1) / Self.markEvery) + 1)
        logs[slot].hash = hash
        logs[slot].floorHash = hash
        noteChange(slot)
        updateVector(slot)
    }

    /// Returns the offset for the next entry in the last storage block (`Slab`), and opens a new block if needed.
    ///
    /// All entries of an atomic request share one block. Retention drops whole blocks, so it never keeps only part of a
    /// request. To allow that, a block may exceed its size by `Cluster.maximumRequestBytes`.
    private mutating func beginEntry(atMost bytes: Int, time: UInt64, joinsPrevious: Bool) -> Int {
        // Use a computed size instead of the array's capacity, which depends on the allocator and is not deterministic.
        let size = min(Self.slabBytes, retention.bytes / 16)
        if let last = slabs.indices.last {
            let used = slabs[last].bytes.count
            if joinsPrevious, used < Self.slabBytes + Cluster.maximumRequestBytes { return used }
            // A request must stay in one block, and growing a block copies it. So start a request in this block only if
            // one as large as the previous request would fit.
            let expected = max(bytes, min(used - slabs[last].requestStart, used / 4))
            if size - used >= expected, !isFull(slabs[last], time) {
                slabs[last].requestStart = used
                return used
            }
        }
        var slab = Slab()
        slab.bytes.reserveCapacity(max(size, bytes))
        slab.opened = time
        slabs.append(slab)
        scheduleRetention(clockMs: time >> 16)
        return 0
    }

    /// Whether a storage block already spans an eighth of the age limit or entry limit. Blocks are dropped whole, so a
    /// larger one would make retention too coarse.
    private func isFull(_ slab: Slab, _ time: UInt64) -> Bool {
        slab.entries >= max(1, retention.entries / 8) || (time >> 16) > (slab.opened >> 16) + retention.ageMs / 8
    }

    private mutating func endEntry(slot: Int, start: Int, time: UInt64) -> Int {
        let last = slabs.count - 1
        let before = logs[slot].head
        let hash = slabs[last].bytes.withUnsafeBytes {
            RunningHash.next(logs[slot].hash, RawSpan(_unsafeBytes: UnsafeRawBufferPointer(rebasing: $0[start...])))
        }
        let position = addRecord(slot: slot, sequence: before + 1, start: start, time: time)
        logs[slot].append(position, hash: hash, time: time)
        if before == 0 { logChanges += 1 }
        updateVector(slot)
        return position
    }

    /// Records the entry that fills the last block from the offset `start` on, and returns its position.
    @inline(__always) private mutating func addRecord(slot: Int, sequence: UInt64, start: Int, time: UInt64) -> Int {
        let last = slabs.count - 1
        let length = slabs[last].bytes.count - start
        let wallMs = leads.wallMs(of: HybridTimestamp(time: time, replica: logs[slot].replica))
        slabs[last].countEntry(wallMs: wallMs)
        heldBytes += length
        heldEntries += 1
        return records.append(
            Record(
                slot: Int32(slot), length: UInt32(length), sequence: sequence, time: time,
                slab: UInt32(firstSlab + last), offset: UInt32(start)))
    }

    /// Updates vector and digest after a log changed.
    mutating func updateVector(_ slot: Int) {
        // Read individual fields, because copying the `Log` would retain all of its arrays.
        let replica = logs[slot].replica
        var share: UInt64 = 0
        if logs[slot].isNamed {
            let head = logs[slot].head
            share = XXH64.avalanche(replica.rawValue ^ XXH64.avalanche(head ^ logs[slot].hash))
            vector.advance(replica, to: head)
        } else {
            vector.remove(replica)
        }
        digest = digest &- logs[slot].share &+ share
        logs[slot].share = share
    }

    // MARK: - Retention

    /// Makes the next call of `applyRetention` check the limits, with `clockMs` as the current time.
    mutating func scheduleRetention(clockMs: UInt64) { retentionDueMs = max(retentionDueMs ?? 0, clockMs) }

    /// Changes `Retention.bytes`, from the next call of `applyRetention` on.
    mutating func limit(toBytes bytes: Int) {
        if bytes < heldBytes { scheduleRetention(clockMs: checked.clockMs) }
        retention.bytes = bytes
    }

    /// Applies the retention limits if a new storage block was opened or `scheduleRetention` was called since the last
    /// time. Call it only between inputs, because the caller may still be reading the entries of the current one.
    mutating func applyRetention() {
        guard let clockMs = retentionDueMs else { return }
        retentionDueMs = nil
        trim(clockMs: clockMs)
    }

    /// Drops the entries that exceed the retention limits. `clockMs` is the current time on the clock that timestamps
    /// writes.
    mutating func trim(clockMs: UInt64) {
        checked = (clockMs, end)
        while !evictsOnRequest, slabs.count > 1, isOverdue(slabs[0], clockMs) { dropOldestSlab() }
        findOverdueBlock()
        forget(clockMs: clockMs)
    }

    private mutating func findOverdueBlock() {
        overdueBlock = nil
        guard slabs.count > 1, isOverdue(slabs[0], checked.clockMs) else { return }
        // Entries of the current input may not have been sent to the peers yet.
        let next = firstPosition(after: firstSlab)
        if next <= checked.end { overdueBlock = start..<next } else { scheduleRetention(clockMs: checked.clockMs) }
    }

    /// Drops `overdueBlock`, except the entries at these positions, which must be held and in ascending order.
    mutating func evictOldestBlock(keeping positions: [Int]) {
        precondition(overdueBlock != nil, "no block is overdue")
        for position in positions {
            let record = records[position]
            kept[position] = Kept(record: record, bytes: read(position) { $0.withUnsafeBytes { Array($0) } })
            keptBytes += Int(record.length)
            unserved[name(of: record)] = position
            logs[Int(record.slot)].records += 1
        }
        keptOrder += positions
        dropOldestSlab()
        findOverdueBlock()
        forget(clockMs: checked.clockMs)
    }

    /// A copy that can read only the entries that are not served to peers. It does not keep the other blocks in memory.
    package var withoutServedBodies: ReplicatedLog {
        var copy = self
        copy.slabs = ContiguousArray(
            slabs.prefix(unorderedEnd > start ? Int(records[unorderedEnd - 1].slab) - firstSlab + 1 : 0))
        return copy
    }

    /// Drops kept entries.
    mutating func release(_ positions: [Int]) {
        for position in positions {
            guard let record = kept.removeValue(forKey: position)?.record else { continue }
            keptBytes -= Int(record.length)
            unserved[name(of: record)] = nil
            dropped += 1
            logs[Int(record.slot)].records -= 1
            if logs[Int(record.slot)].records == 0 { free(Int(record.slot)) }
        }
        if keptOrder.count > 2 * kept.count { keptOrder = keptOrder.filter { kept[$0] != nil } }
    }

    private func name(of record: Record) -> VersionVector.Entry {
        VersionVector.Entry(replica: logs[Int(record.slot)].replica, sequence: record.sequence)
    }

    private func isOverdue(_ slab: Slab, _ clockMs: UInt64) -> Bool {
        if heldBytes > retention.bytes || heldEntries > retention.entries { return true }
        // A block expires only if it is old by both the wall time and the hybrid timestamps of its entries. Either
        // alone can mislead: a writer's wall clock may be behind, and a fast clock pushes the timestamps ahead.
        return expiresByAge && retention.ageMs < .max
            && max(slab.youngestMs + leadMs, slab.opened >> 16) + retention.ageMs < clockMs
    }

    private func firstPosition(after slab: Int) -> Int {
        var (low, high) = (start, records.end)
        while low < high {
            let middle = (low + high) / 2
            if Int(records[middle].slab) <= slab { low = middle + 1 } else { high = middle }
        }
        return low
    }

    private mutating func dropOldestSlab() {
        let end = firstPosition(after: firstSlab)
        // Iterate newest first, so that each log's oldest stored sequence number and the hash before it are updated
        // only once.
        for position in (start..<end).reversed() {
            let record = records[position]
            let slot = Int(record.slot)
            if record.length == 0 { continue }
            if record.sequence >= floor(of: slot), let hash = hash(of: slot, at: record.sequence) {
                logs[slot].floorHash = hash
                logs[slot].positions.drop(before: Int(record.sequence) + 1)
                logs[slot].marks.drop(before: Int(record.sequence / Self.markEvery) + 1)
            }
            heldBytes -= Int(record.length)
            heldEntries -= 1
            guard kept.isEmpty || kept[position] == nil else { continue }
            if !unserved.isEmpty { unserved[name(of: record)] = nil }
            dropped += 1
        }
        slabs.removeFirst()
        start = end
        firstSlab += 1
    }

    /// Removes the deduplication records (sequence number and timestamp) of dropped entries once they are too old or
    /// too many.
    private mutating func forget(clockMs: UInt64) {
        var position = records.start
        while position < start {
            let record = records[position]
            // Require the record to be old by wall time as well as by its hybrid timestamp. One node with a fast clock
            // makes the hybrid clocks of all nodes jump ahead, which would otherwise expire records early.
            let stamp = HybridTimestamp(time: record.time, replica: logs[Int(record.slot)].replica)
            let isOld =
                expiresByAge && max(leads.wallMs(of: stamp) + leadMs, stamp.milliseconds) + retention.memoryMs < clockMs
            guard isOld && record.time <= stableTime || start - position > retention.remembered else { break }
            if !isOld { forgottenEarly += 1 }
            logs[Int(record.slot)].records -= 1
            if logs[Int(record.slot)].records == 0 { free(Int(record.slot)) }
            position += 1
        }
        records.drop(before: position)
    }

    // MARK: - Retirement

    /// Records that a log has ended, which removes it from the version vector.
    mutating func retire(_ retirement: Retirement) {
        guard retirements.insert(retirement), let slot = slots[retirement.log] else { return }
        logs[slot].retiredAt = retirements.last(of: retirement.log)
        updateVector(slot)
    }

    /// Removes a log that has ended from `logs`, once no record of its entries remains.
    mutating func free(_ slot: Int) {
        let log = logs[slot]
        guard slot != mine, log.records == 0, log.head > 0, !log.isNamed, covered[log.replica] == nil else { return }
        ended[log.replica] = Tip(sequence: log.head, time: log.time, hash: log.hash)
        slots[log.replica] = nil
        logChanges += 1
        if isChanged[slot] {
            isChanged[slot] = false
            changed.removeAll { $0 == slot }
        }
        logs[slot] = Log(replica: ReplicaID(0))
        freeSlots.append(slot)
    }
}
