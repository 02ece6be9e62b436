import Glibc

/// The monotonic clock. It goes on while the machine is suspended (`CLOCK_BOOTTIME`, clock_gettime(2)), so that stamps and
/// timeouts are right when it wakes up.
public enum MonotonicClock {
    /// Microseconds since an arbitrary start (the host's boot).
    public static func now() -> UInt64 { nanoseconds() / 1_000 }

    /// The same in nanoseconds, for measuring delays.
    package static func nanoseconds() -> UInt64 {
        var time = timespec()
        clock_gettime(CLOCK_BOOTTIME, &time)
        return UInt64(time.tv_sec) * 1_000_000_000 + UInt64(time.tv_nsec)
    }
}

/// How much this process has computed, on all processors.
public enum ProcessorClock {
    /// Microseconds since its start.
    public static func now() -> UInt64 {
        var time = timespec()
        clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &time)
        return UInt64(time.tv_sec) * 1_000_000 + UInt64(time.tv_nsec) / 1_000
    }
}

/// The wall clock. It may be wrong, and may jump.
public enum WallClock {
    /// Milliseconds since the Unix epoch.
    public static func milliseconds() -> UInt64 {
        var time = timespec()
        clock_gettime(CLOCK_REALTIME, &time)
        return UInt64(max(0, time.tv_sec)) * 1_000 + UInt64(time.tv_nsec) / 1_000_000
    }
}

/// Randomness from the kernel, for identifiers, seeds and masks.
public enum Entropy {
    /// 64 random bits.
    public static func next() -> UInt64 {
        var value: UInt64 = 0
        let code = withUnsafeMutableBytes(of: &value) { getentropy($0.baseAddress!, $0.count) }
        precondition(code == 0, "getentropy failed with error \(errno); Linux 3.17 or later is needed")
        return value
    }
}
