import CRDT
import Gossip
import JSON

/// Decides which blobs this node fetches, checks and deletes. `docs/internals/blobs.md` explains the design.
///
/// The store reconciles two facts about each blob: whether the node's documents and events refer to it, and whether the
/// node has an intact file. Both are local and are rebuilt at each start, so the store has no replicated or persistent
/// state. It performs no I/O: it lists `jobs`, and takes their results.
package struct BlobStore: Sendable {
    /// The memory for the contents of blobs that services read.
    static let cacheBytes = 64 << 20
    /// How long they stay there. The cache only carries them from the disk to the requests that wait.
    static let cacheMs: UInt64 = 2_000
    /// The maximum number of blobs in each step of `advance`, and of unfinished removals.
    private static let batch = 1_024
    /// How long a loss lasts before it is logged. A start replays events that were evicted, and whose blobs are gone.
    private static let lossDelayMs: UInt64 = 10_000

    /// The state of the node that the decisions depend on.
    struct Context {
        var conditions: BlobCollector.Conditions
        var totalBytes: Int
        /// A time on the hybrid logical clock that is not before any applied removal of a reference.
        var stampMs: UInt64
        /// False while some references may be uncounted.
        var mayDelete: Bool
        var sources: [BlobFetches.Source]
        /// Whether `sources` has all other members.
        var reachesAll: Bool
        /// The node that has written a stamp.
        var writer: (HybridTimestamp) -> ReplicaID?

        var now: Instant { conditions.now }
    }

    enum Listing: Sendable { case due, running, done }

    private enum LossReport: Sendable { case none, due(Instant), done }

    struct Counters: Sendable { var fetched = 0, fetchedBytes = 0, damaged = 0, collected = 0 }

    package private(set) var table = BlobTable()
    private(set) var listing: Listing
    private(set) var counters = Counters()
    var fetches = BlobFetches()
    var collector = BlobCollector()
    private var scrub: BlobScrub
    var demands = BlobDemands()
    var recentWrites = RecentBlobWrites()
    var copies = CopyRequests()
    var comparison = BacklogComparison()
    /// The blobs whose references or file have changed since they were reconciled.
    private var changed: [BlobDigest] = []
    /// The missing blobs that are older than the latest link, and that a reachable peer may have.
    private var backlog: Set<BlobDigest> = []
    /// The referenced blobs that no member has.
    private(set) var lost: Set<BlobDigest> = []
    /// The keys that would make files readable. The table lists these files as damaged, but they are not lost.
    private var missingKeys: [BlobDigest: ClusterKey.ID] = [:]
    private var lossReport = LossReport.none
    /// The hybrid time at which this node had the entries that it lacked when its latest link opened; nil until then.
    var caughtUpAtMs: UInt64?
    private var linkedAt: Instant?
    private var removals = 0
    /// Whether the last attempt to store a file has found the disk full.
    private var isDiskFull = false
    private var nextExpiry = Instant(microseconds: 0)
    private var tickets: UInt64

    var jobs: [BlobJob] = []
    var notices: [BlobNotice] = []
    /// When `advance` has to run; nil if there is nothing to do.
    private(set) var wake: Instant?

    /// `seed` must differ between the runs of a node.
    init(hasFiles: Bool, seed: UInt64, startedMs: UInt64 = 0) {
        listing = hasFiles ? .due : .done
        (scrub, tickets) = (BlobScrub(seed: seed), seed >> 1)
        comparison.startedMs = startedMs
        if hasFiles { schedule() }
    }

    /// Whether a peer may have the only copy of a blob that this node has missed while they were apart.
    var isBehind: Bool {
        guard table.missingCount > lost.count else { return false }
        return listing != .done || !backlog.isEmpty || changed.contains { isBacklog(table[$0]) }
    }

    private func isBacklog(_ entry: BlobTable.Entry) -> Bool {
        entry.isMissing && entry.file == .absent && entry.lastReference.milliseconds <= caughtUpAtMs ?? .max
            && !lost.contains(entry.digest)
    }

    /// Returns a lost blob, once for each period in which there are some.
    mutating func takeLossToReport(now: Instant) -> BlobDigest? {
        switch lossReport {
        case _ where lost.isEmpty: lossReport = .none
        case .none: lossReport = .due(now.advanced(milliseconds: Self.lossDelayMs))
        case .due(let time) where time <= now:
            lossReport = .done
            return lost.min()
        case .due, .done: break
        }
        return nil
    }

    func holds(_ digest: BlobDigest) -> Bool { table[digest].file == .intact }

    mutating func schedule() { wake = Instant(microseconds: 0) }

    mutating func newTicket() -> BlobTicket {
        tickets += 1
        return BlobTicket(tickets)
    }

    mutating func submit(_ job: BlobJob) {
        jobs.append(job)
        schedule()
    }

    private mutating func update(_ digest: BlobDigest, _ change: (inout BlobTable.Entry) -> Void = { _ in }) {
        table.update(digest, change)
        if !lost.isEmpty, !table[digest].isMissing { lost.remove(digest) }
        if !missingKeys.isEmpty, table[digest].file != .damaged { missingKeys[digest] = nil }
        if listing == .done { changed.append(digest) }
        schedule()
    }

    // MARK: - References

    /// Counts a reference. `stamp` is that of the write, or `.never` if it is old and unknown.
    package mutating func addReference(to digest: BlobDigest, of owner: Owner, at stamp: HybridTimestamp) {
        let old = table[digest]
        table.countReference(to: digest, of: owner, sign: 1)
        update(digest) { $0.lastReference = max($0.lastReference, stamp) }
        collector.noteReference(digest, at: stamp, isLatest: old.lastReference < stamp)
        guard old.lastReference < stamp, listing == .done else { return }
        // The writer may have uploaded the blob again.
        lost.remove(digest)
        fetches.retry(digest)
        if old.references > 0 { notices.append(.referenced(digest)) }
    }

    /// - Precondition: The reference was added for this owner.
    package mutating func removeReference(to digest: BlobDigest, of owner: Owner) {
        table.countReference(to: digest, of: owner, sign: -1)
        update(digest)
    }

    /// Deletes this node's file at once if nothing refers to it, or if its present references go within a minute.
    package mutating func erase(_ digest: BlobDigest) {
        collector.erase(table[digest])
        update(digest)
    }

    /// A new link may lead to the missing blobs.
    mutating func noteLink(now: Instant) {
        (caughtUpAtMs, linkedAt) = (nil, now)
        for digest in fetches.digests {
            fetches.retry(digest)
            update(digest)
        }
    }

    // MARK: - Results

    mutating func receive(_ result: BlobResult, _ context: Context) {
        schedule()
        switch result {
        case .listed(let files, let isLast):
            for info in files { _ = store(.success(info)) }
            if isLast { (listing, changed) = (.done, table.unreconciled) }
        case .committed(let staged, let failure):
            demands.commits[staged.number] = .done(store(failure.map { .failure($0) } ?? .success(staged.info)))
            notices.append(.ready(staged.info.digest))
        case .written(let ticket, let result):
            let result = store(result)
            if case .success(let info) = result { pin(info.digest, now: context.now) }
            notices.append(.written(ticket, result))
        case .read(let digest, let bytes):
            demands.endRead(digest)
            demands.contents.insert((bytes, context.now), for: digest, cost: bytes.count)
            notices.append(.ready(digest))
        case .fetched(let digest, let result):
            var failure: BlobFailure?
            switch store(result) {
            case .success(let info):
                counters.fetched += 1
                counters.fetchedBytes += info.size
            case .failure(let cause): failure = cause
            }
            if let miss = fetches.finish(digest, failure, now: context.now) { note(miss, context) }
        case .verified(let digest):
            scrub.finish(digest)
            // The cause may have been temporary, such as a lack of file descriptors.
            if table[digest].file == .damaged { _ = store(.success(table[digest].info)) }
        case .damaged(let digest):
            if holds(digest) { counters.damaged += 1 }
            noteUnreadable(digest, missingKey: nil)
        case .keyMissing(let digest, let key): noteUnreadable(digest, missingKey: key)
        case .removed(let digest):
            removals -= 1
            update(digest) { $0.file = .absent }
        }
    }

    private mutating func noteUnreadable(_ digest: BlobDigest, missingKey: ClusterKey.ID?) {
        scrub.finish(digest)
        if demands.endRead(digest) { notices.append(.ready(digest)) }
        if holds(digest) { update(digest) { $0.file = .damaged } }
        if table[digest].file == .damaged { missingKeys[digest] = missingKey }
    }

    /// Records a new file. That fails if a removal of the same blob is under way, because it will remove this file.
    private mutating func store(_ result: Result<BlobInfo, BlobFailure>) -> Result<BlobInfo, BlobFailure> {
        if result == .failure(.diskFull) { isDiskFull = true }
        guard case .success(let info) = result else { return result }
        guard table[info.digest].file != .removing else { return .failure(.failed("it was being deleted")) }
        isDiskFull = false
        scrub.noteNewFile()
        update(info.digest) { ($0.file, $0.size, $0.owner) = (.intact, info.size, info.owner) }
        demands.misses[info.digest] = nil
        if demands.fetching.remove(info.digest) != nil { notices.append(.ready(info.digest)) }
        return result
    }

    private mutating func note(_ miss: BlobFetches.Miss, _ context: Context) {
        var miss = miss
        if miss.failure == .notFound, let key = missingKeys[miss.digest] { miss.failure = .keyMissing(key) }
        let (digest, isNowhere) = (miss.digest, miss.failure == .notFound && context.reachesAll)
        if !table[digest].isMissing {
            fetches.cancel(digest)
        } else if isNowhere {
            lost.insert(digest)
        }
        switch miss.failure {
        case .notFound, .keyMissing: backlog.remove(digest)
        case .unreachable, .tooLarge, .tooSlow, .diskFull, .failed: break
        }
        guard demands.fetching.remove(digest) != nil else { return }
        demands.misses[digest] = (miss, isNowhere)
        notices.append(.ready(digest))
    }

    // MARK: - Deciding

    mutating func advance(_ context: Context) {
        wake = nil
        if listing == .due { jobs.append(.list) }
        guard listing == .done else { return listing = .running }
        let now = context.now
        if now >= nextExpiry {
            nextExpiry = now.advanced(milliseconds: 1_000)
            collector.expire(now: now)
            demands.contents.removeAll { now.milliseconds(since: $0.usedAt) >= Self.cacheMs }
        }
        for _ in 0..<min(changed.count, Self.batch) { reconcile(table[changed.removeLast()], context) }
        if changed.isEmpty { changed = [] } else { schedule() }
        startFetches(context)
        if context.mayDelete { collect(context) }
        jobs += scrub.next(in: table, now: now).map { .verify($0) }
        let hasTimers = !collector.isIdle || !demands.contents.isEmpty || !copies.isIdle || !backlog.isEmpty
        wake = [wake, fetches.wake, scrub.wake, hasTimers ? nextExpiry : nil].compactMap { $0 }.min()
    }

    private mutating func reconcile(_ entry: BlobTable.Entry, _ context: Context) {
        let digest = entry.digest
        if entry.isMissing {
            fetches.add(digest, writer: context.writer(entry.lastReference))
            if isBacklog(entry), backlog.insert(digest).inserted { fetches.retry(digest) }
            return
        }
        fetches.cancel(digest)
        backlog.remove(digest)
        if entry.isGarbage { collector.noteGarbage(digest, .init(at: context.now, stampMs: context.stampMs)) }
    }

    private mutating func startFetches(_ context: Context) {
        for _ in 0..<Self.batch {
            switch fetches.next(from: context.sources, now: context.now) {
            case .start(let job)?: jobs.append(job)
            case .missed(let miss)?: note(miss, context)
            case nil: return
            }
        }
        schedule()
    }

    private mutating func collect(_ context: Context) {
        var conditions = context.conditions
        conditions.linkedAt = linkedAt
        while removals < Self.batch {
            conditions.isShortOfSpace = isDiskFull || table.garbage.bytes > context.totalBytes / 8
            guard let digest = collector.next(conditions) else { return }
            precondition(table[digest].isGarbage, "\(digest) is collected with \(table[digest].references) references")
            table.update(digest) { $0.file = .removing }
            demands.contents.remove(digest)
            demands.collected[digest] = context.now
            removals += 1
            counters.collected += 1
            jobs.append(.remove(digest))
        }
    }

    /// Keeps a blob that a new write of `owner` refers to, until that write is applied.
    mutating func pin(_ digest: BlobDigest, forWriteOf owner: Owner, atMs: UInt64, now: Instant) {
        pin(digest, now: now)
        recentWrites.note(owner, of: digest, atMs: atMs)
    }

    /// Stops asking the peers for the copies of a request that no longer waits.
    mutating func endCopies(_ ticket: BlobTicket) { copies.outgoing[ticket] = nil }
}

