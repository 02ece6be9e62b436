/// Measures the processor time that the current thread spends on short pieces of work.
///
/// Elapsed time is cheap to read, but includes the time for which the thread was preempted or suspended. The thread's
/// processor clock is exact, but takes a system call. The stopwatch therefore trusts an elapsed time that is too short
/// to hide a pause, and checks a longer one against a reading of the processor clock that is at most a millisecond
/// older than the work. It assumes that the thread was busy in between, so it errs on the low side.
package struct ProcessorStopwatch {
    private static var trustedMicroseconds: UInt64 { 200 }
    private static var readingMicroseconds: UInt64 { 1_000 }

    private var reading: (at: UInt64, processor: UInt64) = (0, 0)
    private var startedAt: UInt64 = 0

    package init() {}

    package mutating func start(
        now: UInt64 = MonotonicClock.now(), processor: @autoclosure () -> UInt64 = ProcessorClock.thread()
    ) {
        if now - reading.at > Self.readingMicroseconds { reading = (now, processor()) }
        startedAt = now
    }

    /// The microseconds of processor time since `start`.
    package func stop(
        now: UInt64 = MonotonicClock.now(), processor: @autoclosure () -> UInt64 = ProcessorClock.thread()
    ) -> Int {
        let elapsed = Int(now - startedAt)
        guard elapsed > Self.trustedMicroseconds else { return elapsed }
        let used = Int(processor()) - Int(reading.processor) - Int(startedAt - reading.at)
        return min(elapsed, max(used, Int(Self.trustedMicroseconds)))
    }
}
