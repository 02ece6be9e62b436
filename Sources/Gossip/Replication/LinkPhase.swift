import CRDT

/// The sending side of a replication link. The handshake comes before it (`Mesh.Handshake`), and the opposite direction
/// is independent of it (`IncomingRepair`).
///
///                    want
///     streaming ─────────────► repairing ───── all sent (done) ─────► streaming
///         │                        │
///         │ want: the state, or    │ the log drops the next entry,
///         │ dropped entries        │ or a want as on the left
///         ▼                        │
///     awaitingSnapshot ◄───────────┘
///         │ its turn
///         ▼
///     snapshotting ───── last chunk sent (heads) ─────► streaming
///
/// Another `want` restarts a repair, and is ignored in the two snapshot phases. New entries are sent in every phase
/// except `repairing`, where the repair includes them. So `Link.pushed` belongs to no single phase.
enum LinkPhase: Sendable {
    case streaming
    /// Missing entries are being sent to the peer. `next` is the next sequence number to send for each log, indexed
    /// like `ReplicatedLog.logs`.
    case repairing(next: [UInt64])
    /// The snapshot cannot start yet, because this node is merging, is recovering lost entries, or is already sending
    /// the maximum number. `base` is the peer's vector at the time of its request, including retired logs.
    case awaitingSnapshot(base: VersionVector)
    /// `nextChunk` is the earliest time for the next chunk.
    case snapshotting(base: VersionVector, nextChunk: Instant)

    var isRepairing: Bool { if case .repairing = self { true } else { false } }
    var isAwaitingSnapshot: Bool { if case .awaitingSnapshot = self { true } else { false } }
    var isSnapshotting: Bool { if case .snapshotting = self { true } else { false } }

    /// Whether the peer receives a snapshot or waits for one.
    var needsSnapshot: Bool {
        switch self {
        case .streaming, .repairing: false
        case .awaitingSnapshot, .snapshotting: true
        }
    }

    var snapshotBase: VersionVector? {
        switch self {
        case .streaming, .repairing: nil
        case .awaitingSnapshot(let base), .snapshotting(let base, _): base
        }
    }
}

/// The repair that this node receives, from one peer at a time. `progress` is the time of its last frame.
///
///     idle ───── want sent ─────► entries ───── done ─────► idle
///       │                            │
///       └──── acceptSnapshot ────────┴─────► snapshot ───── heads ─────► idle, and a merge begins
///
/// Both kinds also end when their link closes or makes no progress for too long. `Replication.isMerging` is no case of
/// this enum, because the caller can begin a merge during a repair.
enum IncomingRepair: Sendable {
    case idle
    case entries(LinkID, progress: Instant)
    case snapshot(LinkID, progress: Instant)

    var link: LinkID? {
        switch self {
        case .idle: nil
        case .entries(let link, _), .snapshot(let link, _): link
        }
    }

    var progress: Instant? {
        switch self {
        case .idle: nil
        case .entries(_, let progress), .snapshot(_, let progress): progress
        }
    }

    var isSnapshot: Bool { if case .snapshot = self { true } else { false } }
}
