import Engine

/// Where a node stores an event (docs/internals/archive.md).
///
/// ```
/// log ──▶ pinned ◀──▶ reserved
///  │         │            │
///  ├─────────┴────────────┴──▶ archived
///  └─────────┴────────────┴──▶ deleted
/// ```
///
/// The functions here are the rules of retention. They are pure: `Sweep` and `Retention` gather the facts, and carry out the moves.
/// Only a `Spill` moves an event to `archived` while a consumer that may refuse publishers waits for it, after this
/// node's own archive has confirmed it.
enum EventPlace: Sendable {
    /// In a block of the log. An archive may already have a copy.
    case log
    /// Evicted, and kept in memory because a consumer waits for it.
    case pinned
    /// Evicted, and kept in memory in its policy's share of the reserve.
    case reserved
    /// Out of memory. Only the nodes with an archive still have it.
    case archived
    /// Deleted at every node.
    case deleted

    /// Whether the event is in memory although the log has evicted it.
    var isKept: Bool { self == .pinned || self == .reserved }

    /// The place of an event when the log evicts its block.
    static func evicted(isPending: Bool, isReserved: Bool) -> EventPlace {
        isPending ? .pinned : isReserved ? .reserved : .archived
    }

    /// The next place of an event in memory that no consumer waits for. `isFinished` means that it had consumers.
    func whenIdle(_ policy: RetentionPolicy, isPastLimit: Bool, isFinished: Bool, fitsReserve: Bool) -> EventPlace {
        if isPastLimit || policy.untilAcknowledged && isFinished { return .deleted }
        guard isKept else { return self }
        return fitsReserve ? .reserved : .archived
    }
}

/// The limits that a pending event exceeds, counting the newer events with it.
struct PendingLimits: Sendable {
    enum Verdict: Equatable, Sendable {
        case keep
        /// Keep the event, and refuse new ones for its consumer.
        case refusePublishers
        /// Keep the event for now, because another node has the first turn to drop it.
        case awaitTurn
        /// Drop the event, as all nodes do.
        case drop
        /// Drop the event for lack of memory at this node, which therefore counts and records the drop itself.
        case dropHere
        /// Stop pinning the event, because its consumer may not refuse publishers (`Losses`).
        case unpin
    }

    enum Memory: Equatable, Sendable {
        case fits
        /// The event exceeds its consumer's share. `isOwnTurn` is set once it has done so for this node's delay.
        case exceeded(isOwnTurn: Bool)
    }

    /// Whether the event exceeds its policy's `max_age_ms`, or its `max_bytes` for all events.
    var isPastLimit = false
    /// Whether the pending events of its owner exceed their share of `max_bytes`.
    var isBacklogOversized = false
    var memory = Memory.fits

    /// `canRefuse` tells whether the event's publishers can be refused. It is called only if that matters.
    func verdict(_ whenFull: RetentionPolicy.WhenFull, canRefuse: () -> Bool) -> Verdict {
        switch (whenFull, memory) {
        case (.drop, _) where isPastLimit: .drop
        case (.drop, .fits): .keep
        case (.drop, .exceeded(let isOwnTurn)): isOwnTurn ? .dropHere : .awaitTurn
        case (.refuse, .fits) where !isBacklogOversized: .keep
        case (.refuse, _): canRefuse() ? .refusePublishers : withoutRefusing
        }
    }

    /// Only a policy deletes an event. One that merely exceeds its owner's share of `max_bytes` stays.
    private var withoutRefusing: Verdict { isPastLimit ? .drop : memory == .fits ? .keep : .unpin }
}
