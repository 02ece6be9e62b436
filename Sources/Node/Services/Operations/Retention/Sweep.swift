import CRDT
import Engine
import Gossip
import JSON

/// One pass over the tracked events, from the newest to the oldest. An event is over a size limit if it and the newer
/// ones exceed it.
struct Sweep: Sendable {
    /// The memory that a kept event needs besides its bytes.
    private static let overheadBytes = 256
    /// The size of a group's pinned events at which it starts to spill, and the bytes that publishers can add meanwhile.
    private static let spillBytes = 8 << 20, toleranceBytes = 32 << 20

    struct Totals: Equatable, Sendable {
        /// The kept events: pending ones by consumer, and the others by rule.
        var pinned = BacklogShares(), reserved = FairShares<Int>()
        /// For each rule with `max_bytes`: the size of its pending events in memory.
        var pending: [Int: FairShares<Owner>] = [:]
        /// The size of all tracked events.
        var bytes = 0
        var hasPending = false
    }

    /// A consumer's pending events under one rule.
    private struct Backlog: Hashable, Sendable {
        let consumer: Consumer
        let rule: Int
    }

    /// Events from this position on have been visited.
    private(set) var end = Int.max
    private(set) var totals = Totals()
    private(set) var usage: [RuleUsage]
    /// The events to drop from memory, and those to delete for good.
    private(set) var released: [Int] = [], deleted: [Int] = []
    private(set) var hasRemovals = false
    /// The pending events among `deleted` that this node has to announce.
    private(set) var dropped: [Consumer: Int] = [:]
    /// The pending events among `released`.
    private(set) var losses = Losses()
    /// The events among `deleted` that a policy has dropped, and those that this node has dropped for lack of memory.
    private(set) var droppedPositions: Set<Int> = []
    private var ownDrops: Set<Int> = []
    /// Whether an event waits for another node to drop it.
    private var isWaitingToDrop = false
    /// Whether an event is pending for a consumer that may not exist (`Consumers.isPresumed`).
    private var hasPresumed = false
    private(set) var nextExpiryMs: UInt64?
    private let last: Totals
    private let pinnedLimit: Int, pinnedEvents: Int, reserveLimit: Int
    private let policies: [RetentionPolicy]
    private let isReserved: [Bool]
    /// The rules of which an event has left the reserve for the archive. Older ones follow even if they are small enough
    /// to stay, because readers search the archive only before the first event in memory.
    private var overflowed: Set<Int> = []
    /// The wall time; nil while the clock cannot be trusted.
    private let nowMs: UInt64?
    /// By rule: the size of the events so far.
    private var sizes: [Int]
    /// The part of `Totals.pending` that is not archived yet.
    private var unarchived: [Int: FairShares<Owner>] = [:]
    /// The events to refuse for a backlog that is past a limit.
    private var filters: [Backlog: Filter] = [:]
    /// Those among them that exceed their share of the memory, rather than their rule's `max_bytes`.
    private var pinning: [Backlog: Overflow] = [:]

    /// By group: the kept events that could be read from the archive instead, newest first.
    private var spillable: [Consumer: [Int]] = [:]
    /// `Spill.stuck` of the last spill.
    private let stuck: Set<Consumer>
    /// The size of each group's events in the archive, by rule and as its share of `archiveLimit`.
    private var archivedBytes: [Backlog: Int] = [:]
    private var archived = BacklogShares()
    /// Backlogs may fill half of the archive. Nil for a node without one.
    private let archiveLimit: Int?
    private let untalliedBytes: Int

