import Synchronization

/// A value that is set once, and that any number of tasks can wait for.
package final class Promise<Value: Sendable>: Sendable {
    private struct State {
        var value: Value?
        var waiters: [Int: AsyncStream<Value>.Continuation] = [:]
        var lastWaiter = 0
    }

    private let state = Mutex(State())

    package init() {}

    package var current: Value? { state.withLock { $0.value } }
    package var isFulfilled: Bool { current != nil }

    /// Only the first value counts.
    package func fulfill(_ value: Value) {
        state.withLock { state in
            guard state.value == nil else { return }
            state.value = value
            for waiter in state.waiters.values { waiter.yield(value) }
        }
    }

    /// - Throws: `CancellationError`.
    package func value() async throws -> Value {
        let (values, waiter) = AsyncStream<Value>.makeStream()
        let number = state.withLock { state in
            if let value = state.value { waiter.yield(value) }
            state.lastWaiter += 1
            state.waiters[state.lastWaiter] = waiter
            return state.lastWaiter
        }
        defer { _ = state.withLock { $0.waiters.removeValue(forKey: number) } }
        for await value in values { return value }
        throw CancellationError()
    }
}

/// Returns the outcome of the operation that ends first, after the other one has been cancelled and has ended too.
package func race<Value: Sendable>(
    _ first: @escaping @Sendable () async throws -> Value, _ second: @escaping @Sendable () async throws -> Value
) async throws -> Value {
    try await withThrowingTaskGroup(of: Value.self) { group in
        group.addTask(operation: first)
        group.addTask(operation: second)
        defer { group.cancelAll() }
        guard let value = try await group.next() else { throw CancellationError() }
        return value
    }
}

/// Cancels an operation that takes too long, and throws `error`. If the caller is cancelled, the outcome is the operation's.
package func withTimeout<Value: Sendable>(
    ms: Int, throwing error: any Error, _ operation: @escaping @Sendable () async throws -> Value
) async throws -> Value {
    try await withThrowingTaskGroup(of: Value?.self) { group in
        group.addTask(operation: operation)
        group.addTask {
            guard (try? await Task.sleep(for: .milliseconds(ms))) != nil else { return nil }
            throw error
        }
        defer { group.cancelAll() }
        for try await case let value? in group { return value }
        throw CancellationError()
    }
}
