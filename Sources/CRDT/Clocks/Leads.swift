/// Converts between stamp time and wall time.
///
/// A node that applies a stamp from the future must stamp its own writes later still. It then adds a *lead* to its wall
/// clock, so its stamps jump once and continue at real speed. Order, decay and compaction use stamp time. Everything
/// that people see or set, such as dates, leases and schedules, uses wall time: a stamp minus the lead that its log had
/// then. All leads are zero in a cluster whose clocks were always right.
public struct Leads: Equatable, Sendable {
    /// A log's lead from a packed time on.
    public struct Change: Equatable, Sendable {
        /// The packed time of the first entry with this lead.
        public let from: UInt64
        /// The stamp clock minus the writer's wall clock, in milliseconds.
        public let leadMs: UInt64
    }

    /// The changes of each log that ever had a lead, by rising time.
    public private(set) var changes: [ReplicaID: [Change]] = [:]

    /// The lead of this node, which may not have written under it yet.
    public private(set) var own = Change(from: 0, leadMs: 0)

    /// Two nodes whose leads differ by more than this, in milliseconds, disagree about the wall time.
    private static let toleranceMs: UInt64 = 60_000

    /// No log has a lead.
    public init() {}

    /// Notes the lead of a log from a packed time on. Noting it twice changes nothing.
    public mutating func set(_ leadMs: UInt64, of log: ReplicaID, from time: UInt64) {
        guard self.leadMs(of: log, at: time) != leadMs else { return }
        let others = (changes[log] ?? []).filter { $0.from != time }
        changes[log] = (others + [Change(from: time, leadMs: leadMs)]).sorted { $0.from < $1.from }
    }

    /// Notes the lead of this node from a packed time on.
    public mutating func setOwn(_ leadMs: UInt64, from time: UInt64) {
        if leadMs != own.leadMs { own = Change(from: time, leadMs: leadMs) }
    }

    /// The lead of a log at a packed time, in milliseconds.
    public func leadMs(of log: ReplicaID, at time: UInt64 = .max) -> UInt64 {
        changes.isEmpty ? 0 : changes[log]?.last { $0.from <= time }?.leadMs ?? 0
    }

    /// The time that the writer's wall clock showed at a stamp, in milliseconds since the Unix epoch.
    public func wallMs(of stamp: HybridTimestamp) -> UInt64 {
        stamp.milliseconds - min(stamp.milliseconds, leadMs(of: stamp.replica, at: stamp.time))
    }

    /// The wall time at a stamp time that belongs to no particular log, by the lead that was taken last before it.
    public func wallMs(atStampMs stampMs: UInt64) -> UInt64 {
        stampMs - min(stampMs, latestLeadMs { $0.from >> 16 <= stampMs })
    }

    /// The stamp time, in milliseconds, that the cluster had reached at a wall time.
    public func stampMs(atWallMs wallMs: UInt64) -> UInt64 {
        min(wallMs + latestLeadMs { $0.from >> 16 <= wallMs + $0.leadMs }, 1 << 48 - 1)
    }

    /// Uses the leads in the logs, so that nodes whose clocks agree convert alike. A much greater lead than this node's
    /// belongs to a clock that is behind, and is left out.
    private func latestLeadMs(where isWanted: (Change) -> Bool) -> UInt64 {
        var known = changes.values.joined().filter { $0.leadMs <= own.leadMs + Self.toleranceMs }
        if own.leadMs > Self.toleranceMs + (known.map(\.leadMs).max() ?? 0) { known.append(own) }
        return known.filter(isWanted).max { ($0.from, $0.leadMs) < ($1.from, $1.leadMs) }?.leadMs ?? 0
    }
}
