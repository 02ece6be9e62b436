import CRDT
import Gossip
import JSON

/// Rebuilds a node from its data directory: the newest intact snapshot, and every commit since.
///
/// A batch of records is valid once its commit record is present. The last batch may be torn. It was never synced and
/// none of its effects were released, so it is dropped. Any other corruption is damage. Entries that do not depend on a
/// lost one are still applied. The others are blocked until the node has tried to repair from a peer (`Recovering`).
struct Recovery: ~Copyable {
    /// A segment and its head, which is nil if it is unreadable.
    private struct Segment {
        let file: DataFile
        let size: UInt64
        let head: SegmentHead?
    }

    /// Records up to a commit.
    private struct Batch {
        var records: [(kind: Record.Kind, body: Range<Int>)] = []
        /// The offset of the first invalid bytes.
        var damagedAt: UInt64?
        /// The indexes in `records` before which entries may be lost.
        var holes: [Int] = []
        var commit: Commit?
    }

    /// The state recovered so far.
    package private(set) var engine: Engine
    /// The arguments for creating an empty engine, to start over if a snapshot is damaged.
    private let fresh: Fresh
    private struct Fresh: Sendable {
        let settings: NodeSettings
        let declarations: Declarations
        let wallMs: UInt64
        let now: Instant
        let rng: SeededRandom

        func engine() -> Engine { Engine(durable: settings, declarations, wallMs: wallMs, now: now, rng: rng) }
    }
    private var segments: [Segment] = []
    /// Snapshots, the newest first.
    private var snapshots: [(file: DataFile, size: UInt64)] = []
    private var found = WriteAheadLog.Found()
    package private(set) var epoch: UInt64 = 0
    /// The node's id, as the last readable record gives it.
    package private(set) var node: ReplicaID
    /// The cluster's id, as the last readable record gives it.
    private(set) var clusterID: ClusterID?
    private(set) var version: StoredVersion
    /// True while the segments that precede the snapshot are read. The snapshot already includes their effects, so
    /// their entries are only put back into the log.
    private var isBeforeSnapshot = false
    /// The parts of a peer's snapshot that have been read from the segments and are not merged yet.
    private var parts: [SnapshotPart] = []
    /// Entries that could not be applied because a dependency was missing. Another copy of one may have been applied
    /// since.
    private var blocked: [(log: ReplicaID, sequence: UInt64, bytes: [UInt8])] = []
    private var postponed: [PostponedMerge] = []
    private var remembered: [Member] = []
    /// The number of the last commit read.
    private var lastCommit: UInt64?
    /// One sentence for each loss.
    package private(set) var damage: [String] = []
    private var damagedFiles: Set<DataFile> = []
    /// The id under which the last damaged commit was written, unless the snapshot includes that commit.
    private var damagedNode: ReplicaID?
    /// Findings about files that involve no loss.
    package private(set) var notes: [(file: DataFile, text: String)] = []
    /// Decrypts sealed records; nil for a cluster without a key.
    private var seal: RecordSeal?
    /// Set if a sealed record cannot be decrypted. Entries then only appear to be missing.
    private(set) var lacksKey = false
    /// The total number of bytes to read, and the number read so far.
    private var total: UInt64 = 0
    private var done: UInt64 = 0
    private let now: Instant

