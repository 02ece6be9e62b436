import Engine
import Gossip
import JSON

/// Limits the requests, bytes and processor time of each owner at this node, over all protocols.
///
/// Requests and bytes are counted in fixed windows, whose length and limits a role can set. Processor time, which the
/// server measures, is drawn from a token bucket. The cost is known only after a request, so an owner can go into debt
/// and is refused until the debt is paid. Operators are exempt from these limits.
///
/// In a tenant's core, all owners also draw from one common bucket, operators included. While that is in debt, those
/// who have recently used at least the average are refused. If the debt still grows, so are all others but operators.
package struct RateLimiter: Sendable {
    /// The default limits per millisecond of window length. For a 10 s window, they are 100,000 requests and 1 GiB.
    fileprivate static let requestsPerMs = 10
    fileprivate static let bytesPerMs = (1 << 30) / 10_000
    /// The maximum number of owners counted separately. Additional ones share one account until others go idle.
    private static let maximumAccounts = 65_536
    /// The period over which the owners of a tenant are compared.
    private static let comparisonMs: UInt64 = 10_000

    /// A token bucket of microseconds that holds one second's refill, as in the generic cell rate algorithm (ITU-T I.371).
    private struct Bucket: Sendable {
        private static let burstMs: UInt64 = 1_000
        /// Limits the harm of a wrong measurement, such as a pause of a virtual machine that looks like work.
        private static let longestDebtMs: UInt64 = 10_000

        let percentOfCore: UInt64
        var fullAt = Instant(microseconds: 0)

        mutating func draw(_ microseconds: Int, now: Instant) {
            let later = max(fullAt, now).microseconds + UInt64(microseconds) * 100 / percentOfCore
            fullAt = min(Instant(microseconds: later), now.advanced(milliseconds: Self.burstMs + Self.longestDebtMs))
        }

        /// The time until the debt is paid; nil without a debt.
        func debtMs(_ now: Instant) -> UInt64? {
            let limit = now.advanced(milliseconds: Self.burstMs)
            return fullAt > limit ? fullAt.milliseconds(since: limit) : nil
        }
    }

    private struct Account: Sendable {
        var windowEnd = Instant(microseconds: 0)
        var requests = 0
        var bytes = 0
        var time = Bucket(percentOfCore: 50)

        /// Adds to the current window, and returns the limit that is now exceeded, if any.
        mutating func count(requests added: Int, bytes addedBytes: Int, under limits: Rights.Limits, now: Instant)
            -> String?
        {
            let end = now.advanced(milliseconds: limits.withinMs)
            if now >= windowEnd { (windowEnd, requests, bytes) = (end, 0, 0) }
            // End the current window earlier if the caller's role has been given a shorter one since it began.
            windowEnd = min(windowEnd, end)
            requests += added
            bytes += addedBytes
            let (maximumRequests, maximumBytes) = (
                RateLimiter.maximumRequests(limits), RateLimiter.maximumBytes(limits)
            )
            guard requests > maximumRequests || bytes > maximumBytes else { return nil }
            let limit = requests > maximumRequests ? "\(maximumRequests) requests" : "\(maximumBytes) bytes"
            return "\(limit) in \(limits.withinMs / 1_000) s"
        }
    }

    private var accounts: [Owner: Account] = [:]
    private var nextSweep = Instant(microseconds: 0)
    private var tenantTime = Bucket(percentOfCore: 75)
    /// The microseconds that a tenant's owners have used in the period that ends at `comparisonEnd`.
    private var recentTime = SharedPool()
    private var comparisonEnd = Instant(microseconds: 0)
    /// The number of requests refused, and the processor time charged, since the node started.
    private(set) var refused = 0
    private(set) var chargedMicroseconds = 0

    /// Counts requests and their bytes against a caller's limits. Refused requests are not counted.
    ///
    /// - Throws: 429, with the seconds until a retry can succeed, if any can.
    package mutating func charge(requests: Int, bytes: Int, to rights: Rights, now: Instant) throws(NodeError) {
        let (limits, owner) = (rights.limits, rights.owner)
        if let error = tenantRefusal(of: owner, now) { throw error }
        guard !rights.isOperator else { return }
        let key = key(owner, now)
        let index = accounts.index(forKey: key)
        var account = index.map { accounts.values[$0] } ?? Account()
        if let limit = account.count(requests: requests, bytes: bytes, under: limits, now: now) {
            guard bytes <= Self.maximumBytes(limits) else { throw refusal(ofBytes: bytes, owner, limits) }
            throw refusal(owner.name.shown, limit, account.windowEnd.milliseconds(since: now))
        }
        if let ms = account.time.debtMs(now) { throw refusal(owner.name.shown, "processor time", ms) }
        if let index { accounts.values[index] = account } else { accounts[key] = account }
    }

    /// Counts a run of a schedule as a request of its author. Runs leave the last quarter of the requests to the author, who
    /// could otherwise not pause or delete the schedule.
    ///
    /// - Throws: 429. Its message is stored, so it has no waiting time.
    package mutating func chargeScheduledRun(bytes: Int, to rights: Rights, now: Instant) throws(NodeError) {
        guard !rights.isOperator else { return }
        var limits = rights.limits
        let maximum = Self.maximumRequests(limits)
        limits.requests = maximum - maximum / 4
        let key = key(rights.owner, now)
        var account = accounts[key] ?? Account()
        if let limit = account.count(requests: 1, bytes: bytes, under: limits, now: now) {
            throw NodeError(
                .rateLimited,
                "its author \(rights.owner.name.shown) has reached its limit of \(limit) for scheduled runs; run it less "
                    + "often or with a smaller input, or ask an operator for a role with higher limits")
        }
        accounts[key] = account
    }

    private static func maximumRequests(_ limits: Rights.Limits) -> Int {
        limits.requests ?? requestsPerMs * Int(limits.withinMs)
    }

    private static func maximumBytes(_ limits: Rights.Limits) -> Int {
        limits.bytes ?? bytesPerMs * Int(limits.withinMs)
    }

    /// Deducts measured processor time from an owner's bucket and, in a tenant's core, from the common one.
    package mutating func charge(microseconds: Int, to owner: Owner, inTenant: Bool, now: Instant) {
        chargedMicroseconds += microseconds
        let key = owner.isOperator ? owner : key(owner, now)
        if !owner.isOperator { accounts[key, default: Account()].time.draw(microseconds, now: now) }
        guard inTenant else { return }
        if now >= comparisonEnd, tenantTime.debtMs(now) == nil || recentTime.held.count > Self.maximumAccounts {
            (recentTime, comparisonEnd) = (SharedPool(), now.advanced(milliseconds: Self.comparisonMs))
        }
        recentTime.add(microseconds, to: key)
        tenantTime.draw(microseconds, now: now)
    }

    /// The error for an owner who has no processor time left.
    package mutating func timeRefusal(of owner: Owner, now: Instant) -> NodeError? {
        guard let ms = accounts[owner]?.time.debtMs(now) else { return tenantRefusal(of: owner, now) }
        return refusal(owner.name.shown, "processor time", ms)
    }

    private mutating func tenantRefusal(of owner: Owner, _ now: Instant) -> NodeError? {
        guard let ms = tenantTime.debtMs(now) else { return nil }
        let isLarge = recentTime[owner] * recentTime.held.count >= recentTime.total
        // One owner's debt must not stop the others, so they are refused only if they have caused most of it.
        let others = recentTime.total - (recentTime.held.values.max() ?? 0)
        guard isLarge || !owner.isOperator && ms > 1_000 && 2 * others > recentTime.total else { return nil }
        return refusal("the tenant of \(owner.name.shown)", "processor time", ms)
    }

    /// The key of an owner's account. Idle accounts are removed every ten seconds.
    private mutating func key(_ owner: Owner, _ now: Instant) -> Owner {
        if now >= nextSweep {
            accounts = accounts.filter { max($0.value.windowEnd, $0.value.time.fullAt) > now }
            nextSweep = now.advanced(milliseconds: 10_000)
        }
        return accounts.count < Self.maximumAccounts || accounts[owner] != nil ? owner : .anonymous
    }

    private mutating func refusal(_ subject: String, _ limit: String, _ waitMs: UInt64) -> NodeError {
        refused += 1
        let seconds = Int(waitMs / 1_000) + 1
        return NodeError(
            .rateLimited, "\(subject) has reached its limit of \(limit) at this node; retry in \(seconds) s",
            retrySeconds: seconds)
    }

    private mutating func refusal(ofBytes bytes: Int, _ owner: Owner, _ limits: Rights.Limits) -> NodeError {
        refused += 1
        let limit = "\(Self.maximumBytes(limits)) bytes in \(limits.withinMs / 1_000) s"
        return NodeError(
            .rateLimited, "this request has \(bytes) bytes, and \(owner.name.shown) has a limit of \(limit)"
        )
        .because(.largerThanRateLimit, advice: "send less at once, or ask an operator for a role with higher limits")
    }
}