    init(after last: Totals, stuck: Set<Consumer>, _ tx: borrowing Transaction) {
        (self.last, self.stuck) = (last, stuck)
        archiveLimit = tx.retention.archivedThrough == nil ? nil : tx.retention.archiveLimit / 2
        untalliedBytes = tx.retention.untalliedBytes
        for (name, rules) in tx.retention.heldBytes {
            let group = Consumer(group: name, tx)
            for (rule, bytes) in rules {
                archivedBytes[Backlog(consumer: group, rule: rule)] = bytes
                archived.add(bytes, to: group)
            }
        }
        // A full disk must not drop pending events, so this limit is the configured one.
        pinnedLimit = tx.settings.replication.retention.bytes
        pinnedEvents = tx.settings.replication.retention.entries
        reserveLimit = tx.retention.logLimit / 4
        policies = tx.retention.enforcedPolicies
        isReserved = tx.retention.rules.all.map { Retention.isReserved($0, tx) }
        nowMs = tx.cluster.clockDoubtMs == nil ? tx.nowMs : nil
        usage = Array(repeating: RuleUsage(), count: policies.count)
        sizes = Array(repeating: 0, count: policies.count)
    }

    /// Whether the node's mode has kept this sweep from deleting by age.
    var ignoresAge: Bool { nowMs == nil }

    var isOverLimit: Bool { totals.pinned.total > pinnedLimit || totals.reserved.total > reserveLimit }

    /// Whether the result can change without any new event or progress.
    var isProvisional: Bool {
        !filters.isEmpty || isWaitingToDrop || hasPresumed || untalliedBytes > 0 && !spillable.isEmpty
    }

    /// The fullest of the limits on pending events: the memory, the archive, and `max_bytes` of the policies that refuse.
    var fullestLimit: (used: Int, limit: Int) {
        var archivedByRule: [Int: Int] = [:]
        for (backlog, bytes) in archivedBytes { archivedByRule[backlog.rule, default: 0] += bytes }
        var all = [(used: totals.pinned.total, limit: pinnedLimit)]
        // A full disk lowers the limit below the backlogs that are already there.
        if let archiveLimit, archived.total > 0 { all.append((archived.total, max(archiveLimit, archived.total))) }
        for (rule, policy) in policies.enumerated() where policy.whenFull == .refuse {
            guard let limit = policy.maxBytes else { continue }
            let withArchive = (unarchived[rule]?.total ?? 0) + archivedByRule[rule, default: 0]
            all.append((max(totals.pending[rule]?.total ?? 0, withArchive), limit))
        }
        return all.max { Double($0.used) * Double($1.limit) < Double($1.used) * Double($0.limit) } ?? all[0]
    }

    var hasArchivedBacklogs: Bool { archived.total > 0 }

    /// The events to spill, by group. A group starts early, so that it is done before its share of the memory is full.
    var toSpill: [Consumer: [Int]] {
        spillable.filter { group, positions in
            let isLarge =
                totals.pinned[group]
                > min(Self.spillBytes, totals.pinned.allowance(of: group, limit: pinnedLimit) / 2)
                || positions.count > pinnedEvents / 2
            return isLarge && !isArchiveFull(for: group)
        }
    }

    private func isArchiveFull(for group: Consumer) -> Bool {
        archiveLimit.map {
            archived[group] + untalliedBytes > archived.allowance(of: group, limit: $0)
        } ?? false
    }

