/// Exponential backoff with jitter, so that the clients of a failed node do not all retry at the same moment.
///
/// The upper limit of the delay doubles from 100 ms to 5 s, and each delay is between half of the limit and the limit
/// ("equal jitter" in Brooker, "Exponential Backoff and Jitter", 2015).
package struct Backoff {
    private var limit = Duration.milliseconds(100)

    package init() {}

    package mutating func next() -> Duration {
        defer { limit = min(limit * 2, .seconds(5)) }
        return limit * Double.random(in: 0.5...1)
    }

    package mutating func wait() async throws { try await Task.sleep(for: next()) }
}