extension Rights.Limits {
    /// The lower of each limit. Rates are compared in the longer window, and a limit that is not set has its default.
    func narrowed(by parent: Self, _ settings: NodeSettings) -> Self {
        let windowMs =
            [self, parent].filter { $0.requests != nil || $0.bytes != nil }.map(\.withinMs).max() ?? withinMs
        func lowerRate(_ limit: (Self) -> Int?, defaultPerMs: Int) -> Int? {
            guard limit(self) != nil || limit(parent) != nil else { return nil }
            let amounts = [self, parent].map { limits -> Double in
                guard let amount = limit(limits) else { return Double(defaultPerMs) * Double(windowMs) }
                return Double(amount) * Double(windowMs) / Double(limits.withinMs)
            }
            return Int(exactly: min(amounts[0], amounts[1]).rounded(.down)) ?? .max
        }
        let parentsShare = parent.documentsBytes ?? settings.documentsBytes / Quota.partsOfMemory
        return Self(
            requests: lowerRate({ $0.requests }, defaultPerMs: RateLimiter.requestsPerMs),
            bytes: lowerRate({ $0.bytes }, defaultPerMs: RateLimiter.bytesPerMs), withinMs: windowMs,
            documentsBytes: documentsBytes.map { min($0, parentsShare) } ?? parent.documentsBytes)
    }
}
