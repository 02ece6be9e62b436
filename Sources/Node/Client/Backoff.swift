/// Exponential backoff from 1 s to 30 s, as in SEMP's clients.
package struct Backoff {
    private var seconds = 1

    package init() {}

    /// Seconds to wait now; the next wait is longer.
    package mutating func next() -> Int {
        defer { seconds = min(30, seconds * 2) }
        return seconds
    }

    /// Call after a successful attempt.
    package mutating func reset() { seconds = 1 }
}
