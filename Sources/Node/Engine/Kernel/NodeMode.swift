import CRDT
import Gossip
import JSON

/// The state of a node that decides what it may do. `/health` shows it as `mode`.
///
///     start ──► recovering ──► joining ──► catchingUp ──► stale ──► copying ──► clockInDoubt ◄──► active ◄──► throttled
///                                              ▲            ▲                                      │  │           ▲
///                                              │            └────────── a long pause ──────────────┘  │           ▼
///                                              └─────────────────────── a peer's snapshot ────────────┘        diskFull
///
///     any mode ──► leaving, removed, lockedOut, outdated or filesMissing
///
/// A start skips the modes that do not apply, and `safe` lasts as long as the process. The causes are independent: a node
/// in safe mode can fill its disk. The node may then do only what each of those modes allows, and shows the first.
package enum NodeMode: String, CaseIterable, Sendable {
    /// The node has announced its departure.
    case leaving
    /// An operator has removed the node from the roster.
    case removed
    /// The cluster accepts none of the keys of the node, which reaches no majority with them.
    case lockedOut = "locked_out"
    /// The cluster has finished an upgrade that this release does not support, and the node reaches no majority.
    case outdated
    /// A file of the data directory has disappeared, so the next start would lose writes.
    case filesMissing = "files_missing"
    /// The disk has lost entries, which a peer may still have.
    case recovering
    /// The node is new, wiped or restored, and has not merged with a member yet (`Admission`).
    case joining
    /// The node's state is incomplete: it merges a snapshot, or has just started after a long absence.
    case catchingUp = "catching_up"
    /// Not even a commit fits on the disk. A node refuses new content long before that (`DiskBudget`).
    case diskFull = "disk_full"
    /// The disk is slower than the writes.
    case throttled
    /// The node runs with `--safe-mode`, or has yet to pause the work that it has restored.
    case safe
    /// The node has just started or resumed, and may lack the entries written meanwhile (`Staleness`).
    case stale
    /// The node has joined, and still copies the archive (`Admission`).
    case copying
    /// The node's clock is far ahead of its peers', or it has reached none of them since its start.
    case clockInDoubt = "clock_in_doubt"
    case active

    package enum Activity: CaseIterable, Sendable {
        /// Serve the state, and update the indexes that are derived from it.
        case read
        /// Accept writes, and record what has happened at this node.
        case write
        /// Make the exclusive decisions that requests ask for, as their coordinator.
        case coordinate
        /// Act without a request: fire timers, assign work, move shares.
        case decide
        /// Count towards the majority of another node's strict decisions.
        case vote
        /// Enforce retention policies, and compact.
        case delete
        /// Delete because of the time. That reaches every node and cannot be undone, so it needs a trusted clock.
        case deleteByAge
    }

    /// The table of what each mode allows. docs/reference/nodes.md repeats it, and a test keeps the two equal.
    @inline(__always) package func allows(_ activity: Activity) -> Bool {
        switch (self, activity) {
        case (.leaving, .read), (.leaving, .delete): true
        case (.removed, .read), (.removed, .delete): true
        case (.lockedOut, .read), (.lockedOut, .delete): true
        case (.outdated, .read), (.outdated, .delete): true
        case (.recovering, .delete), (.joining, .delete): true
        case (.catchingUp, .vote), (.catchingUp, .delete): true
        // Deleting is how such a node gets its space back.
        case (.diskFull, .read), (.diskFull, .vote), (.diskFull, .delete), (.diskFull, .deleteByAge): true
        case (.throttled, .read), (.throttled, .vote), (.throttled, .delete), (.throttled, .deleteByAge): true
        // The operator needs requests to cancel or delete what is harmful.
        case (.safe, .read), (.safe, .write), (.safe, .coordinate), (.safe, .vote): true
        case (.stale, .read), (.stale, .write), (.stale, .vote), (.stale, .delete): true
        case (.copying, _): activity != .vote
        case (.clockInDoubt, _): activity != .deleteByAge
        case (.active, _): true
        default: false
        }
    }
}

/// How much background work a node may do. Each level includes the lower ones.
package enum BackgroundLevel: Comparable, Sendable {
    case nothing, read, write, decide
}
