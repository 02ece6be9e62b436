import HyphaClient
import Synchronization
import Transport

// Adapters between async code and code that blocks its thread: the main thread, and the threads of the gateway and the
// runner.

/// Runs an async operation and blocks until it ends. Never call it from a task, where it would block a thread of the
/// cooperative pool.
///
/// `isCancelled` is polled twice a second on the calling thread. If it returns true, the operation is cancelled.
@discardableResult
package func blockingWait<Value: Sendable>(
    unless isCancelled: () -> Bool = { false }, _ operation: @escaping @Sendable () async throws -> Value
) throws -> Value {
    let outcome = Outcome<Value>()
    let task = Task {
        do { outcome.set(.success(try await operation())) } catch { outcome.set(.failure(error)) }
    }
    while !outcome.isSet.wait(milliseconds: 500) { if isCancelled() { task.cancel() } }
    return try outcome.result.withLock { $0 }.get()
}

private final class Outcome<Value: Sendable>: Sendable {
    let result = Mutex<Result<Value, any Error>>(.failure(CancellationError()))
    let isSet = Semaphore()

    func set(_ value: Result<Value, any Error>) {
        result.withLock { $0 = value }
        isSet.signal()
    }
}

/// Runs blocking code on a new thread and suspends until it ends.
package func onNewThread<Value: Sendable>(_ body: @escaping @Sendable () -> Value) async -> Value {
    await withCheckedContinuation { continuation in BackgroundThread.start { continuation.resume(returning: body()) } }
}

extension Client {
    /// The blocking form of `request`.
    @discardableResult
    package func blockingRequest(_ method: Request.Method, _ path: Path, body: JSONValue? = nil) throws -> JSONValue {
        try blockingWait { try await request(method, path, body: body) }
    }
}
