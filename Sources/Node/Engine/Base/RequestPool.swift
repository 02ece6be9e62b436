import JSON

/// The number and the size of the requests that wait in one place. Owners share each limit by the rule of `Quota`.
package struct RequestPool: Sendable {
    private let countQuota: Quota, byteQuota: Quota
    package private(set) var count = 0
    package private(set) var bytes = 0
    /// Operators have no share, so their requests are only in the totals.
    private var held: [Owner: (count: Int, bytes: Int)] = [:]

    package init(count: Int = .max, bytes: Int = .max) { (countQuota, byteQuota) = (Quota(count), Quota(bytes)) }

    /// Charges requests and bytes to an owner. Negative amounts release them.
    package mutating func add(_ count: Int, bytes: Int, to owner: Owner) {
        self.count += count
        self.bytes += bytes
        guard !owner.isOperator else { return }
        guard let at = held.index(forKey: owner) else {
            if count != 0 || bytes != 0 { held[owner] = (count, bytes) }
            return
        }
        held.values[at].count += count
        held.values[at].bytes += bytes
        if held.values[at] == (0, 0) { held.remove(at: at) }
    }

    /// Describes the limit that keeps an owner from adding this much; nil if there is none.
    package func refusal(of count: Int = 1, bytes: Int, to owner: Owner) -> String? {
        // No share is used up while three quarters are free.
        if self.count + count <= countQuota.limit / 4, self.bytes + bytes <= byteQuota.limit / 4 { return nil }
        let own = held[owner] ?? (0, 0)
        if count > 0, let refusal = countQuota.refusal(of: count, to: owner, held: own.count, total: self.count) {
            return countQuota.describe(refusal, to: owner, unit: "requests")
        }
        guard bytes > 0 else { return nil }
        return byteQuota.refusal(of: bytes, to: owner, held: own.bytes, total: self.bytes).map {
            byteQuota.describe($0, to: owner, unit: "bytes")
        }
    }
}

extension NodeError {
    /// The error for a request that a `RequestPool` has refused.
    package static func poolIsFull(_ problem: String, _ refusal: String) -> NodeError {
        NodeError(
            .unavailable, "\(problem): \(refusal); retry when some have ended, or at another node", retrySeconds: 1)
    }
}
