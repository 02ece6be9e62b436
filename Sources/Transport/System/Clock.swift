import Glibc

/// A clock that never goes backwards, for timeouts and durations.
///
/// It reads `CLOCK_BOOTTIME` (see clock_gettime(2)), which keeps counting while the machine is suspended.
public enum MonotonicClock {
    /// Returns the microseconds since the host booted.
    public static func now() -> UInt64 { nanoseconds() / 1_000 }

    /// Returns the nanoseconds since the host booted.
    package static func nanoseconds() -> UInt64 {
        var time = timespec()
        clock_gettime(CLOCK_BOOTTIME, &time)
        return UInt64(time.tv_sec) * 1_000_000_000 + UInt64(time.tv_nsec)
    }
}

/// The CPU time used so far, in microseconds.
package enum ProcessorClock {
    /// Returns the time of all threads of this process.
    package static func now() -> UInt64 { read(CLOCK_PROCESS_CPUTIME_ID) }

    /// Returns the time of the calling thread.
    package static func thread() -> UInt64 { read(CLOCK_THREAD_CPUTIME_ID) }

    private static func read(_ clock: clockid_t) -> UInt64 {
        var time = timespec()
        clock_gettime(clock, &time)
        return UInt64(time.tv_sec) * 1_000_000 + UInt64(time.tv_nsec) / 1_000
    }
}

/// The system's real-time clock (`CLOCK_REALTIME`). It can jump in either direction, so use ``MonotonicClock`` for
/// durations.
public enum WallClock {
    /// Returns the milliseconds since the Unix epoch.
    public static func milliseconds() -> UInt64 {
        var time = timespec()
        clock_gettime(CLOCK_REALTIME, &time)
        return UInt64(max(0, time.tv_sec)) * 1_000 + UInt64(time.tv_nsec) / 1_000_000
    }
}

/// Cryptographically secure randomness from getentropy(3), for identifiers, seeds and WebSocket masks.
public enum Entropy {
    /// Returns 64 random bits. Each call makes a system call.
    public static func next() -> UInt64 {
        var value: UInt64 = 0
        let code = withUnsafeMutableBytes(of: &value) { getentropy($0.baseAddress!, $0.count) }
        precondition(code == 0, "getentropy failed with error \(errno); Linux 3.17 or later is needed")
        return value
    }
}