    /// Lists the files and reads only the heads of the segments.
    package init(
        _ settings: NodeSettings, _ declarations: Declarations, _ directory: inout some DataDirectory,
        _ opening: DataOpening, wallMs: UInt64,
        now: Instant, rng: SeededRandom
    ) throws(StoreError) {
        self.now = now
        var version = StoredVersion(supported: settings.supportedVersions)
        guard opening.requiredVersion <= version.supported.upperBound else {
            throw StoreError("the data directory", needs: opening.requiredVersion, newest: version.supported.upperBound)
        }
        var segments: [Segment] = []
        var snapshots: [(file: DataFile, size: UInt64)] = []
        for file in try directory.files() {
            let size = try directory.size(of: file)
            switch file.kind {
            case .segment:
                let head = try Self.head(of: file, size, &directory, &version)
                segments.append(Segment(file: file, size: size, head: head))
                total += size
            case .snapshot: snapshots.append((file, size))
            }
        }
        self.segments = segments
        self.snapshots = snapshots.reversed()
        if let other = segments.compactMap(\.head?.cluster).first(where: { $0 != settings.cluster }) {
            throw StoreError(
                .otherCluster,
                "the data directory belongs to the cluster \"\(other)\", not to \"\(settings.cluster)\"; start the "
                    + "node with --cluster \(other), or with another --data directory")
        }
        var settings = settings
        settings.replica = opening.freshReplica
        node = opening.freshReplica
        self.version = version
        fresh = Fresh(settings: settings, declarations: declarations, wallMs: wallMs, now: now, rng: rng)
        engine = fresh.engine()
        seal = settings.secrets.map { RecordSeal($0) }
        found.segment = max(segments.last?.file.number ?? 0, snapshots.last?.file.number ?? 0)
    }

    static func head(
        of file: DataFile, _ size: UInt64, _ directory: inout some DataDirectory, _ version: inout StoredVersion
    ) throws(StoreError) -> SegmentHead? {
        var reader = RecordReader(file, size: size)
        try version.note(try reader.preamble(&directory), in: file)
        guard case .record(.head, let body) = try reader.next(&directory) else { return nil }
        let window = reader.window
        var cursor = ByteCursor(reader.place(body))
        return try? SegmentHead(&cursor, window.span.bytes)
    }

    // MARK: - Reading

    /// Loads the snapshot and replays all segments.
    package mutating func read(
        _ directory: inout some DataDirectory, _ progress: (_ done: UInt64, _ of: UInt64) -> Void
    ) throws(StoreError) {
        let first = try readSnapshot(&directory)
        for at in segments.indices {
            if let before = segments.indices.contains(at - 1) ? segments[at - 1].file.number : nil,
                segments[at].file.number != before + 1
            {
                lose("the segments between \(segments[at - 1].file) and \(segments[at].file) are missing", nil)
            }
            if let first, segments[at].file.number >= first { endHistory() }
            try read(at, &directory, progress)
            let (number, size) = (segments[at].file.number, Int(segments[at].size))
            found.sealed.append(WriteAheadLog.Sealed(number: number, end: engine.kernel.cluster.log.end, bytes: size))
        }
        endHistory()
        // A tenant's core follows its host, which has made this check.
        if hasJoined, fresh.settings.hosts == nil { try version.checkIsUpgraded() }
        version.raiseToSupported()
        engine.blobs.countDocumentReferences(&engine.kernel)
        blocked.removeAll { [log = engine.kernel.cluster.log] in log.hasRead($0.log, $0.sequence) }
        if let first, first > segments.last?.file.number ?? 0 {
            lose("the segment \(DataFile.segment(first)) that follows the newest snapshot is missing", nil)
        }
        if let first = blocked.first, damage.isEmpty, !lacksKey {
            lose("entry \(first.sequence) of log \(first.log) depends on entries that are missing", nil)
        }
    }

    /// Whether the node has entries, or may have had its cluster's state. It learns the cluster's id before the version.
    private var hasJoined: Bool {
        guard engine.kernel.cluster.log.everKnown.entries.isEmpty else { return true }
        let hasState = remembered.contains { [node] in $0.replica == node && $0.admission.hasState }
        return clusterID != nil && (hasState || !damage.isEmpty)
    }

