import Transport

/// A timeout for code that blocks in `poll` or on a semaphore.
package struct Deadline {
    private let end: UInt64

    package init(milliseconds: Int) { end = MonotonicClock.now() + UInt64(milliseconds) * 1_000 }

    /// The time left in milliseconds, rounded up; 0 once the deadline has passed.
    package var remainingMs: Int {
        let now = MonotonicClock.now()
        return now < end ? Int((end - now + 999) / 1_000) : 0
    }
}
