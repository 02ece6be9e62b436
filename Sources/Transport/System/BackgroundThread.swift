import Glibc

/// A thread for work that may block, since the thread of the event loop must not.
package enum BackgroundThread {
    private final class Body {
        let run: @Sendable () -> Void
        init(_ run: @escaping @Sendable () -> Void) { self.run = run }
    }

    /// Runs `body` on a thread of its own.
    package static func start(_ body: @escaping @Sendable () -> Void) {
        // The event loop reads signals from a descriptor. One that reached this thread would end the process.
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
        precondition(code == 0, "the system starts no thread: \(systemMessage(code))")
        pthread_detach(thread)
    }
}

/// Lets one thread sleep until another one has work for it.
package final class Semaphore: Sendable {
    nonisolated(unsafe) private let raw = UnsafeMutablePointer<sem_t>.allocate(capacity: 1)

    package init() { sem_init(raw, 0, 0) }

    deinit {
        sem_destroy(raw)
        raw.deallocate()
    }

    /// Adds one.
    package func signal() { sem_post(raw) }

    /// Takes one, and sleeps while there is none.
    package func wait() { while sem_wait(raw) != 0 {} }

    /// The same, but not for ever. False if there was none in time.
    package func wait(milliseconds: Int) -> Bool {
        let end = MonotonicClock.now() + UInt64(milliseconds) * 1_000
        while true {
            let now = MonotonicClock.now()
            if now >= end { return sem_trywait(raw) == 0 }
            // It counts by the wall clock, which may jump: so only a second at a time.
            var until = timespec()
            clock_gettime(CLOCK_REALTIME, &until)
            until.tv_nsec += Int(min(end - now, 999_999)) * 1_000
            until.tv_sec += until.tv_nsec / 1_000_000_000
            until.tv_nsec %= 1_000_000_000
            if sem_timedwait(raw, &until) == 0 { return true }
        }
    }
}