    /// Loads the newest intact snapshot. Returns the number of the first segment that it does not include.
    private mutating func readSnapshot(_ directory: inout some DataDirectory) throws(StoreError) -> UInt64? {
        var first: UInt64?
        for (file, size) in snapshots {
            func saved(start: Int) -> WriteAheadLog.Saved {
                WriteAheadLog.Saved(number: file.number, start: start, bytes: Int(size), stateBytes: Int(size))
            }
            guard first == nil else {
                // Older snapshots are kept in case the newer one gets damaged.
                if let problem = try DataReport.File(file, &directory).problem {
                    notes.append((file, "\(file) is damaged (\(problem)); a newer snapshot replaces it"))
                    damagedFiles.insert(file)
                    continue
                }
                found.saved.insert(saved(start: 0), at: 0)
                continue
            }
            if let problem = try load(file, size, &directory) {
                notes.append((file, "\(file) is damaged (\(problem)); older files are used instead"))
                damagedFiles.insert(file)
                engine = fresh.engine()
                (isBeforeSnapshot, remembered) = (false, [])
                continue
            }
            first = file.number
            // The entries that were in memory when the snapshot was taken are restored next, starting at this position.
            let start = engine.kernel.cluster.log.end
            found.saved.insert(saved(start: start), at: 0)
        }
        if first == nil, let oldest = segments.first, oldest.file.number > 1 {
            lose("the state before \(oldest.file) is lost: there is no intact snapshot", nil)
        }
        return first
    }

    /// Loads a snapshot. Returns a description of its damage, or nil if it is intact.
    private mutating func load(
        _ file: DataFile, _ size: UInt64, _ directory: inout some DataDirectory
    ) throws(StoreError) -> String? {
        var reader = RecordReader(file, size: size)
        let preamble = try reader.preamble(&directory)
        try version.note(preamble, in: file)
        guard preamble != .damaged else { return "its header cannot be read" }
        var records = 0
        // The parts are merged as they are read. The version vector that they cover follows in the `merged` record.
        var merge = Merge(own: [], gaps: .block)
        // These parts need the causal context, which follows them.
        var unserved: [SnapshotPart] = []
        while true {
            switch try reader.next(&directory) {
            case .damage(let at, let bytes): return "\(bytes) bytes at offset \(at)"
            case .end: return "its end is missing"
            case .record(let kind, let body):
                let window = reader.window
                let bytes = window.span.bytes
                let body = reader.place(body)
                var cursor = ByteCursor(body)
                do throws(DecodeError) {
                    switch kind {
                    case .head: enter(try SegmentHead(&cursor, bytes))
                    case .members: try readMembers(bytes.extracting(body))
                    case .part:
                        let part = try SnapshotPart(bytes.extracting(body))
                        if part.kind == .unserved { unserved.append(part) } else { merge.parts = [part] }
                        _ = try engine.step(&merge, now: now) { _ in }
                    case .sealed:
                        guard let text = seal?.open(bytes.extracting(body)) else {
                            lacksKey = true
                            break
                        }
                        guard text.first == Record.Kind.part.rawValue else { return "unexpected sealed record" }
                        unserved.append(try SnapshotPart(text.span.bytes.extracting(1..<text.count)))
                    case .merged:
                        _ = try cursor.varint(bytes)
                        try engine.kernel.cluster.cover(
                            try Heads(&cursor, bytes), unserved: SnapshotPart.unservedLogs(in: unserved), now: now)
                        engine.retained.readRules(engine.history, &engine.blobs, &engine.kernel)
                        merge.parts = exchange(&unserved, with: []).reversed()
                        while try !engine.step(&merge, now: now, read: { $0.replayNewEntries() }) {}
                    case .snapshotEnd:
                        guard try cursor.varint(bytes) == UInt64(records) else { return "records are missing" }
                        isBeforeSnapshot = true
                        return nil
                    case .entry, .commit, .settled, .forked, .renewed, .epoch, .cluster, .version:
                        return "unexpected \(kind) record"
                    }
                } catch {
                    return "\(error)"
                }
                records += 1
                reader.release()
            }
        }
    }

    /// Called after the segments that precede the snapshot have been read.
    private mutating func endHistory() {
        guard exchange(&isBeforeSnapshot, with: false) else { return }
        if !engine.kernel.cluster.log.lacksHistory {
            engine.settleHistory()
        } else if !lacksKey {
            lose("entries from before the newest snapshot are missing", nil)
        }
    }

