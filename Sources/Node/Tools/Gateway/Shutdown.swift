/// How far a gateway is on its way from a signal to its exit.
enum Shutdown: Equatable, Sendable {
    case serving
    /// It takes no new calls, and lets the running ones finish.
    case draining(until: ContinuousClock.Instant)
    /// It stops the remaining calls, and reports their usage and the results of its tasks.
    case reporting(until: ContinuousClock.Instant)
    case complete

    /// A runner waits as long for its tasks.
    static let drainSeconds = 30
    private static let reportTime = Duration.milliseconds(500)

    mutating func signal(now: ContinuousClock.Instant) {
        switch self {
        case .serving: self = .draining(until: now + .seconds(Self.drainSeconds))
        case .draining: self = .reporting(until: now + Self.reportTime)
        case .reporting, .complete: break
        }
    }

    /// With `awaitsUsage`, a call is running that would cost its whole reservation, so only a signal stops it.
    mutating func tick(isIdle: Bool, awaitsUsage: Bool = false, now: ContinuousClock.Instant) {
        switch self {
        case .draining(let end) where isIdle || now >= end && !awaitsUsage:
            self = .reporting(until: now + Self.reportTime)
        case .reporting(let end) where now >= end: self = .complete
        case .serving, .draining, .reporting, .complete: break
        }
    }
}
