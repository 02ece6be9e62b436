/// How long to wait before the next attempt: 1 s, doubling to 30 s, as SEMP's clients do.
package struct Backoff {
    private var seconds = 1

    package init() {}

    /// Seconds to wait now; the next wait is longer.
    package mutating func next() -> Int {
        defer { seconds = min(30, seconds * 2) }
        return seconds
    }

    /// The attempt succeeded.
    package mutating func reset() { seconds = 1 }
}