    private mutating func read(
        _ at: Int, _ directory: inout some DataDirectory, _ progress: (UInt64, UInt64) -> Void
    ) throws(StoreError) {
        let segment = segments[at]
        // The next segment's head records the last valid commit before it. Any later commit in this segment was torn.
        let limit = segments[(at + 1)...].lazy.compactMap(\.head?.follows).first
        if let head = segment.head {
            if lastCommit == nil { lastCommit = head.follows }
            if !isBeforeSnapshot { enter(head) }
        }
        var reader = RecordReader(segment.file, size: segment.size)
        let preamble = try reader.preamble(&directory)
        var batch = Batch()
        // A damaged batch whose commit record is present. It counts as torn if no commit follows it.
        var doubtful: Batch?
        var commits = 0
        if segment.head == nil || preamble == .damaged { batch.damagedAt = 0 }
        reading: while true {
            switch try reader.next(&directory) {
            case .end: break reading
            case .damage(let offset, let bytes):
                batch.damagedAt = batch.damagedAt ?? offset
                // Note that a log entry may be lost here, unless the damaged range is too small to have contained one.
                // Every entry is larger than a commit record.
                if bytes > Record.headBytes + Commit.maximumBytes { batch.holes.append(batch.records.count) }
            case .record(.commit, let body):
                let window = reader.window
                var cursor = ByteCursor(reader.place(body))
                guard let commit = try? Commit(&cursor, window.span.bytes) else {
                    batch.damagedAt = batch.damagedAt ?? reader.offset
                    continue
                }
                if let limit, commit.number > limit { break reading }
                batch.commit = commit
                commits += 1
                if let before = doubtful { apply(before, reader, segment.file) }
                doubtful = nil
                if batch.damagedAt == nil { apply(batch, reader, segment.file) } else { doubtful = batch }
                batch = Batch()
                if doubtful == nil {
                    progress(done + reader.offset, total)
                    reader.release()
                }
            case .record(.version, let body):
                guard let stated = reader.window[reader.place(body)].first else { continue }
                try version.note(.version(UInt32(stated)), in: segment.file)
            case .record(let kind, let body): batch.records.append((kind, body))
            }
        }
        if let before = doubtful {
            if let limit, limit >= before.commit?.number ?? 0 {
                apply(before, reader, segment.file)
            } else {
                tear(segment.file, before.damagedAt ?? 0)
            }
        }
        if let limit, let last = lastCommit, last < limit {
            lose("commits \(last + 1) to \(limit) at the end of \(segment.file) are missing", segment.file)
            lastCommit = limit
        } else if limit == nil, !batch.records.isEmpty || batch.damagedAt != nil, segment.head != nil || commits > 0 {
            tear(segment.file, batch.damagedAt ?? reader.offset)
        } else if segment.head == nil, commits == 0 {
            notes.append((segment.file, "\(segment.file) was never completed and holds no data"))
        }
        done += segment.size
        found.bytesSinceSnapshot += Int(reader.offset)
        if isBeforeSnapshot { found.bytesSinceSnapshot = 0 }
        progress(done, total)
    }

    private mutating func enter(_ head: SegmentHead) {
        (node, epoch, clusterID) = (head.replica, head.epoch, head.clusterID)
        engine.kernel.cluster.observe(head.lastTime, now: now)
    }

    private mutating func tear(_ file: DataFile, _ offset: UInt64) {
        notes.append(
            (
                file,
                "\(file) ends in an incomplete commit at offset \(offset): it was never acknowledged, and is dropped"
            ))
    }

    /// Adds a description of lost data to `damage`.
    private mutating func lose(_ what: String, _ file: DataFile?) {
        if let file { damagedFiles.insert(file) }
        guard damage.count < Self.maximumDamage else { return }
        damage.append(what)
    }

    /// The maximum number of losses that are reported individually.
    private static let maximumDamage = 100

    // MARK: - Applying

