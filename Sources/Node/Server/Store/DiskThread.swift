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
        var wantsCheck = false
    }

    private let state = Mutex(State())
    private let signal = Semaphore()
    private let clock: @Sendable () -> UInt64
    private let wake: @Sendable () -> Void

    /// Starts the thread, which owns `writer` and `watch`, and calls `wake` after each result. `clock` counts microseconds.
    init<Calls: FileCalls>(
        _ writer: DiskWriter<Calls>, watch: DirectoryWatch? = nil, clock: @escaping @Sendable () -> UInt64,
        wake: @escaping @Sendable () -> Void
    ) {
        (self.clock, self.wake) = (clock, wake)
        BackgroundThread.start { [self] in
            var (writer, watch) = (writer, watch)
            while work(&writer, &watch) {}
            writer.close()
            state.withLock { $0.hasEnded = true }
        }
    }

    /// Waits for jobs and does them; false after the last one.
    private func work(_ writer: inout DiskWriter<some FileCalls>, _ watch: inout DirectoryWatch?) -> Bool {
        signal.wait()
        let (jobs, isClosing, wantsCheck) = state.withLock { state in
            state.taken = state.jobs.count
            return (exchange(&state.jobs, with: []), state.isClosing, exchange(&state.wantsCheck, with: false))
        }
        for job in jobs {
            let now = clock()
            state.withLock { $0.busySince = max(1, now) }
            let result = writer.perform(job)
            writer.measureSpace(at: now)
            watch?.note(job, result)
            // The result confirms writes, so it waits for this check.
            guard check(&watch, isThorough: watch?.isDue(at: now) ?? false) else { return false }
            state.withLock { state in
                if let result { state.results.append(result) }
                state.health = writer.health
                state.taken -= 1
                state.busySince = 0
            }
            if result != nil { wake() }
        }
        guard wantsCheck else { return !isClosing }
        writer.measureSpace(at: clock())
        state.withLock { $0.health = writer.health }
        return check(&watch, isThorough: true) && !isClosing
    }

    /// Blocks while a file is missing, and reports the free space if `isThorough`. False if the thread has to end meanwhile.
    private func check(_ watch: inout DirectoryWatch?, isThorough: Bool) -> Bool {
        if let path = watch?.missingFile(isThorough: isThorough) {
            report(.fileMissing(path))
            while watch?.missingFile(isThorough: true) != nil {
                guard !state.withLock(\.isClosing) else { return false }
                usleep(100_000)
            }
            report(.fileMissing(nil))
        }
        if isThorough, let space = watch?.measure(at: clock()) { report(.measured(space)) }
        return true
    }

    private func report(_ result: DiskResult) {
        state.withLock { $0.results.append(result) }
        wake()
    }

    /// Lets the thread check the directory, which other programs can change while this node is idle.
    func checkDirectory() {
        if !state.withLock({ exchange(&$0.wantsCheck, with: true) }) { signal.signal() }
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
