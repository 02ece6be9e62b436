import Engine
import Glibc
import Synchronization
import Transport

/// The thread that carries out the disk jobs of a durable node, and the two queues between it and the event loop.
///
/// The queues need no limit: the core waits for each commit before the next one, and writes snapshots in small parts.
final class DiskThread: Sendable {
    private struct State {
        var jobs: [DiskJob] = []
        var results: [DiskResult] = []
        var health = DiskHealth()
        /// How many jobs the thread has taken and not done.
        var taken = 0
        /// When the current job began, in microseconds of the clock; 0 for none.
        var busySince: UInt64 = 0
        /// No more jobs will come: the thread ends after the last one.
        var isClosing = false
        var hasEnded = false
        var wantsFreeSpace = false
    }

    private let state = Mutex(State())
    private let signal = Semaphore()
    private let clock: @Sendable () -> UInt64

    /// Starts the thread, which owns `writer` and calls `wake` after each result. `clock` counts microseconds.
    init<Calls: FileCalls>(
        _ writer: DiskWriter<Calls>, clock: @escaping @Sendable () -> UInt64, wake: @escaping @Sendable () -> Void
    ) {
        self.clock = clock
        BackgroundThread.start { [self] in
            var writer = writer
            while work(&writer, wake) {}
            writer.close()
            state.withLock { $0.hasEnded = true }
        }
    }

    /// Waits for jobs and does them; false after the last one.
    private func work(_ writer: inout DiskWriter<some FileCalls>, _ wake: () -> Void) -> Bool {
        signal.wait()
        let (jobs, isClosing) = state.withLock { state in
            state.taken = state.jobs.count
            return (exchange(&state.jobs, with: []), state.isClosing)
        }
        for job in jobs {
            let now = clock()
            state.withLock { $0.busySince = max(1, now) }
            let result = writer.perform(job)
            writer.measureSpace(at: now)
            state.withLock { state in
                if let result { state.results.append(result) }
                state.health = writer.health
                state.taken -= 1
                state.busySince = 0
            }
            if result != nil { wake() }
        }
        if state.withLock({ exchange(&$0.wantsFreeSpace, with: false) }) {
            writer.measureFreeSpace()
            state.withLock { $0.health = writer.health }
        }
        return !isClosing
    }

    /// Lets the thread update the free space in `health`, which other programs change while this node is idle.
    func measureFreeSpace() {
        if !state.withLock({ exchange(&$0.wantsFreeSpace, with: true) }) { signal.signal() }
    }

    /// Adds a job, and returns at once.
    func add(_ job: DiskJob) {
        state.withLock { $0.jobs.append(job) }
        signal.signal()
    }

    /// The results since the last call, in the order of their jobs.
    func takeResults() -> [DiskResult] { state.withLock { exchange(&$0.results, with: []) } }

    /// The disk's statistics so far, and the duration of its current job.
    func health() -> DiskHealth {
        let now = clock()
        return state.withLock { state in
            var health = state.health
            health.waitingJobs = state.jobs.count + state.taken
            if state.busySince != 0, now > state.busySince { health.busyMicroseconds = now - state.busySince }
            return health
        }
    }

    /// Waits at most one second for the remaining jobs, at the end of the process. If the disk hangs, these jobs are
    /// lost, but nothing that depends on them was acknowledged.
    func close() {
        state.withLock { $0.isClosing = true }
        signal.signal()
        for _ in 0..<250 where !state.withLock(\.hasEnded) { usleep(4_000) }
    }
}