    private mutating func apply(_ batch: Batch, _ reader: RecordReader, _ file: DataFile) {
        guard let commit = batch.commit else { return }
        if let last = lastCommit, commit.number != last + 1 {
            if commit.number <= last { return }
            lose("commits \(last + 1) to \(commit.number - 1) are missing before \(file)", file)
        }
        if let offset = batch.damagedAt {
            lose("\(file) is damaged at offset \(offset), within commit \(commit.number)", file)
            if !isBeforeSnapshot { damagedNode = node }
        }
        lastCommit = commit.number
        engine.kernel.cluster.observe(commit.lastTime, now: now)
        let window = reader.window
        let broken = batch.holes.map { incompleteRequests(around: $0, in: batch, reader) }
        for (index, (kind, body)) in batch.records.enumerated() where !broken.contains(where: { $0.contains(index) }) {
            do throws(DecodeError) {
                let bytes = window.span.bytes.extracting(reader.place(body))
                if kind == .sealed { try applySealed(bytes) } else { try apply(kind, bytes) }
            } catch {
                lose("a \(kind) record of commit \(commit.number) in \(file) cannot be read (\(error))", file)
            }
        }
    }

    /// The records of the requests on both sides of a damaged range. They are skipped to keep requests atomic, because
    /// the damage may have destroyed one of their entries.
    private mutating func incompleteRequests(around hole: Int, in batch: Batch, _ reader: RecordReader) -> Range<Int> {
        func entry(_ index: Int) -> LogEntry? {
            guard batch.records.indices.contains(index) else { return nil }
            let (kind, body) = batch.records[index]
            let stored = Array(reader.window[reader.place(body)])
            let record = kind == .sealed ? seal?.open(stored.span.bytes) ?? [] : [kind.rawValue] + stored
            let bytes = record.span.bytes
            var cursor = ByteCursor(bytes)
            guard (try? cursor.u8(bytes)) == Record.Kind.entry.rawValue, (try? cursor.replica(bytes)) != nil,
                (try? cursor.varint(bytes)) != nil
            else { return nil }
            return try? LogEntry(bytes.extracting(cursor.offset..<cursor.end))
        }
        var (start, end) = (hole, hole)
        while entry(end)?.joinsPrevious == true { end += 1 }
        while let before = entry(start - 1) {
            start -= 1
            if !before.joinsPrevious { break }
        }
        return start..<end
    }

    private mutating func applySealed(_ bytes: RawSpan) throws(DecodeError) {
        // The record's checksum is correct, so only the key can be wrong.
        guard let text = seal?.open(bytes) else { return lacksKey = true }
        guard let kind = text.first.flatMap(Record.Kind.init) else { throw .badValue(field: "sealed record") }
        try apply(kind, text.span.bytes.extracting(1..<text.count))
    }

