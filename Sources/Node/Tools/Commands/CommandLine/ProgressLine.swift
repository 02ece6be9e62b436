import CLISupport
import Glibc
import Synchronization

/// Shows the progress of a transfer on standard error, if that is a terminal.
final class ProgressLine: Sendable {
    private let isShown = isatty(STDERR_FILENO) == 1
    private let began = ContinuousClock.now
    private let drawnAt = Mutex<ContinuousClock.Instant?>(nil)

    /// Redraws the line at most ten times a second, and at the end.
    @Sendable func update(_ transferred: Int, of total: Int) {
        guard isShown else { return }
        drawnAt.withLock { drawnAt in
            guard transferred == total || drawnAt.map({ .now - $0 >= .milliseconds(100) }) ?? true else { return }
            drawnAt = .now
            let text = Self.text(transferred, of: total, after: .now - began)
            writeAll(Array("\r\(text)\u{1b}[K".utf8), to: STDERR_FILENO)
        }
    }

    /// Ends the line, so that a result or an error starts on its own.
    func finish() { if drawnAt.withLock({ $0.take() }) != nil { writeAll([0x0a], to: STDERR_FILENO) } }

    static func text(_ transferred: Int, of total: Int, after elapsed: Duration) -> String {
        func mebibytes(_ bytes: Int) -> String { "\(bytes >> 20).\(bytes % (1 << 20) * 10 / (1 << 20)) MiB" }
        let rate = Int(Double(transferred) / max(elapsed / .seconds(1), 0.001))
        return
            "\(transferred * 100 / max(total, 1))%  \(mebibytes(transferred)) of \(mebibytes(total))  \(mebibytes(rate))/s"
    }
}
