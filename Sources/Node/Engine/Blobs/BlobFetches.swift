import CRDT
import Gossip

/// Schedules the transfers of blobs from peers.
///
/// No node knows which peers have a blob. A *round* therefore tries them one after another, starting with the writer of
/// the reference, until one sends it. After a round without success, the next one follows a pause that doubles.
/// A slow peer is abandoned for the next one. If none is faster, the round starts again with a lower minimum rate.
///
///     add ──► queued ──► running ──► (arrived)
///               ▲  ▲───────┘ │ no peer is left
///               └── paused ◄─┘
struct BlobFetches: Sendable {
    /// The number of concurrent background transfers. As many again are reserved for those that a client waits for.
    static let concurrency = 8
    /// Half of the reserved transfers refuse larger blobs, so that those cannot block small ones.
    private static let largeBytes = 8 << 20
    /// The first `FetchLimits.windowMs` of a round, and the factor by which it grows.
    private static let firstWindowMs: UInt64 = 5_000, windowGrowth: UInt64 = 4
    private static let firstPauseMs: UInt64 = 250, longestPauseMs: UInt64 = 60_000

    struct Source: Sendable {
        let node: ReplicaID
        let address: Address
    }

    /// A round that has not brought the blob.
    struct Miss: Sendable {
        let digest: BlobDigest
        let startedAt: Instant
        /// `notFound` only if all peers that were tried have said so.
        var failure: BlobFailure
    }

    private struct Fetch: Sendable {
        enum Phase: Equatable, Sendable { case queued, running, paused(until: Instant) }

        var phase = Phase.queued
        var writer: ReplicaID?
        var isUrgent = false, isLarge = false
        var pauseMs = firstPauseMs
        /// The progress of the current round.
        var startedAt: Instant?, tried: [ReplicaID] = [], failure = BlobFailure.notFound
        var windowMs = firstWindowMs, hasSlowSource = false
    }

    private struct Timer: Comparable, Sendable {
        let at: Instant
        let digest: BlobDigest
        static func < (a: Self, b: Self) -> Bool { (a.at, a.digest) < (b.at, b.digest) }
    }

    private var fetches: [BlobDigest: Fetch] = [:]
    /// These may also list fetches that have ended or changed their phase.
    private var urgent: ArraySlice<BlobDigest> = [], large: ArraySlice<BlobDigest> = []
    private var background: ArraySlice<BlobDigest> = [], timers = Heap<Timer>()
    private var running = 0
    /// The running transfers that accept a blob of any size.
    private var unrestricted: Set<BlobDigest> = []

    private var hasRoomForLarge: Bool { unrestricted.count < 3 * Self.concurrency / 2 }

    var wake: Instant? { timers.min?.at }
    var digests: [BlobDigest] { fetches.keys.sorted() }

    /// Fetches a blob in the background, unless that is already scheduled. An earlier hint outranks `writer`.
    mutating func add(_ digest: BlobDigest, writer: ReplicaID?) {
        if let scheduled = fetches[digest] {
            fetches[digest]?.writer = scheduled.writer ?? writer
            return
        }
        fetches[digest] = Fetch(writer: writer)
        background.append(digest)
    }

    /// Fetches a blob ahead of the background transfers. `holder` is a peer that probably has it.
    mutating func hurry(_ digest: BlobDigest, holder: ReplicaID? = nil, bytes: UInt64 = 0) {
        var fetch = fetches[digest] ?? Fetch()
        fetch.writer = holder ?? fetch.writer
        let wasUrgent = exchange(&fetch.isUrgent, with: true)
        if bytes > Self.largeBytes { fetch.isLarge = true }
        fetches[digest] = fetch
        if fetch.phase != .running, !wasUrgent { enqueue(digest) }
    }

    /// Ends a pause, because a peer may have the blob now.
    mutating func retry(_ digest: BlobDigest) {
        fetches[digest]?.pauseMs = Self.firstPauseMs
        if case .paused? = fetches[digest]?.phase { enqueue(digest) }
    }

