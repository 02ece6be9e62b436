import CRDT
import Engine
import Gossip
import JSON

/// The failures of one model at one provider since its last success.
///
/// A request can make a healthy model fail: local servers report bad input with 500, and a long prompt can time out or
/// exceed a rate limit. So failures move only their own caller to a fallback, until several owners have had them.
/// Owners count, because a caller may be able to make up agents.
struct RouteHealth: Sendable {
    /// After this many failed calls of one caller, or failed owners, the route comes last for `restMs`.
    private static let patience = 3, restMs: UInt64 = 30_000

    private var callers = Cache<[Name], (failures: Int, latest: Instant)>(maximumCount: 64)
    /// The owners with the most recent failures, the oldest first.
    private var owners: [(owner: Owner, latest: Instant)] = []

    /// `caller` has the names of all agents that the call is made for.
    mutating func noteFailure(of caller: [Name], _ owner: Owner, now: Instant) {
        callers[caller] = ((callers[caller]?.failures ?? 0) + 1, now)
        owners = owners.filter { $0.owner != owner }.suffix(Self.patience - 1) + [(owner, now)]
    }

    func isFailing(for caller: [Name], now: Instant) -> Bool {
        // Measured from the oldest failure, so that one owner cannot keep the route failing for all.
        if owners.count == Self.patience, now.milliseconds(since: owners[0].latest) < Self.restMs { return true }
        guard let (failures, latest) = callers[caller] else { return false }
        return failures >= Self.patience && now.milliseconds(since: latest) < Self.restMs
    }
}
