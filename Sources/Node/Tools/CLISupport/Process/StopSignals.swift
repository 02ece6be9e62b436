import CEpoll
import Glibc

/// Blocks SIGINT, SIGTERM and SIGHUP, and lets the caller wait for them instead.
package struct StopSignals: ~Copyable {
    private let descriptor: Int32

    package init() {
        var wanted = sigset_t()
        sigemptyset(&wanted)
        // nohup(1) starts a program with SIGHUP ignored.
        let isDetached = unsafeBitCast(signal(SIGHUP, SIG_IGN), to: Int.self) == unsafeBitCast(SIG_IGN, to: Int.self)
        for number in [SIGINT, SIGTERM] + (isDetached ? [] : [SIGHUP]) { sigaddset(&wanted, number) }
        pthread_sigmask(SIG_BLOCK, &wanted, nil)
        descriptor = signalfd(-1, &wanted, Int32(SFD_CLOEXEC))
    }

    deinit { close(descriptor) }

    /// Returns true if a signal arrives before the timeout. Each signal is reported once.
    package func wait(milliseconds: Int32) -> Bool {
        var entry = pollfd(fd: descriptor, events: Int16(POLLIN), revents: 0)
        var info = signalfd_siginfo()
        return poll(&entry, 1, milliseconds) > 0 && read(descriptor, &info, MemoryLayout<signalfd_siginfo>.size) > 0
    }
}