    mutating func visit(_ event: inout Retention.Tracked, _ consumers: inout Consumers, _ tx: borrowing Transaction) {
        let (position, rule, policy) = (event.position, event.rule, policies[event.rule])
        end = position
        guard tx.events.holds(position) else { return hasRemovals = true }
        let (bytes, stamp) = (tx.events.byteCount(at: position), tx.events.stamp(at: position))
        sizes[rule] += bytes
        let isOversized = sizes[rule] > policy.maxBytes ?? .max
        let expiryMs = policy.maxAgeMs.map { tx.wallMs(of: stamp) + $0 + 1 }
        let isExpired = expiryMs ?? .max <= nowMs ?? 0
        if let expiryMs, !isExpired {
            nextExpiryMs = min(nextExpiryMs ?? expiryMs, max(expiryMs, tx.nowMs + (nowMs == nil ? 1_000 : 0)))
        }
        let (share, isPastLimit) = (bytes + Self.overheadBytes, isOversized || isExpired)
        let fitsReserve =
            event.place.isKept && isReserved[rule] && !overflowed.contains(rule)
            && totals.reserved[rule] + share <= last.reserved.allowance(of: rule, limit: reserveLimit)
        // A known answer is checked again before the event is removed, because a consumer may have appeared since.
        let isAtRisk = isPastLimit || event.place.isKept && !fitsReserve
        if isAtRisk || event.demand != .unknown || policy.maxBytes != nil || policy.untilAcknowledged {
            update(&event, isAtRisk: isAtRisk, &consumers, tx)
        }
        reassign(&event, isPastLimit: isPastLimit, &consumers, tx)
        let place: EventPlace
        if case .pending(let consumer) = event.demand {
            let backlog = Backlog(consumer: consumer, rule: rule)
            place = visitPending(&event, backlog, isPastLimit: isPastLimit, fitsReserve: fitsReserve, &consumers, tx)
        } else {
            place = event.place.whenIdle(
                policy, isPastLimit: isPastLimit, isFinished: event.demand == .finished, fitsReserve: fitsReserve)
        }
        switch place {
        case .deleted: return delete(position, stamp, rule: isOversized ? rule : nil)
        case .archived:
            if isReserved[rule], archiveLimit != nil { overflowed.insert(rule) }
            hasRemovals = true
            return released.append(position)
        case .reserved: totals.reserved.add(share, to: rule)
        case .log, .pinned: break
        }
        event.place = place
        totals.bytes += bytes
        if position >= tx.retention.archivedThrough ?? .max { usage[rule].unarchivedBytes += bytes }
    }

    private func update(
        _ event: inout Retention.Tracked, isAtRisk: Bool, _ consumers: inout Consumers, _ tx: borrowing Transaction
    ) {
        switch event.demand {
        case .pending(let consumer): if consumers.isStillWaiting(consumer, for: event.position, tx) { return }
        case .none, .finished: if !isAtRisk { return }
        case .unknown: break
        }
        let (waiting, hasAny) = consumers.find(event.position, tx)
        event.demand = waiting.first.map { .pending($0) } ?? (hasAny ? .finished : .none)
    }

    /// The bytes by which a consumer would exceed its share of the memory if it pinned the event at a position.
    private func excess(of consumer: Consumer, pinning position: Int, _ tx: borrowing Transaction) -> Int {
        totals.pinned[consumer] + tx.events.byteCount(at: position) + Self.overheadBytes
            - last.pinned.allowance(of: consumer, limit: pinnedLimit)
    }

    /// An event is charged to only one of its consumers. Before that one gives it up, this charges it to another that
    /// may refuse publishers, or to one of another owner that has space. So one owner's backlog costs no other an event.
    private func reassign(
        _ event: inout Retention.Tracked, isPastLimit: Bool, _ consumers: inout Consumers, _ tx: borrowing Transaction
    ) {
        let (position, mayRefuse) = (event.position, policies[event.rule].whenFull == .refuse)
        guard case .pending(let current) = event.demand,
            isPastLimit || event.place.isKept && excess(of: current, pinning: position, tx) > 0,
            !mayRefuse || consumers.refusal(of: position, for: current, tx) == nil
        else { return }
        let heir = consumers.find(position, tx).waiting.first {
            mayRefuse && consumers.refusal(of: position, for: $0, tx) != nil
                || $0.owner != current.owner && excess(of: $0, pinning: position, tx) <= 0
        }
        if let heir { event.demand = .pending(heir) }
    }

    /// Whether a pending event exceeds its owner's share of the policy's `max_bytes`.
    private mutating func isOversized(_ backlog: Backlog, at position: Int, _ tx: borrowing Transaction) -> Bool {
        let (rule, owner, bytes) = (backlog.rule, backlog.consumer.owner, tx.events.byteCount(at: position))
        guard let limit = policies[rule].maxBytes else { return false }
        // The archive's figure includes the events that are also in memory, and lags behind them.
        if position >= tx.retention.archivedThrough ?? .max {
            unarchived[rule, default: FairShares()].add(bytes, to: owner)
        }
        let inMemory = (totals.pending[rule]?[owner] ?? 0) + bytes
        let withArchive = (unarchived[rule]?[owner] ?? 0) + archivedBytes[backlog, default: 0]
        return max(inMemory, withArchive) > last.pending[rule]?.allowance(of: owner, limit: limit) ?? limit
    }

