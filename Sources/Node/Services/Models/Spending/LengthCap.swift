/// Chooses the length for a request that has no limit of its own. All lengths are in tokens for each choice.
package enum LengthCap {
    /// A cap below this would cut off nearly every response, so the call is refused instead.
    package static let shortest = 16
    /// A call waits for others rather than run with a cap below this.
    package static let comfortable = 1_024

    /// Returns the length to reserve. If that is more than `free`, the call has to wait or is refused.
    ///
    /// Running calls refund most of their reservations, so they never cause a cap. A call that is capped anyway does
    /// not wait for small refunds, and leaves a tenth, so that short calls can run beside it.
    ///
    /// - Parameters:
    ///   - maximum: The most that the model writes.
    ///   - left: The length that the budgets could pay for if all running calls were refunded.
    ///   - free: The length that they can pay for now.
    package static func length(maximum: Int, left: Int, free: Int) -> Int {
        guard left < maximum else { return maximum }
        let usable = free >= max(comfortable, left / 2) ? free : left
        return min(maximum, max(shortest, min(usable, comfortable), usable - usable / 10))
    }

    /// The length for one of several `calls` that can wait no longer. They get equal parts, and one part stays free.
    package static func part(maximum: Int, free: Int, calls: Int) -> Int {
        free >= maximum ? maximum : min(maximum, max(comfortable, free / (calls + 1)))
    }

    /// The highest length up to `maximum` that fits; 0 if none does.
    static func longest(upTo maximum: Int, where fits: (Int) -> Bool) -> Int {
        guard !fits(maximum) else { return maximum }
        var (low, high) = (0, maximum)
        while high - low > 1 {
            let middle = (low + high) / 2
            if fits(middle) { low = middle } else { high = middle }
        }
        return low
    }
}