    /// Drops a fetch, unless it is running or a client waits for it.
    mutating func cancel(_ digest: BlobDigest) {
        if let fetch = fetches[digest], fetch.phase != .running, !fetch.isUrgent { fetches[digest] = nil }
    }

    private mutating func enqueue(_ digest: BlobDigest) {
        fetches[digest]?.phase = .queued
        guard let fetch = fetches[digest], fetch.isUrgent else { return background.append(digest) }
        if fetch.isLarge { large.append(digest) } else { urgent.append(digest) }
    }

    /// Takes the result of a transfer; nil for a success.
    mutating func finish(_ digest: BlobDigest, _ failure: BlobFailure?, now: Instant) -> Miss? {
        guard fetches[digest]?.phase == .running else { return nil }
        running -= 1
        unrestricted.remove(digest)
        guard let failure else {
            fetches[digest] = nil
            return nil
        }
        switch failure {
        case .notFound: break
        case .unreachable: fetches[digest]?.failure = failure
        // An unreachable peer may have a readable copy.
        case .keyMissing: if fetches[digest]?.failure == .notFound { fetches[digest]?.failure = failure }
        case .tooSlow: fetches[digest]?.hasSlowSource = true
        case .tooLarge:
            fetches[digest]?.isLarge = true
            fetches[digest]?.tried.removeLast()
        case .diskFull, .failed:
            // Another peer is no remedy for this node's disk.
            fetches[digest]?.failure = failure
            return endRound(digest, now: now)
        }
        enqueue(digest)
        return nil
    }

    private mutating func endRound(_ digest: BlobDigest, now: Instant) -> Miss {
        let fetch = fetches[digest] ?? Fetch()
        // Many lost blobs must not keep the peers busy, so all rounds together stay below 100 a second.
        let longest = max(Self.longestPauseMs, 10 * UInt64(fetches.count))
        let until = now.advanced(milliseconds: fetch.pauseMs)
        fetches[digest] = Fetch(
            phase: .paused(until: until), writer: fetch.writer, pauseMs: min(2 * fetch.pauseMs, longest))
        timers.insert(Timer(at: until, digest: digest))
        return Miss(digest: digest, startedAt: fetch.startedAt ?? now, failure: fetch.failure)
    }

    enum Step {
        case start(BlobJob)
        case missed(Miss)
    }

    /// The next thing to do; nil if nothing is due, or enough transfers are running.
    mutating func next(from sources: [Source], now: Instant) -> Step? {
        while let timer = timers.min, timer.at <= now {
            timers.removeMin()
            if fetches[timer.digest]?.phase == .paused(until: timer.at) { enqueue(timer.digest) }
        }
        while let digest = dequeue() {
            guard var fetch = fetches[digest], fetch.phase == .queued else { continue }
            if fetch.hasSlowSource, sources.allSatisfy({ fetch.tried.contains($0.node) }) {
                (fetch.tried, fetch.hasSlowSource) = ([], false)
                fetch.windowMs *= Self.windowGrowth
            }
            let untried = sources.filter { !fetch.tried.contains($0.node) }
            guard !untried.isEmpty else { return .missed(endRound(digest, now: now)) }
            let source = untried.first { $0.node == fetch.writer } ?? untried[Int(digest.firstByte) % untried.count]
            (fetch.phase, fetch.startedAt) = (.running, fetch.startedAt ?? now)
            fetch.tried.append(source.node)
            fetches[digest] = fetch
            running += 1
            let limits = FetchLimits(maximumBytes: hasRoomForLarge ? .max : Self.largeBytes, windowMs: fetch.windowMs)
            if hasRoomForLarge { unrestricted.insert(digest) }
            return .start(.fetch(digest, from: source.address, limits))
        }
        if fetches.isEmpty { self = BlobFetches() }
        return nil
    }

    private mutating func dequeue() -> BlobDigest? {
        guard running < 2 * Self.concurrency else { return nil }
        if hasRoomForLarge, let digest = large.popFirst() { return digest }
        if let digest = urgent.popFirst() { return digest }
        return running < Self.concurrency ? background.popFirst() : nil
    }
}
