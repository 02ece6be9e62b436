/// Converts between stamp time and wall time.
///
/// A node that applies a stamp from the future must give its own writes even later stamps. It does so by adding an
/// offset, called its *lead*, to its wall clock: its stamps jump forward once and then advance at the normal rate.
///
/// Ordering, decay and compaction use stamp time. Times that users see or set, such as dates, leases and schedules, use
/// wall time, which is a stamp minus the lead of its log at that stamp. All leads are zero in a cluster whose clocks
/// have always been correct.
package struct Leads: Equatable, Sendable {
    /// A change of a log's lead.
    package struct Change: Equatable, Sendable {
        /// The packed time of the first entry with this lead.
        package let from: UInt64
        /// The stamp clock minus the writer's wall clock, in milliseconds.
        package let leadMs: UInt64
    }

    /// The changes of every log that has ever had a lead, in ascending order of time.
    package private(set) var changes: [ReplicaID: [Change]] = [:]

    /// The current lead of this node. It is missing from `changes` until the node writes an entry with it.
    package private(set) var own = Change(from: 0, leadMs: 0)

    /// Two nodes whose leads differ by more than this disagree about the wall time.
    private static let toleranceMs: UInt64 = 60_000

    package init() {}

    /// Records the clock offset (lead) of `log` for entries from the packed time `time` on. Idempotent.
    package mutating func set(_ leadMs: UInt64, of log: ReplicaID, from time: UInt64) {
        guard self.leadMs(of: log, at: time) != leadMs else { return }
        let others = (changes[log] ?? []).filter { $0.from != time }
        changes[log] = (others + [Change(from: time, leadMs: leadMs)]).sorted { $0.from < $1.from }
    }

    /// Records this node's clock offset (lead) from the packed time `time` on.
    package mutating func setOwn(_ leadMs: UInt64, from time: UInt64) {
        if leadMs != own.leadMs { own = Change(from: time, leadMs: leadMs) }
    }

    /// Returns the lead of `log` at the packed time `time`; by default, its latest lead.
    package func leadMs(of log: ReplicaID, at time: UInt64 = .max) -> UInt64 {
        changes.isEmpty ? 0 : changes[log]?.last { $0.from <= time }?.leadMs ?? 0
    }

    /// Returns the writer's wall time at `stamp`, in milliseconds since the Unix epoch.
    package func wallMs(of stamp: HybridTimestamp) -> UInt64 {
        stamp.milliseconds - min(stamp.milliseconds, leadMs(of: stamp.replica, at: stamp.time))
    }

    /// Converts a stamp time that belongs to no particular log to wall time, using the most recent lead before it.
    package func wallMs(atStampMs stampMs: UInt64) -> UInt64 {
        stampMs - min(stampMs, latestLeadMs { $0.from >> 16 <= stampMs })
    }

    /// Converts a wall time to stamp time. This is the inverse of `wallMs(atStampMs:)`.
    package func stampMs(atWallMs wallMs: UInt64) -> UInt64 {
        min(wallMs + latestLeadMs { $0.from >> 16 <= wallMs + $0.leadMs }, 1 << 48 - 1)
    }

    /// Returns the lead of the latest change that satisfies `isWanted`.
    ///
    /// It prefers the leads recorded in the logs to `own`, so that nodes with agreeing clocks get the same result. A
    /// lead far above this node's indicates a slow clock, and is ignored.
    private func latestLeadMs(where isWanted: (Change) -> Bool) -> UInt64 {
        var known = changes.values.joined().filter { $0.leadMs <= own.leadMs + Self.toleranceMs }
        if own.leadMs > Self.toleranceMs + (known.map(\.leadMs).max() ?? 0) { known.append(own) }
        return known.filter(isWanted).max { ($0.from, $0.leadMs) < ($1.from, $1.leadMs) }?.leadMs ?? 0
    }
}
