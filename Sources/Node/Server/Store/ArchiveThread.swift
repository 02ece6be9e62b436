import CEpoll
import Engine
import Glibc
import Synchronization
import Transport

/// The thread that owns a node's `Archive`, and the two queues between it and the event loop. It is separate from
/// `DiskThread`, so that a long read never delays a commit. The core limits the number of unfinished jobs.
final class ArchiveThread: Sendable {
    private struct State {
        var jobs: [ArchiveJob] = []
        var results: [ArchiveResult] = []
        var isClosing = false
        var hasEnded = false
    }

    private let state = Mutex(State())
    private let signal = Semaphore()

    /// Starts the thread, which calls `wake` after each result.
    init(_ files: ArchiveDirectory, wake: @escaping @Sendable () -> Void) {
        BackgroundThread.start { [self] in
            var (archive, files) = (Archive(), files)
            while let job = nextJob() {
                let result = archive.perform(job, &files)
                state.withLock { $0.results.append(result) }
                wake()
                // The log outgrows its limit during a start, and while the archive is behind. Return that memory to the system.
                if case .maintain(scrubs: true) = job.work { malloc_trim(0) }
            }
            state.withLock { $0.hasEnded = true }
        }
    }

    /// Waits for a job; nil once the thread has to end.
    private func nextJob() -> ArchiveJob? {
        signal.wait()
        return state.withLock { $0.isClosing ? nil : $0.jobs.removeFirst() }
    }

    /// Adds a job, and returns at once.
    func add(_ job: ArchiveJob) {
        state.withLock { $0.jobs.append(job) }
        signal.signal()
    }

    /// The results since the last call, in the order of their jobs.
    func takeResults() -> [ArchiveResult] { state.withLock { exchange(&$0.results, with: []) } }

    /// Waits at most one second for the current job. The others are discarded, since the log still has their events.
    func close() {
        state.withLock { $0.isClosing = true }
        signal.signal()
        for _ in 0..<250 where !state.withLock(\.hasEnded) { usleep(4_000) }
    }
}
