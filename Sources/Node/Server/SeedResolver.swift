import CLISupport
import Glibc
import Synchronization
import Transport

/// Looks up the names of `--join` on a thread of its own, because that may take seconds.
///
/// Names are looked up again with every attempt to join: containers and laptops change their addresses, and a name may
/// be known only after the node has started.
final class SeedResolver: Sendable {
    struct Found: Equatable, Sendable {
        var addresses: [SocketAddress] = []
        /// An error message for each name that could not be resolved.
        var problems: [String] = []
    }

    private struct State {
        var seeds: [HostPort] = []
        var found: Found?
        var isBusy = false
    }

    private let state = Mutex(State())
    private let signal = Semaphore()

    /// Starts the resolver thread, which lives as long as the process. It calls `waker` after each lookup.
    init(_ waker: EventLoop.Waker) { BackgroundThread.start { self.run(waker) } }

    private func run(_ waker: EventLoop.Waker) -> Never {
        while true {
            signal.wait()
            var found = Found()
            for seed in state.withLock({ $0.seeds }) {
                do throws(SocketError) {
                    found.addresses += try seed.resolve()
                } catch {
                    found.problems.append("cannot join at \(seed), will keep trying: \(error)")
                }
            }
            state.withLock { ($0.found, $0.isBusy) = (found, !found.problems.isEmpty) }
            waker.wake()
            // Retry here: an unresolved name causes no join attempt, so nothing else would trigger another lookup.
            if !found.problems.isEmpty {
                sleep(2)
                signal.signal()
            }
        }
    }

    var seeds: [HostPort] {
        get { state.withLock { $0.seeds } }
        set { state.withLock { $0.seeds = newValue } }
    }

    /// Begins a look-up, unless one is under way, and returns at once.
    func look() {
        let begins = state.withLock { state in
            defer { state.isBusy = state.isBusy || !state.seeds.isEmpty }
            return !state.isBusy && !state.seeds.isEmpty
        }
        if begins { signal.signal() }
    }

    /// The new result since the last call, if any.
    func take() -> Found? { state.withLock { $0.found.take() } }
}
