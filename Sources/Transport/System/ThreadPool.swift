import Glibc
import Synchronization

/// Runs blocking work on a limited number of threads, starting with the oldest. Threads start on demand and end when
/// they have been idle for a while, so an unused pool costs nothing. The caller limits the amount of waiting work.
package final class ThreadPool: Sendable {
    private static let idleMs = 2_000

    private struct State {
        var waiting: [@Sendable () -> Void] = []
        /// The work that is waiting or running.
        var unfinished = 0
        var threads = 0
    }

    private let limit: Int
    private let state = Mutex(State())
    /// Counts `State.waiting`.
    private let available = Semaphore()

    package init(limit: Int) { self.limit = limit }

    /// Adds work, and returns at once.
    package func run(_ work: @escaping @Sendable () -> Void) {
        let needsThread = state.withLock { state in
            state.waiting.append(work)
            state.unfinished += 1
            guard state.threads < min(limit, state.unfinished) else { return false }
            state.threads += 1
            return true
        }
        available.signal()
        if needsThread { BackgroundThread.start { self.serve() } }
    }

    /// Blocks until all work has finished, or for about this long.
    package func drain(milliseconds: Int) {
        for _ in 0..<milliseconds / 4 where state.withLock({ $0.unfinished > 0 }) { usleep(4_000) }
    }

    private func serve() {
        repeat {
            while available.wait(milliseconds: Self.idleMs) {
                state.withLock { $0.waiting.removeFirst() }()
                state.withLock { $0.unfinished -= 1 }
            }
        } while !retire()
    }

    /// Removes the calling thread from the pool, unless work has arrived since its timeout.
    private func retire() -> Bool {
        state.withLock { state in
            if state.waiting.isEmpty { state.threads -= 1 }
            return state.waiting.isEmpty
        }
    }
}
