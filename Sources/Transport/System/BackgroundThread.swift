import Glibc

/// Starts threads for blocking work, which must not run on the event loop.
package enum BackgroundThread {
    private final class Body {
        let run: @Sendable () -> Void
        init(_ run: @escaping @Sendable () -> Void) { self.run = run }
    }

    /// Runs `body` on a new detached thread.
    package static func start(_ body: @escaping @Sendable () -> Void) {
        // Block all signals in the new thread. The event loop receives them through signalfd, and one delivered to this
        // thread would kill the process.
        var everything = sigset_t()
        var before = sigset_t()
        sigfillset(&everything)
        pthread_sigmask(SIG_SETMASK, &everything, &before)
        defer { pthread_sigmask(SIG_SETMASK, &before, nil) }
        var thread = pthread_t()
        let context = Unmanaged.passRetained(Body(body)).toOpaque()
        let code = pthread_create(
            &thread, nil,
            { context in
                Unmanaged<Body>.fromOpaque(context!).takeRetainedValue().run()
                return nil
            }, context)
        precondition(code == 0, "cannot start a thread: \(systemMessage(code))")
        pthread_detach(thread)
    }
}

/// A counting semaphore that starts at zero.
package final class Semaphore: Sendable {
    nonisolated(unsafe) private let raw = UnsafeMutablePointer<sem_t>.allocate(capacity: 1)

    package init() { sem_init(raw, 0, 0) }

    deinit {
        sem_destroy(raw)
        raw.deallocate()
    }

    package func signal() { sem_post(raw) }

    /// Blocks until the count is positive, then decrements it.
    package func wait() { while sem_wait(raw) != 0 {} }

    /// Like `wait()`, but returns false after the timeout.
    package func wait(milliseconds: Int) -> Bool {
        let end = MonotonicClock.now() + UInt64(milliseconds) * 1_000
        while true {
            let now = MonotonicClock.now()
            if now >= end { return sem_trywait(raw) == 0 }
            // `sem_timedwait` uses the wall clock, which can jump, so wait at most one second at a time and check the
            // monotonic clock.
            var until = timespec()
            clock_gettime(CLOCK_REALTIME, &until)
            until.tv_nsec += Int(min(end - now, 999_999)) * 1_000
            until.tv_sec += until.tv_nsec / 1_000_000_000
            until.tv_nsec %= 1_000_000_000
            if sem_timedwait(raw, &until) == 0 { return true }
        }
    }
}
