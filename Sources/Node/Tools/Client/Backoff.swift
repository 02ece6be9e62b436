/// Exponential backoff with jitter, so that the clients of a failed node do not all retry at the same moment.
///
/// The upper limit of the delay doubles, and each delay is between half of the limit and the limit
/// ("equal jitter" in Brooker, "Exponential Backoff and Jitter", 2015).
package struct Backoff {
    private var limit: Duration
    private let longest: Duration

    package init(from first: Duration = .milliseconds(100), to longest: Duration = .seconds(5)) {
        (limit, self.longest) = (first, longest)
    }

    package mutating func next() -> Duration {
        defer { limit = min(limit * 2, longest) }
        return limit * Double.random(in: 0.5...1)
    }

    package mutating func wait() async throws { try await Task.sleep(for: next()) }
}
