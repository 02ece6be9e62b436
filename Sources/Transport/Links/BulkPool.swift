import Glibc
import Synchronization

/// Lends outbound `BulkConnection`s to background threads, and keeps them for reuse. `Links` belongs to the event loop,
/// so a thread that needs a new connection wakes the loop and waits until it has dialled.
package final class BulkPool: Sendable {
    /// A cluster at a peer. See `LinkKey.realm`.
    package struct Target: Hashable, Sendable {
        let address: SocketAddress
        let realm: String

        package init(_ address: SocketAddress, realm: String) { (self.address, self.realm) = (address, realm) }
    }

    private static let maximumIdle = 32
    /// An idle connection occupies a thread at the peer, so it is closed after this long.
    private static let idleMicroseconds: UInt64 = 3_000_000
    /// The time between two dials to a peer. Its rate limit for handshakes must also suffice for links.
    private static let spacingMicroseconds: UInt64 = 100_000
    /// After a failed dial, requests to the target fail at once for this long.
    private static let pauseMicroseconds: UInt64 = 200_000

    private enum Step {
        case reuse(BulkConnection)
        case dial, wait, fail
    }

    private final class Dial: Sendable {
        let result = Mutex<BulkConnection?>(nil)
        let done = Semaphore()
    }

    private struct State {
        var idle: [(target: Target, connection: BulkConnection, until: UInt64)] = []
        var dials: [(target: Target, dial: Dial)] = []
        var pausedUntil: [Target: UInt64] = [:]
        var nextDial: [SocketAddress: UInt64] = [:]

        mutating func step(towards target: Target, now: UInt64) -> Step {
            if let at = idle.lastIndex(where: { $0.target == target }) { return .reuse(idle.remove(at: at).connection) }
            if now < pausedUntil[target] ?? 0 { return .fail }
            if now < nextDial[target.address] ?? 0 { return .wait }
            nextDial[target.address] = now + spacingMicroseconds
            return .dial
        }
    }

    private let state = Mutex(State())
    private let waker: EventLoop.Waker

    package init(_ waker: EventLoop.Waker) { self.waker = waker }

    /// Sends a request, and returns its connection with the first `count` bytes of the response. The request must be
    /// idempotent: it is repeated on a new connection if an idle one turns out to be broken. `waitMs` is passed to
    /// `BulkConnection.limitWaiting`.
    package func request(
        _ request: [UInt8], to target: Target, receiving count: Int, waitMs: UInt64? = nil
    ) throws(BulkConnection.Broken) -> (BulkConnection, [UInt8]) {
        func attempt(on connection: BulkConnection) throws(BulkConnection.Broken) -> (BulkConnection, [UInt8]) {
            connection.limitWaiting(toMs: waitMs)
            try connection.send(request)
            return (connection, try connection.receive(count: count))
        }
        while true {
            switch state.withLock({ $0.step(towards: target, now: MonotonicClock.now()) }) {
            case .reuse(let connection):
                if let response = try? attempt(on: connection) { return response }
                // The others are probably broken too, and each could take a timeout.
                state.withLock { $0.idle.removeAll { $0.target == target } }
            case .dial: return try attempt(on: try connect(to: target, waitMs: waitMs))
            case .wait: usleep(2_000)
            case .fail: throw .init()
            }
        }
    }

    /// Takes back a connection whose response has been read completely.
    package func release(_ connection: BulkConnection, to target: Target) {
        state.withLock { state in
            state.idle.append((target, connection, MonotonicClock.now() + Self.idleMicroseconds))
            if state.idle.count > Self.maximumIdle { state.idle.removeFirst() }
        }
    }

    private func connect(to target: Target, waitMs: UInt64?) throws(BulkConnection.Broken) -> BulkConnection {
        let dial = Dial()
        state.withLock { $0.dials.append((target, dial)) }
        waker.wake()
        dial.done.wait()
        let connection = dial.result.withLock { $0.take() }
        connection?.limitWaiting(toMs: waitMs)
        if let connection, (try? connection.begin()) != nil { return connection }
        state.withLock { $0.pausedUntil[target] = MonotonicClock.now() + Self.pauseMicroseconds }
        throw .init()
    }

    // MARK: On the event loop's thread

    /// Dials for the waiting threads. Call it whenever the loop is woken.
    package func startDials(_ links: Links) {
        for (target, dial) in state.withLock({ exchange(&$0.dials, with: []) }) {
            links.dialBulk(target.address, realm: target.realm) { connection in
                dial.result.withLock { $0 = connection }
                dial.done.signal()
            }
        }
    }

    /// Closes the connections that have been idle for too long. Call it periodically.
    package func expire(now: UInt64) {
        state.withLock { state in
            state.idle.removeAll { $0.until <= now }
            state.pausedUntil = state.pausedUntil.filter { $0.value > now }
            state.nextDial = state.nextDial.filter { $0.value > now }
        }
    }
}