/// Checks all files in turn, so that damage is found while a peer still has a copy.
private struct BlobScrub: Sendable {
    private static let pauseMs: UInt64 = 10_000, longestRestMs: UInt64 = 3_600_000
    private static let filesPerStep = 256
    /// The average rate is 4 MB/s, which covers a terabyte in three days.
    private static let bytesPerMs = 4_000

    private var cursor: BlobDigest?
    private var running: Set<BlobDigest> = []
    private var nextStep: Instant?
    /// An extra pause that grows with each round, so that an idle node does not read the same few files all day.
    private var restMs: UInt64 = 0
    /// The files that were checked since the last one was added.
    private var checked = 0

    /// Each run of a node starts at another file, so that restarts leave none unchecked.
    init(seed: UInt64) { cursor = BlobDigest(bytes: Array(repeating: UInt8(truncatingIfNeeded: seed), count: 32)) }

    var wake: Instant? { nextStep?.advanced(milliseconds: restMs) }

    mutating func finish(_ digest: BlobDigest) { running.remove(digest) }

    mutating func noteNewFile() {
        (checked, restMs) = (0, 0)
    }

    /// The files to check now.
    mutating func next(in table: BlobTable, now: Instant) -> [BlobDigest] {
        if let wake, now < wake { return [] }
        var (due, bytes) = ([BlobDigest](), 0)
        if wake != nil, running.isEmpty {
            let count = min(Self.filesPerStep, table.count)
            let rest = table.page(after: cursor, limit: count)
            for entry in rest + table.page(after: nil, limit: count - rest.count) {
                guard bytes / Self.bytesPerMs < Self.pauseMs else { break }
                cursor = entry.digest
                if entry.hasFile { due.append(entry.digest) }
                bytes += entry.size
            }
            running = Set(due)
            checked += due.count
            let rounds = UInt64(checked / max(table.count, 1))
            let isRoundOver = checked % max(table.count, 1) < due.count
            restMs = isRoundOver ? min(rounds * rounds * 1_000, Self.longestRestMs) : 0
        }
        nextStep =
            table.count == 0 ? nil : now.advanced(milliseconds: max(Self.pauseMs, UInt64(bytes / Self.bytesPerMs)))
        return due
    }
}
