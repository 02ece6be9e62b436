import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Decides which events stay in memory, and when publishers are refused (docs/reference/retention.md).
///
/// The service tracks two kinds of events: those in the log whose policy has limits or a share of the reserve, and those
/// that it has kept when the log evicted their block. A `Sweep` visits them newest first, and applies all limits.
///
/// Each node decides for itself, from replicated policies and replicated progress. One node also records each
/// deletion in the log, and counts and announces dropped events.
package struct Retention: Service, ~Copyable {
    package static let declarations = Declarations(limits: limits.map(\.value), evictsBlocks: true)

    /// The number of events that one event loop iteration tracks, evicts or sweeps.
    private static let eventsPerTurn = 4_096
    /// The pause between sweeps is at least `pauseMs`, and grows with their size so that they use about 1 % of a core.
    private static let pauseMs: UInt64 = 20, eventsPerPauseMs = 100
    /// The longest wait for an event to expire, in case the wall clock is changed.
    private static let longestWaitMs: UInt64 = 60_000

    /// An event in memory that needs decisions.
    struct Tracked: Sendable {
        enum Demand: Equatable, Sendable {
            case unknown
            /// No consumer has ever been due to get the event, or all have finished it.
            case none, finished
            case pending(Consumer)
        }

        let position: Int
        var rule: Int
        /// `log`, `pinned` or `reserved`, as of the last sweep. Check that the event is still held.
        var place = EventPlace.log
        var demand = Demand.unknown
        /// Since when the event has exceeded its consumer's share of the memory.
        var overShareSince: Instant?
    }

    /// The tracked events that the log has evicted, and those that it has not. Both are in the order of their positions.
    private var kept: [Tracked] = []
    private var inLog: ArraySlice<Tracked> = []
    /// Positions before this one have been considered for `inLog`.
    private var trackedThrough = 0
    private var policyVersion = -1
    /// The rule of each address, and whether each rule's events are tracked.
    private var rules = AddressCache<Int>()
    private var isTracked: [Bool] = []
    /// The kinds of events that may be tracked, besides those on system topics.
    private var trackedKinds: EventKinds = []
    private var sweep: Sweep?
    private var spill: Spill?
    /// The backlogs that the last sweep has found full.
    private var ownBacklogs: [FullBacklog] = []
    private var overflows = Overflows()
    /// `Spill.stuck` of the last spill.
    private var stuck: Set<Consumer> = []
    /// The result of the last sweep, and the bytes that were tracked since it began.
    private var last = Sweep.Totals()
    private var newBytes = 0
    /// `Sweep.fullestLimit` of the last sweep.
    private var fullest: (used: Int, limit: Int)?
    private var sweepDue: Instant?
    private var mayResweep = Instant(microseconds: 0)
    /// Whether the last sweep could not delete by age, and is repeated as soon as the node may.
    private var hasIgnoredAge = false
    /// Drops that could not be announced yet.
    var unreported: [Consumer: Int] = [:]
    private var deleted = 0, spilled = 0
    package private(set) var followedEvents: EventKinds = []
    /// When `manageMemory` is due.
    private var wake: Instant?
    private var recordsDue: Instant?
    /// The number of records under each of `limits`; nil if they have to be counted.
    private var recordCounts: [Int]?

    package init() {}

    package static let interests = Interests(occurrences: [.history])

    /// Every write can fill a block of the log, or add an event to track.
    package var followsEverything: Bool { true }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .everything:
            scheduleSweep(at: mayResweep)
            (overflows.isStale, recordCounts) = (true, nil)
        case .document(.retention, _): recordCounts = nil
        // A consumer may have lost the right to refuse publishers.
        case .document(.access, _) where last.hasPending: scheduleSweep(at: mayResweep)
        case .document(.overflow, _): overflows.isStale = true
        case .document(let kind, _) where last.hasPending && Consumer.Kind(rawValue: kind.rawValue) != nil:
            scheduleSweep(at: mayResweep)
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .eventsDeleted: scheduleSweep(at: mayResweep)
        case .membersChanged: overflows.isStale = true
        case .archiveConfirmed(let entries): spill?.confirm(entries, tx)
        case .backlogsDropped(let drops):
            for drop in drops where Sweep.reportsArchivedDeletion(in: drop.log, tx) {
                unreported[Consumer(group: drop.group, tx), default: 0] += drop.count
            }
        default: break
        }
    }

    private mutating func scheduleSweep(at time: Instant) { sweepDue = .earliest(sweepDue, time) }

    package static let background: [BackgroundWork<Self>] = [
        .index { $0.trackNewEvents($1) },
        .serve(wake: { $0.wake }) { $0.manageMemory(&$1) },
        .record(wake: { $0.recordsDue }) { $0.record(&$1) },
    ]

    private mutating func trackNewEvents(_ tx: borrowing Transaction) {
        if recordCounts == nil { recordCounts = Self.limits.map { tx.documents.fieldCount(of: $0.key) } }
        if policyVersion != tx.retention.rules.policyVersion { reclassify(tx) }
        track(through: min(tx.events.index.end, trackedThrough + Self.eventsPerTurn), tx)
    }

    /// Evicts and sweeps. The sweep applies `RetentionView.enforcedPolicies`, which depend on the node's mode.
    private mutating func manageMemory(_ tx: inout Transaction) {
        if tx.retention.evictableBlock != nil { _ = Consumers.with(&tx) { evict(&$0, &$1) } }
        if newBytes > last.bytes / 8 + (64 << 10) { scheduleSweep(at: tx.now) }
        if hasIgnoredAge, tx.cluster.clockDoubtMs == nil { scheduleSweep(at: mayResweep) }
        if sweep == nil, let due = sweepDue, due <= tx.now, trackedThrough == tx.events.index.end || newBytes > 0 {
            (sweepDue, newBytes, hasIgnoredAge) = (nil, 0, false)
            if kept.isEmpty, inLog.isEmpty {
                finish(Sweep(after: last, stuck: stuck, tx), &tx)
            } else {
                sweep = Sweep(after: last, stuck: stuck, tx)
            }
        }
        if sweep != nil, Consumers.with(&tx, { continueSweep(&$0, $1) }) == true, let done = sweep.take() {
            finish(done, &tx)
        }
        if overflows.isStale {
            overflows.read(&tx)
            tx.retention.refuse(ownBacklogs + overflows.ofPeers)
        }
        let hasMore =
            sweep != nil || trackedThrough + Self.eventsPerTurn / 2 < tx.events.index.end
            || tx.retention.evictableBlock != nil
        let soon = tx.now.advanced(milliseconds: 1)
        wake = hasMore ? soon : sweepDue.map { max($0, soon) }
    }

    /// Tells the other nodes about spilled and dropped events, and about backlogs that exceed this node's memory.
    private mutating func record(_ tx: inout Transaction) {
        if spill != nil {
            continueSpill(&tx)
            wake = .earliest(wake, sweepDue.map { max($0, tx.now.advanced(milliseconds: 1)) })
        }
        if overflows.isUnwritten { overflows.write(&tx) }
        if !unreported.isEmpty { reportDrops(&tx) }
        let pauseMs: UInt64? = spill?.isWaiting == false ? 1 : overflows.isUnwritten ? 1_000 : nil
        recordsDue = pauseMs.map { tx.now.advanced(milliseconds: $0) }
    }

    // MARK: - Tracking

    /// Starts over after the policies have changed.
    private mutating func reclassify(_ tx: borrowing Transaction) {
        policyVersion = tx.retention.rules.policyVersion
        (inLog, trackedThrough, rules, sweep, last) = (
            [], tx.events.positions.lowerBound, AddressCache(), nil, Sweep.Totals()
        )
        (ownBacklogs, overflows.isStale) = ([], true)
        for at in kept.indices { kept[at].rule = Self.rule(at: kept[at].position, tx) }
        isTracked = tx.retention.rules.all.map { $0.policy.hasLimits || Self.isReserved($0, tx) }
        trackedKinds = []
        for (rule, isTracked) in zip(tx.retention.rules.all, isTracked) where isTracked {
            for kind in EventKind.allCases
            where rule.pattern.applies(to: kind) && !(kind == .bus && rule.pattern.isSystem) {
                trackedKinds.insert(EventKinds(kind))
            }
        }
        // An operator's limits are enforced as events arrive. The built-in ones are long, and can wait for other work.
        followedEvents = []
        for rule in tx.retention.rules.all where rule.isStored && rule.policy.hasLimits {
            for kind in EventKind.allCases where rule.pattern.applies(to: kind) {
                followedEvents.insert(EventKinds(kind))
            }
        }
        if !kept.isEmpty || fullest?.used ?? 0 > 0 { scheduleSweep(at: tx.now) }
    }

    private static func rule(at position: Int, _ tx: borrowing Transaction) -> Int {
        tx.retention.withAddress(at: position) { tx.retention.rules.index($0, $1) } ?? 0
    }

    /// Whether a rule's events stay in memory, in the reserve, when the log evicts them. Without an archive, that
    /// includes every topic with a policy of its own.
    static func isReserved(_ rule: RetentionRules.Rule, _ tx: borrowing Transaction) -> Bool {
        !rule.policy.untilAcknowledged
            && (rule.isProtected || rule.isStored && rule.topic != ">" && tx.retention.archivedThrough == nil)
    }

    private mutating func track(through end: Int, _ tx: borrowing Transaction) {
        guard trackedThrough < end else { return }
        for position in tx.events.index.positions(in: trackedThrough..<end, ofSystemTopicsOr: trackedKinds) {
            guard let rule = tx.retention.classify(position, &rules, { tx.retention.rules.index($0, $1) }),
                isTracked[rule]
            else { continue }
            inLog.append(Tracked(position: position, rule: rule))
            let policy = tx.retention.rules.all[rule].policy
            if policy.maxBytes != nil || policy.untilAcknowledged {
                newBytes += tx.events.byteCount(at: position)
                scheduleSweep(at: mayResweep)
            } else if let ageMs = policy.maxAgeMs {
                let dueMs = tx.wallMs(of: tx.events.stamp(at: position)) + ageMs + 1
                scheduleSweep(at: max(mayResweep, time(atMs: dueMs, tx)))
            }
        }
        trackedThrough = end
    }

    private func time(atMs dueMs: UInt64, _ tx: borrowing Transaction) -> Instant {
        tx.now.advanced(milliseconds: min(dueMs - min(dueMs, tx.nowMs), Self.longestWaitMs))
    }

    // MARK: - Evicting

    /// Lets the log evict its overdue blocks, and keeps the pending and reserved events among them.
    private mutating func evict(_ consumers: inout Consumers, _ tx: inout Transaction) {
        var budget = Self.eventsPerTurn
        while budget > 0, let block = tx.retention.evictableBlock {
            track(through: block.upperBound, tx)
            let first = kept.count
            for position in block {
                let tracked = inLog.first?.position == position ? inLog.removeFirst() : nil
                guard tx.events.holds(position) else { continue }
                let consumer = consumers.find(position, tx).waiting.first
                let isReserved = tracked.map { Self.isReserved(tx.retention.rules.all[$0.rule], tx) } ?? false
                let place = EventPlace.evicted(isPending: consumer != nil, isReserved: isReserved)
                guard place.isKept else { continue }
                kept.append(
                    Tracked(
                        position: position, rule: tracked?.rule ?? Self.rule(at: position, tx), place: place,
                        demand: consumer.map { .pending($0) } ?? .unknown))
                newBytes += tx.events.byteCount(at: position)
            }
            tx.retention.evictBlock(keeping: kept[first...].map(\.position))
            if kept.count > first { scheduleSweep(at: mayResweep) }
            budget -= block.count
        }
        // A slice does not free the elements that were removed from its front.
        if inLog.startIndex > inLog.count { inLog = Array(inLog)[...] }
    }

    // MARK: - Sweeping

    /// Visits the next events. Returns true if none is left.
    private mutating func continueSweep(_ consumers: inout Consumers, _ tx: borrowing Transaction) -> Bool {
        guard var current = sweep.take() else { return true }
        defer { sweep = current }
        var budget = Self.eventsPerTurn
        for at in (inLog.startIndex..<inLog.partitionPoint { $0.position >= current.end }).reversed().prefix(budget) {
            current.visit(&inLog[at], &consumers, tx)
            budget -= 1
        }
        for at in (0..<kept.partitionPoint { $0.position >= current.end }).reversed().prefix(budget) {
            current.visit(&kept[at], &consumers, tx)
            budget -= 1
        }
        return budget > 0
    }

    private mutating func finish(_ done: Sweep, _ tx: inout Transaction) {
        tx.retention.release(done.released)
        note(done.losses, &tx)
        if !done.deleted.isEmpty {
            tx.retention.recordDeletion(of: done.deletionsToRecord(tx), dropped: done.droppedPositions)
        }
        tx.retention.delete(done.deleted)
        (ownBacklogs, overflows.own) = (done.backlogs(tx) + done.overdrawnOwners, done.overflows)
        tx.retention.refuse(ownBacklogs + overflows.ofPeers)
        tx.retention.report(done.usage)
        if done.hasRemovals {
            kept.removeAll { !tx.events.holds($0.position) }
            inLog.removeAll { !tx.events.holds($0.position) }
        }
        // The shares of memory were computed from the last sweep. Check again if they no longer fit.
        mayResweep = tx.now.advanced(
            milliseconds: Self.pauseMs + UInt64((kept.count + inLog.count) / Self.eventsPerPauseMs))
        if done.isOverLimit, done.totals != last { scheduleSweep(at: mayResweep) }
        // Progress that arrived during the sweep was ignored if nothing was pending before.
        if done.totals.hasPending, !last.hasPending { scheduleSweep(at: mayResweep) }
        (last, hasIgnoredAge) = (done.totals, done.ignoresAge)
        let toSpill = done.toSpill
        if spill == nil, !toSpill.isEmpty { spill = Spill(toSpill) }
        stuck.formIntersection(toSpill.keys)
        // The archive reports the size of backlogs with a delay, and a failed spill is retried.
        if done.isProvisional || !stuck.isEmpty { scheduleSweep(at: tx.now.advanced(milliseconds: 1_000)) }
        let level = done.fullestLimit
        fullest = level
        // No event in memory causes a sweep when a backlog on disk shrinks, but its warning has to end.
        if done.hasArchivedBacklogs, level.used > level.limit / 2 {
            scheduleSweep(at: tx.now.advanced(milliseconds: 5_000))
        }
        deleted += done.deleted.count
        unreported.merge(done.dropped, uniquingKeysWith: +)
        if let dueMs = done.nextExpiryMs { scheduleSweep(at: time(atMs: dueMs, tx)) }
        sweepDue = sweepDue.map { max($0, mayResweep) }
    }

    private mutating func note(_ losses: Losses, _ tx: inout Transaction) {
        if !losses.groups.isEmpty { _ = Consumers.with(&tx) { $0.forget(losses, &$1) } }
        unreported.merge(losses.counts, uniquingKeysWith: +)
    }

    private mutating func continueSpill(_ tx: inout Transaction) {
        spill?.advance(&tx)
        if let losses = spill?.takeLosses() { note(losses, &tx) }
        guard spill?.isDone == true, let done = spill.take() else { return }
        if done.releasedCount > 0 || done.stuck != stuck { scheduleSweep(at: mayResweep) }
        // The missing entries may arrive from a peer.
        if done.hasUnmarked { scheduleSweep(at: tx.now.advanced(milliseconds: 1_000)) }
        stuck = done.stuck
        spilled += done.releasedCount
    }

    mutating func reportDrops(_ tx: inout Transaction) {
        let drops = exchange(&unreported, with: [:]).sorted { $0.key < $1.key }
        _ = Consumers.with(&tx) { consumers, tx in
            for (consumer, count) in drops {
                do throws(NodeError) { try consumers.report(dropped: count, for: consumer, &tx) } catch {
                    tx.report(
                        error,
                        while:
                            "announcing \(count) dropped events of the \(consumer.kind.rawValue) \(consumer.name.shown)"
                    )
                }
            }
        }
    }

    /// Checks the lists as a whole, and one event of each, which changes with the time.
    package func checkInvariants(_ tx: borrowing Transaction) {
        precondition(
            tx.retention.keptCount <= kept.count,
            "\(tx.retention.keptCount) events are kept in memory, but sweeps visit only \(kept.count)")
        precondition(
            tx.retention.archivedThrough != nil || spill == nil && spilled == 0,
            "a node without an archive has spilled \(spilled) pending events, or is about to")
        let (turn, start) = (Int(truncatingIfNeeded: tx.now.microseconds >> 1), tx.events.positions.lowerBound)
        if !kept.isEmpty {
            let at = turn % kept.count
            let next = at + 1 < kept.count ? kept[at + 1].position : start
            precondition(
                kept[at].place.isKept && kept[at].position < next,
                "the kept event at \(kept[at].position) is \(kept[at].place), and is followed by \(next)")
        }
        if !inLog.isEmpty {
            let at = inLog.startIndex + turn % inLog.count
            let next = at + 1 < inLog.endIndex ? inLog[at + 1].position : trackedThrough
            precondition(
                inLog[at].place == .log && start <= inLog[at].position && inLog[at].position < next,
                "the event at \(inLog[at].position) is \(inLog[at].place), and should be in \(start)..<\(next)")
        }
    }

    package func levels(_ settings: NodeSettings) -> [Level] {
        let (used, limit) = fullest ?? (0, settings.replication.retention.bytes)
        let remedy =
            "let the consumers catch up, delete unused queue groups (`hypha groups` shows their backlogs), or raise "
            + "the retention policy's max_bytes, --log-bytes or --history-bytes"
        return [Level(name: "backlog_bytes", used: used, limit: limit, remedy: remedy)]
            + zip(Self.limits, recordCounts ?? []).map { $0.value.level(used: $1, settings) }
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("pinned_bytes", "Memory for pending events that the log has evicted.", last.pinned.total)
        out.gauge(
            "reserved_bytes", "Memory for events that their policy keeps after the log has evicted them.",
            last.reserved.total)
        out.counter("spilled_total", "Pending events that have left the memory because an archive holds them.", spilled)
        out.counter("retention_deleted_total", "Events in memory that a retention policy has deleted.", deleted)
    }
}