    private mutating func apply(_ kind: Record.Kind, _ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        // The snapshot holds the effects of all records before it.
        guard !isBeforeSnapshot || kind == .entry || kind == .settled else { return }
        switch kind {
        case .entry:
            let (replica, sequence) = (try cursor.replica(bytes), try cursor.varint(bytes))
            let entry = bytes.extracting(cursor.offset..<cursor.end)
            guard !isBeforeSnapshot || engine.kernel.cluster.log.isHistory(replica, sequence) else { return }
            engine.kernel.cluster.applyRetention()
            // If the entry depends on a missing one, set it aside until a peer has been asked. Gaps that an earlier
            // recovery accepted were filled with placeholder entries on the disk, so any gap found here is new damage.
            if try engine.kernel.cluster.restore(replica, sequence, entry, gaps: .block, now: now) == .blocked {
                blocked.append((replica, sequence, entry.array))
            }
            engine.replayNewEntries()
        case .head, .commit, .version: break
        case .part:
            let part = try SnapshotPart(bytes)
            parts = part.kind == .begin ? [] : parts
            parts.append(part)
        case .merged where lacksKey: parts = []
        case .settled where lacksKey:
            // Without the entries, the repair cannot be verified. No node starts in this state.
            if isBeforeSnapshot || node != damagedNode { damage = [] }
        case .merged:
            // Merging a snapshot without one of its parts would delete the contents of that part.
            guard try cursor.varint(bytes) == UInt64(parts.count) else { throw .badValue(field: "number of parts") }
            let heads = try Heads(&cursor, bytes)
            // A snapshot that repaired this same damage is complete for the entries that have been applied.
            var isRepair = false
            if cursor.remaining > 0 {
                let base = try VersionVector(&cursor, bytes)
                isRepair = engine.kernel.cluster.log.hasRead(base)
            }
            let received = exchange(&parts, with: [])
            guard damage.isEmpty || isRepair || engine.kernel.cluster.log.hasRead(heads.evicted) else {
                return postponed.append(PostponedMerge(parts: received, heads: heads))
            }
            var merge = Merge(received, heads, into: engine.kernel.cluster.log)
            // Skip malformed parts, as the original merge did.
            while (try? engine.step(&merge, now: now) { $0.replayNewEntries() }) != true {}
        case .settled:
            // This record says that all entries covered by the merged snapshot were on the disk. If some are missing
            // now, they were damaged, so ignore the record. Accepting it would fill the gaps with placeholders that
            // exist only in memory, and a later start would not find them.
            guard isBeforeSnapshot || !engine.kernel.cluster.log.lacksHistory else { return }
            // The same holds for the entries of a postponed merge.
            postponed.removeAll { [log = engine.kernel.cluster.log] in log.hasRead($0.heads.included) }
            guard postponed.isEmpty else { return }
            // An ordinary merge ends with this record too, and may be older than the damage. A node that has found
            // damage takes a new id, and applies all blocked entries before it writes the record.
            blocked.removeAll { [log = engine.kernel.cluster.log] in log.hasRead($0.log, $0.sequence) }
            // An entry on which no other depends may have been damaged after the repair.
            let applied = try VersionVector(&cursor, bytes)
            let isComplete = blocked.isEmpty && engine.kernel.cluster.log.hasRead(applied)
            if isBeforeSnapshot || node != damagedNode && isComplete { damage = [] }
            if !isBeforeSnapshot { engine.settleHistory() }
            engine.replayNewEntries()
        case .forked: engine.kernel.cluster.restoreFork(of: try cursor.replica(bytes))
        case .renewed: (node, epoch) = (try cursor.replica(bytes), 1)
        case .epoch: epoch = max(epoch, try cursor.varint(bytes))
        case .cluster: clusterID = try ClusterID.decode(&cursor, bytes)
        case .members: try readMembers(bytes)
        case .snapshotEnd, .sealed: throw .badValue(field: "record in a segment")
        }
    }

    private mutating func readMembers(_ bytes: RawSpan) throws(DecodeError) {
        remembered = try engine.kernel.cluster.restoreMembers(bytes)
        found.members = bytes.withUnsafeBytes { Array($0) }
    }

    // MARK: - Finishing

    /// Whether the node was still joining or copying when it wrote the directory.
    var isPartial: Bool { remembered.contains { [node] in $0.replica == node && !$0.admission.isComplete } }

    /// The recovered node. Call `finish` first.
    consuming func takeEngine() -> Engine { engine }

