import JSON
import ModelAPI
import Synchronization
import Transport

/// Parses and translates large requests on threads of their own, one request of each caller at a time.
///
/// Swift's shared pool has one thread for each core, and does not preempt. A few large requests there would stop all
/// streams, and the heartbeats to the nodes. The nodes' limits on open calls also limit the queue.
final class Lanes: Sendable {
    private struct Job {
        let id: Int, caller: String
        let work: @Sendable () -> Void
    }

    private struct State {
        var waiting: [Job] = []
        var running: Set<String> = []

        mutating func next() -> Job? {
            guard running.count < maximumThreads, let at = waiting.firstIndex(where: { !running.contains($0.caller) })
            else { return nil }
            running.insert(waiting[at].caller)
            return waiting.remove(at: at)
        }
    }

    /// The work for a body of at most this size runs in the caller's task.
    static let smallBytes = 128 << 10
    private static let maximumThreads = 8

    private let state = Mutex(State())
    private let lastID = Atomic(0)

    /// Cancellation drops work that has not begun.
    func run<Value: Sendable>(for offer: GatewayFrame.Offer, _ work: @escaping @Sendable () throws -> Value)
        async throws -> Value
    {
        try Task.checkCancellation()
        guard offer.bodyBytes > Self.smallBytes else { return try work() }
        let (results, continuation) = AsyncThrowingStream<Value, any Error>.makeStream()
        let id = lastID.add(1, ordering: .relaxed).newValue
        advance {
            $0.waiting.append(Job(id: id, caller: offer.caller) { continuation.yield(with: Result { try work() }) })
        }
        for try await value in results { return value }
        state.withLock { $0.waiting.removeAll { $0.id == id } }
        throw CancellationError()
    }

    private func advance(after change: (inout State) -> Void) {
        let job = state.withLock { state in
            change(&state)
            return state.next()
        }
        guard let job else { return }
        BackgroundThread.start {
            job.work()
            self.advance { $0.running.remove(job.caller) }
        }
    }
}
