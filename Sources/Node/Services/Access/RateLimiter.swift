import Engine
import Gossip
import JSON

/// Limits the requests, bytes and work of each caller at this node, over all protocols. Operators are exempt.
///
/// Requests and bytes are counted in fixed windows, whose length and limits a role can set. Work, in steps of the
/// `Meter`, is drawn from a token bucket. The cost is known only after a request, so a caller can go into debt by one
/// request and is refused until the debt is paid. The bucket also limits how long one caller can occupy a loop
/// iteration by pipelining expensive requests.
package struct RateLimiter: Sendable {
    /// The default limits per millisecond of window length. For a 10 s window, they are 100,000 requests and 1 GiB.
    private static let requestsPerMs = 10
    private static let bytesPerMs = (1 << 30) / 10_000
    /// The refill rate of the token bucket, equivalent to about half of a CPU core.
    private static let stepsPerMs = 5_000
    private static let bucketSteps = Meter.stepsPerUnit
    /// The maximum number of callers counted separately. Additional callers share one account until others go idle.
    private static let maximumAccounts = 65_536

    private struct Account: Sendable {
        var windowEnd: Instant
        var requests = 0
        var bytes = 0
        var steps = bucketSteps
        var refilled: Instant
    }

    private var accounts: [Name: Account] = [:]
    private var nextSweep = Instant(microseconds: 0)
    /// The number of requests refused since the node started.
    private(set) var refused = 0

    /// Counts requests and their bytes against a caller's limits. Refused requests are not counted.
    ///
    /// - Throws: 429, with the seconds until a retry can succeed.
    package mutating func charge(requests: Int, bytes: Int, to rights: Rights, now: Instant) throws(NodeError) {
        let limits = rights.limits
        if accounts.count >= Self.maximumAccounts, now >= nextSweep {
            accounts = accounts.filter { $0.value.windowEnd > now }
            nextSweep = now.advanced(milliseconds: 1_000)
        }
        let key = key(rights)
        var account = accounts[key] ?? Account(windowEnd: now, refilled: now)
        let windowEnd = now.advanced(milliseconds: limits.withinMs)
        if now >= account.windowEnd { (account.windowEnd, account.requests, account.bytes) = (windowEnd, 0, 0) }
        // End the current window earlier if the caller's role has been given a shorter one since it began.
        account.windowEnd = min(account.windowEnd, windowEnd)
        let idleMs = min(now.milliseconds(since: account.refilled), 3_600_000)
        if idleMs > 0 {
            account.steps = min(Self.bucketSteps, account.steps + Int(idleMs) * Self.stepsPerMs)
            account.refilled = now
        }
        account.requests += requests
        account.bytes += bytes
        let maximumRequests = limits.requests ?? Self.requestsPerMs * Int(limits.withinMs)
        let maximumBytes = limits.bytes ?? Self.bytesPerMs * Int(limits.withinMs)
        guard account.requests <= maximumRequests, account.bytes <= maximumBytes else {
            let limit = account.requests > maximumRequests ? "\(maximumRequests) requests" : "\(maximumBytes) bytes"
            throw refusal(
                rights, "\(limit) in \(limits.withinMs / 1_000) s", account.windowEnd.milliseconds(since: now))
        }
        guard account.steps > 0 else {
            throw refusal(rights, "processor time", UInt64(-account.steps / Self.stepsPerMs))
        }
        accounts[key] = account
    }

    /// Deducts the work of a request that `charge(requests:bytes:to:now:)` has counted.
    package mutating func charge(steps: Int, to rights: Rights) {
        guard steps > 0 else { return }
        accounts[key(rights)]?.steps -= steps
    }

    private func key(_ rights: Rights) -> Name {
        let name = Name(rights.account)
        return accounts.count < Self.maximumAccounts || accounts[name] != nil ? name : ""
    }

    private mutating func refusal(_ rights: Rights, _ limit: String, _ waitMs: UInt64) -> NodeError {
        refused += 1
        let seconds = Int(waitMs / 1_000) + 1
        return NodeError(
            .rateLimited,
            "\(rights.subject.shown) has reached its limit of \(limit) at this node; retry in \(seconds) s",
            retrySeconds: seconds)
    }
}
