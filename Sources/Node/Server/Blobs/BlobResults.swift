import Engine
import Gossip
import Synchronization
import Transport

/// Carries results from the threads that work on blobs to the event loop, and their warnings to the log.
final class BlobResults: Sendable {
    /// A failing disk affects every job, so warnings are at least this far apart.
    private static let quietMicroseconds: UInt64 = 10_000_000

    private let waiting = Mutex<[BlobResult]>([])
    private let quietUntil = Mutex<UInt64>(0)
    private let log: Log
    private let wake: @Sendable () -> Void

    init(log: Log, wake: @escaping @Sendable () -> Void) { (self.log, self.wake) = (log, wake) }

    func add(_ results: [BlobResult]) {
        waiting.withLock { $0 += results }
        wake()
    }

    /// The results since the last call.
    func take() -> [BlobResult] { waiting.withLock { exchange(&$0, with: []) } }

    func warn(_ message: String) {
        let now = MonotonicClock.now()
        let isDue = quietUntil.withLock { until in
            guard now >= until else { return false }
            until = now + Self.quietMicroseconds
            return true
        }
        log(isDue ? .warning : .debug, message)
    }
}
