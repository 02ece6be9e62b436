import Client
import Glibc
import Synchronization
import Transport

/// Looks up the names of `--join` on a thread of its own, because that may take seconds.
///
/// Names are looked up again with every attempt to join: containers and laptops change their addresses, and a name may
/// be known only after the node has started.
final class SeedResolver: Sendable {
    /// The result of the last lookup.
    struct Found: Equatable, Sendable {
        var addresses: [SocketAddress] = []
        /// Why some names have no address.
        var problems: [String] = []
    }

    private struct State {
        var seeds: [HostPort] = []
        var found: Found?
        var isBusy = false
    }

    private final class Shared: Sendable {
        let state = Mutex(State())
        let signal = Semaphore()
        let waker: EventLoop.Waker

        init(_ waker: EventLoop.Waker) { self.waker = waker }

        func run() -> Never {
            while true {
                signal.wait()
                var found = Found()
                for seed in state.withLock({ $0.seeds }) {
                    do throws(SocketError) {
                        found.addresses += try seed.resolve()
                    } catch {
                        found.problems.append("cannot join at \(seed), and keeps trying: \(error)")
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
    }

    private let shared: Shared

    /// Wakes the loop when a lookup has a result.
    init(_ waker: EventLoop.Waker) {
        shared = Shared(waker)
        BackgroundThread.start { [shared] in shared.run() }
    }

    /// The seeds to look up from now on.
    var seeds: [HostPort] {
        get { shared.state.withLock { $0.seeds } }
        set { shared.state.withLock { $0.seeds = newValue } }
    }

    /// Begins a look-up, unless one is under way, and returns at once.
    func look() {
        let begins = shared.state.withLock { state in
            defer { state.isBusy = state.isBusy || !state.seeds.isEmpty }
            return !state.isBusy && !state.seeds.isEmpty
        }
        if begins { shared.signal.signal() }
    }

    /// The new result since the last call, if any.
    func take() -> Found? {
        shared.state.withLock { state in
            defer { state.found = nil }
            return state.found
        }
    }
}
