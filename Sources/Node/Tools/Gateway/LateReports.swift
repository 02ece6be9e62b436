import ModelAPI

/// The endings of attempts under a budget that their nodes may have missed. Any node can pass one on.
///
/// No node can confirm a report, because it cannot tell a settled charge from one that it has not received yet. So each
/// link repeats them, with growing pauses.
struct LateReports: Sendable {
    /// When one link sends the reports next.
    struct Schedule: Sendable {
        fileprivate var version = 0, pause = Duration.zero
        fileprivate var sentAt: ContinuousClock.Instant?
    }

    /// As many as a node has calls.
    static let maximum = 10_000
    private static let lifetime = Duration.seconds(86_400)
    private static let shortestPause = Duration.milliseconds(500), longestPause = Duration.seconds(300)

    private var reports: [(ending: GatewayFrame.Ending, at: ContinuousClock.Instant)] = []
    private var version = 0

    mutating func add(_ endings: [GatewayFrame.Ending], now: ContinuousClock.Instant) {
        for var ending in endings {
            ending.failure = nil
            reports.append((ending, now))
            version += 1
        }
        reports.removeFirst(max(0, reports.count - Self.maximum))
    }

    mutating func due(on schedule: inout Schedule, now: ContinuousClock.Instant) -> [GatewayFrame.Ending] {
        let pause = schedule.version == version ? max(schedule.pause, Self.shortestPause) : Self.shortestPause
        guard schedule.sentAt.map({ now - $0 >= pause }) ?? true else { return [] }
        schedule = Schedule(version: version, pause: min(pause * 2, Self.longestPause), sentAt: now)
        reports.removeAll { now - $0.at > Self.lifetime }
        return reports.map(\.ending)
    }
}