    /// Applies the limits to a pending event, counts it, and returns its next place.
    private mutating func visitPending(
        _ event: inout Retention.Tracked, _ backlog: Backlog, isPastLimit: Bool, fitsReserve: Bool,
        _ consumers: inout Consumers,
        _ tx: borrowing Transaction
    ) -> EventPlace {
        let (position, isKept) = (event.position, event.place.isKept)
        let (consumer, policy, bytes) = (backlog.consumer, policies[backlog.rule], tx.events.byteCount(at: position))
        let share = bytes + Self.overheadBytes
        let maySpill = isKept && policy.whenFull == .refuse && consumers.maySpill(position, of: consumer, tx)
        if maySpill { spillable[consumer, default: []].append(position) }
        // A backlog may exceed its share for as long as spilling works, but not without limit if the disk is too slow.
        let tolerance =
            maySpill && !stuck.contains(consumer) && !isArchiveFull(for: consumer)
            ? pinnedLimit + Self.toleranceBytes : 0
        let isOverShare = isKept && excess(of: consumer, pinning: position, tx) > tolerance
        var limits = PendingLimits(isPastLimit: isPastLimit, isBacklogOversized: isOversized(backlog, at: position, tx))
        event.overShareSince = isOverShare ? event.overShareSince ?? tx.now : nil
        if let since = event.overShareSince {
            // Only drops take turns.
            let delayMs = policy.whenFull == .drop ? Self.dropDelayMs(of: tx.events.stamp(at: position), tx) : 0
            limits.memory = .exceeded(isOwnTurn: tx.now.milliseconds(since: since) >= delayMs)
        }
        var refusal: (overflow: Overflow, filter: Filter)?
        let verdict = limits.verdict(policy.whenFull) {
            refusal = consumers.refusal(of: position, for: consumer, tx)
            return refusal != nil
        }
        switch verdict {
        case .keep: break
        case .awaitTurn: isWaitingToDrop = true
        case .refusePublishers:
            filters[backlog] = refusal?.filter
            if isOverShare { pinning[backlog] = refusal?.overflow }
        case .unpin where consumer.kind != .mailbox:
            if fitsReserve { return .reserved }
            losses.add(position, of: consumers.find(position, tx).waiting, tx)
            return .archived
        // A broadcast is deleted, because all nodes must agree on the contents of a mailbox.
        case .drop, .dropHere, .unpin:
            if verdict == .dropHere { ownDrops.insert(position) }
            if verdict == .dropHere || Self.reportsDeletion(of: tx.events.stamp(at: position), tx) {
                for other in consumers.find(position, tx).waiting { dropped[other, default: 0] += 1 }
            }
            if policy.whenFull == .drop { droppedPositions.insert(position) }
            return .deleted
        }
        totals.hasPending = true
        if consumers.isPresumed(consumer, for: position, tx) { hasPresumed = true }
        if policy.maxBytes != nil { totals.pending[backlog.rule, default: FairShares()].add(bytes, to: consumer.owner) }
        if isKept { totals.pinned.add(share, to: consumer) }
        return isKept ? .pinned : .log
    }

    /// `rule` is set if the event exceeds that rule's `max_bytes`, so that its older events in the archive do too.
    private mutating func delete(_ position: Int, _ stamp: HybridTimestamp, rule: Int?) {
        deleted.append(position)
        hasRemovals = true
        if let rule { usage[rule].deletedThrough = max(usage[rule].deletedThrough, stamp.time) }
    }