    /// Quarantines damaged files, chooses the node's id, and prepares the engine to run.
    mutating func finish(
        _ directory: inout some DataDirectory, _ opening: DataOpening, now: Instant
    ) throws(StoreError) {
        guard !lacksKey else { throw .missingKey }
        for file in damagedFiles.sorted() { try directory.quarantine(file) }
        let (name, address) = (engine.kernel.settings.name, engine.kernel.settings.advertise)
        func isEarlierSelf(_ member: Member) -> Bool { member.name == name && member.gossip == address }
        // A directory with one member is that member's, even if the process ended just after storing a new id.
        let own = remembered.count == 1 ? remembered.first : remembered.first { [node] in $0.replica == node }
        // Forget this node's earlier ids: members with its name and address but another id. One can remain if the
        // process ended after storing a new id and before storing the member list.
        remembered.removeAll { [node] in $0.replica != node && isEarlierSelf($0) }
        let isAlone = !engine.kernel.settings.joins && remembered.allSatisfy { $0.replica == node }
        let isDamaged = !damage.isEmpty
        if isDamaged, isAlone, !opening.acceptsLoss {
            throw StoreError(
                .damaged,
                "part of the data is damaged, and no known peer could have a copy: "
                    + damage.joined(separator: "; ")
                    + ". Start the node with --join and the address of a peer that has the data, or continue with "
                    + "the remaining data: \(opening.commandToAcceptLoss)")
        }
        let source = opening.source == .own && own.map { $0.replica != node } == true ? .restored : opening.source
        let stored = Affiliation.Stored(
            id: clusterID, admission: own?.admission, hasEntries: !engine.kernel.cluster.log.everKnown.entries.isEmpty,
            source: source, isDamaged: isDamaged, hasPeers: remembered.contains { $0.replica != own?.replica },
            hasMoved: own.map { !isEarlierSelf($0) } ?? false)
        let affiliation = Affiliation(
            engine.kernel.settings, stored, nowMs: fresh.wallMs, random: opening.freshReplica.rawValue)
        let isFounder = stored.isEmpty && affiliation.admission == .voter
        let active = fresh.settings.startingVersion(stored: version.active, isFounder: isFounder)
        engine.kernel.settings.version = ClusterVersion(active: active, required: opening.requiredVersion)
        if !affiliation.keepsRoster { remembered = [] }
        // After damage or a restore, take a new id. The node may have lost its own writes, and could otherwise spend
        // its share of a distributed counter twice. If its name or address has changed, the old id stays in the member
        // list, because the original node may still be running.
        if opening.source != .own || isDamaged {
            remembered.removeAll(where: isEarlierSelf)
            (node, epoch) = (opening.freshReplica, 0)
        }
        found.commits = lastCommit ?? 0
        var limits = WriteAheadLog.Limits()
        limits.fit(logBytes: engine.kernel.settings.replication.retention.bytes)
        if let bytes = engine.kernel.settings.segmentBytes { limits.use(segmentBytes: bytes) }
        engine.store.deleteAfterOpening(damagedFiles.filter { $0.kind == .snapshot }.sorted())
        let needsPeer = isDamaged && !opening.acceptsLoss
        if isDamaged || engine.kernel.cluster.log.lacksHistory {
            let delays = opening.acceptsLoss || isAlone ? 0 : SnapshotTransfers.recoveryRepairDelays
            var ends = VersionVector(blocked.reduce(into: [:]) { $0[$1.log] = max($0[$1.log] ?? 0, $1.sequence) })
            for merge in postponed { ends.merge(merge.heads.included) }
            let recovering = Recovering(
                blocked: blockedParts(), ends: ends, needsPeer: needsPeer,
                until: now.advanced(milliseconds: engine.kernel.settings.profile.repairDelayMs * delays),
                postponed: exchange(&postponed, with: []))
            engine.transfers.begin(recovering, &engine.kernel)
        } else {
            engine.settleHistory()
        }
        for note in notes { engine.store.logAfterOpening(.warning, note.text) }
        for what in damage { engine.store.logAfterOpening(.error, "damaged: \(what)") }
        if needsPeer {
            engine.store.logAfterOpening(
                .error,
                "this node serves no requests until it has recovered the lost data from a peer; if no peer has it, "
                    + "continue with the remaining data: \(opening.commandToAcceptLoss)")
        }
        engine.begin(
            WriteAheadLog(found, limits: limits), node: node, epoch: epoch + 1, affiliation,
            remembered: remembered, now: now)
    }

    /// The blocked entries, in disk order.
    private mutating func blockedParts() -> [SnapshotPart] {
        var (found, out, writer) = ([SnapshotPart](), [UInt8](), EntryWriter())
        for (log, sequence, bytes) in exchange(&blocked, with: []) {
            if out.count >= SnapshotPart.byteCount {
                found.append(SnapshotPart(kind: .entries, bytes: exchange(&out, with: [])))
                writer = EntryWriter()
            }
            writer.append(log, sequence, bytes.span.bytes, into: &out)
        }
        return found + [SnapshotPart(kind: .entries, bytes: out)]
    }
}
