/// Converts between stamp time (the milliseconds in a hybrid timestamp) and wall-clock time.
///
/// A node that applies a stamp from the future must give its own writes even later stamps. It does so by adding an
/// offset, called its *lead*, to its wall clock: its stamps jump forward once and then advance at the normal rate.
///
/// Ordering, decay and compaction use stamp time. Times that users see or set, such as dates, leases and schedules, use
/// wall time, which is a stamp minus the lead of its log at that stamp. All leads are zero in a cluster whose clocks
/// have always been correct.
package struct Leads: Equatable, Sendable {
    /// Records that, from some entry of a log on, the timestamps run ahead of the writer's wall clock by a new amount.
    package struct Change: Equatable, Sendable {
        /// The hybrid clock time of the first log entry to which `leadMs` applies.
        package let from: UInt64
        /// How far the writer's hybrid timestamps are ahead of its wall clock, in milliseconds.
        package let leadMs: UInt64
    }

    /// For each log whose timestamps have ever run ahead of its writer's wall clock: the changes of that offset, oldest
    /// first.
    package private(set) var changes: [ReplicaID: [Change]] = [:]

    /// How far this node's hybrid timestamps currently run ahead of its wall clock, and since when. The offset appears
    /// in `changes` only once the node has written a log entry with it.
    package private(set) var own = Change(from: 0, leadMs: 0)

    /// If the offsets between hybrid timestamps and wall clock differ by more than this on two nodes, their wall clocks
    /// are considered to disagree.
    package static let toleranceMs: UInt64 = 60_000

    package init() {}

    /// Records that the timestamps in `log` are `leadMs` ahead of the writer's wall clock, starting at the hybrid clock
    /// time `time`. Idempotent.
    package mutating func set(_ leadMs: UInt64, of log: ReplicaID, from time: UInt64) {
        guard self.leadMs(of: log, at: time) != leadMs else { return }
        let others = (changes[log] ?? []).filter { $0.from != time }
        changes[log] = (others + [Change(from: time, leadMs: leadMs)]).sorted { $0.from < $1.from }
    }

    /// Records that this node's timestamps are `leadMs` ahead of its wall clock, starting at the hybrid clock time
    /// `time`.
    package mutating func setOwn(_ leadMs: UInt64, from time: UInt64) {
        if leadMs != own.leadMs { own = Change(from: time, leadMs: leadMs) }
    }

    /// Returns how many milliseconds the timestamps in `log` were ahead of the writer's wall clock at the hybrid clock
    /// time `time`. By default, returns the latest such offset.
    package func leadMs(of log: ReplicaID, at time: UInt64 = .max) -> UInt64 {
        changes.isEmpty ? 0 : changes[log]?.last { $0.from <= time }?.leadMs ?? 0
    }

    /// Returns the writer's wall time at `stamp`, in milliseconds since the Unix epoch.
    package func wallMs(of stamp: HybridTimestamp) -> UInt64 {
        stamp.milliseconds - min(stamp.milliseconds, leadMs(of: stamp.replica, at: stamp.time))
    }

    /// Converts milliseconds on the hybrid clock to wall-clock time when the writer is not known. It subtracts the
    /// latest offset between the two clocks that any log had recorded by then.
    package func wallMs(atStampMs stampMs: UInt64) -> UInt64 {
        stampMs - min(stampMs, latestLeadMs { $0.from >> 16 <= stampMs })
    }

    /// Converts wall-clock time to milliseconds on the hybrid clock. This is the inverse of `wallMs(atStampMs:)`.
    package func stampMs(atWallMs wallMs: UInt64) -> UInt64 {
        min(wallMs + latestLeadMs { $0.from >> 16 <= wallMs + $0.leadMs }, 1 << 48 - 1)
    }

    /// Returns the most recent offset between hybrid clock and wall clock among the changes that satisfy `isWanted`, or
    /// 0 if there is none.
    ///
    /// It uses the offsets recorded in the replicated logs, so that nodes with agreeing clocks get the same result.
    /// This node's own offset counts only if it is far above all of those. An offset far above this node's is ignored,
    /// because it comes from a writer whose wall clock is slow.
    private func latestLeadMs(where isWanted: (Change) -> Bool) -> UInt64 {
        guard !changes.isEmpty || own.leadMs > 0 else { return 0 }
        var known = changes.values.joined().filter { $0.leadMs <= own.leadMs + Self.toleranceMs }
        if own.leadMs > Self.toleranceMs + (known.map(\.leadMs).max() ?? 0) { known.append(own) }
        return known.filter(isWanted).max { ($0.from, $0.leadMs) < ($1.from, $1.leadMs) }?.leadMs ?? 0
    }
}