    /// All nodes delete an event at about the same time. The one that accepted it reports that, or a fixed substitute.
    static func reportsDeletion(of stamp: HybridTimestamp, _ tx: borrowing Transaction) -> Bool {
        let writer = tx.cluster.node(of: stamp.replica)
        return writer == tx.cluster.me
            || !tx.cluster.isPresent(writer) && tx.cluster.presentNodes.min() == tx.cluster.me
    }

    /// Nodes run out of memory at different times, so each drops, counts and records by itself. They take turns, so that the record
    /// of one usually reaches the others before they count the same event.
    private static func dropDelayMs(of stamp: HybridTimestamp, _ tx: borrowing Transaction) -> UInt64 {
        reportsDeletion(of: stamp, tx) ? 0 : 2_000 * UInt64(tx.cluster.presentNodes.count { $0 <= tx.cluster.me })
    }

    /// Like `reportsDeletion`, for events that only nodes with a disk have.
    static func reportsArchivedDeletion(in log: ReplicaID, _ tx: borrowing Transaction) -> Bool {
        let nodes = tx.cluster.presentNodes.filter { $0 == tx.cluster.me || tx.cluster.member($0)?.isDurable == true }
        let writer = tx.cluster.node(of: log)
        return (nodes.contains(writer) ? writer : nodes.min()) == tx.cluster.me
    }

    /// The deleted events that this node has to record in the log. While a member is missing, these are only its own, so that
    /// an isolated node with a wrong clock cannot delete the events of others.
    func deletionsToRecord(_ tx: borrowing Transaction) -> [Int] {
        let isIsolated = tx.cluster.isMemberMissing
        return deleted.filter { position in
            guard tx.events.holds(position) else { return false }
            let stamp = tx.events.stamp(at: position)
            if ownDrops.contains(position) { return true }
            return isIsolated
                ? tx.cluster.node(of: stamp.replica) == tx.cluster.me : Self.reportsDeletion(of: stamp, tx)
        }
    }

    /// The backlogs that exceed this node's memory.
    var overflows: [Overflow] {
        pinning.sorted { ($0.key.consumer, $0.key.rule) < ($1.key.consumer, $1.key.rule) }.map(\.value)
    }

    /// Refusals for the owners who pin more than one backlog can: its share, the tolerance for spilling, and the events
    /// that were still in the log. Without them, an owner could fill one new group or mailbox after another.
    var overdrawnOwners: [FullBacklog] {
        let limit = 3 * min(pinnedLimit, .max / 4) + Self.toleranceBytes
        let overdrawn = overflows.filter { totals.pinned.total(of: $0.consumer.owner) > limit }
        return EventKind.allCases.flatMap { kind in
            var filter = Filter.everySEMPEvent
            filter.kind = kind
            return Set(overdrawn.filter { $0.kind == kind }.map(\.consumer.owner)).sorted().map { owner in
                FullBacklog(
                    filter, rule: nil, sender: owner,
                    "the backlogs of \(owner.name.shown) together exceed \(limit) bytes; let their consumers catch up, "
                        + "delete its queue groups, cancel its executions, or have an operator close the mailboxes "
                        + "that it has filled"
                )
            }
        }
    }

    /// The backlogs for which publishers are refused until the next sweep.
    func backlogs(_ tx: borrowing Transaction) -> [FullBacklog] {
        filters.sorted { ($0.key.consumer, $0.key.rule) < ($1.key.consumer, $1.key.rule) }.map { backlog, filter in
            let (consumer, isPinning) = (backlog.consumer, pinning[backlog] != nil)
            let limit =
                isPinning
                ? "this node's memory for pending events (--log-bytes)"
                    + (isArchiveFull(for: consumer) ? " and their share of its disk (half of --history-bytes)" : "")
                : "max_bytes of the retention policy \(tx.retention.rules.all[backlog.rule].topic.shown)"
            return consumer.backlog(filter, rule: isPinning ? nil : backlog.rule, exceeding: limit)
        }
    }
}
