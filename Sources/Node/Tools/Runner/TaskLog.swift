import CLISupport
import HyphaClient
import JSON
import Synchronization

/// The log of one attempt. Lines are sent to the cluster in batches, and those beyond the limit are dropped, so that
/// a program cannot fill the cluster's log.
final class TaskLog: Sendable {
    static let maximumBytes = 256 << 10
    /// A node accepts 64 KiB in one message.
    private static let batchBytes = 60 << 10

    private struct State {
        var batches: [(level: String, text: String)] = []
        var bytes = 0
    }

    private let state = Mutex(State())

    /// Runs `body` and sends its lines, the last ones before this returns.
    static func record<Value: Sendable>(
        for task: AssignedTask, onError: @escaping @Sendable (String) -> Void, _ body: (TaskLog) async throws -> Value
    ) async throws -> Value {
        let (log, finished) = (TaskLog(), Promise<Void>())
        // An unstructured task, because the lines of a cancelled attempt matter too.
        let sender = Task {
            var isLast = false
            while !isLast {
                isLast = (try? await withTimeout(ms: 200, throwing: CancellationError(), finished.value)) != nil
                do { try await log.send(to: task) } catch {
                    onError("\(task.id): cannot store its log: \(describe(error))")
                }
            }
        }
        let outcome: Result<Value, any Error>
        do { outcome = .success(try await body(log)) } catch { outcome = .failure(error) }
        finished.fulfill(())
        await sender.value
        return try outcome.get()
    }

    func add(_ line: String, level: String = "info") {
        state.withLock { state in
            guard state.bytes <= Self.maximumBytes, !line.isEmpty else { return }
            let line = String(decoding: line.utf8.prefix(Self.batchBytes), as: UTF8.self)
            // A new batch counts with the size of its event.
            if let last = state.batches.last, last.level == level,
                last.text.utf8.count + line.utf8.count < Self.batchBytes
            {
                state.batches[state.batches.count - 1].text += "\n" + line
            } else {
                state.batches.append((level, line))
                state.bytes += 100
            }
            state.bytes += line.utf8.count + 1
            guard state.bytes > Self.maximumBytes else { return }
            state.batches.append(
                (
                    "warn",
                    "the log of this attempt has reached \(sizeText(Self.maximumBytes)); further lines are dropped"
                ))
        }
    }

    private func send(to task: AssignedTask) async throws {
        for (level, text) in state.withLock({ exchange(&$0.batches, with: []) }) {
            try await task.report(
                "log", members: [("level", .string(level)), ("message", .string(text))], retry: .ifNotExecuted)
        }
    }
}
