import CLISupport
import Glibc
import Synchronization
import Transport

/// Writes log lines on a thread of its own, so that a slow reader of the log never stops the node.
///
/// At most 1 MiB of lines is buffered. Further lines are dropped, and their count is logged once there is space again.
final class LogWriter: Sendable {
    private struct State {
        var waiting: [UInt8] = []
        var dropped = 0
        var isBusy = false
    }

    private static let limitBytes = 1 << 20

    private let state = Mutex(State())
    private let descriptor: Int32
    private let signal = Semaphore()

    /// Starts the writing thread, which lives as long as the process.
    init(_ descriptor: Int32) {
        self.descriptor = descriptor
        BackgroundThread.start { self.run() }
    }

    private func run() -> Never {
        while true {
            signal.wait()
            let bytes = state.withLock { state in
                state.isBusy = !state.waiting.isEmpty
                return exchange(&state.waiting, with: [])
            }
            guard !bytes.isEmpty else { continue }
            writeAll(bytes, to: descriptor)
            state.withLock { $0.isBusy = false }
        }
    }

    /// Queues one complete line without blocking.
    func write(_ line: [UInt8]) {
        state.withLock { state in
            guard state.waiting.count + line.count <= Self.limitBytes else {
                state.dropped += 1
                return
            }
            if state.dropped > 0 {
                state.waiting += "\(state.dropped) log lines were dropped: standard error is read too slowly\n".utf8
                state.dropped = 0
            }
            state.waiting += line
        }
        signal.signal()
    }

    /// Opens a file for appending.
    static func open(_ path: String) throws(Problem) -> Int32 {
        let descriptor = Glibc.open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0o640)
        guard descriptor >= 0 else { throw Problem("cannot write the log to \(path): \(systemMessage(errno))") }
        return descriptor
    }

    /// Reopens the file by name, after log rotation. If that fails, it throws and keeps writing to the old file.
    func reopen(_ path: String) throws(Problem) {
        let fresh = FileDescriptor(adopting: try Self.open(path))
        // Replace the file behind the existing descriptor, so that the writing thread needs no change.
        _ = dup2(fresh.raw, descriptor)
        _ = fcntl(descriptor, F_SETFD, FD_CLOEXEC)
    }

    /// Waits at most 200 ms for the lines to be written, at the end of the process.
    func close() {
        for _ in 0..<50 where state.withLock({ !$0.waiting.isEmpty || $0.isBusy }) { usleep(4_000) }
    }
}
