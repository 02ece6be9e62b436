import Glibc

/// The clients of a `ClientServer` whose TLS handshake is in progress. It limits their number and their time.
///
/// Further clients wait, at no cost but their descriptor. If they replaced handshakes in progress, a crowd that fails over
/// from another node would complete none. The newest goes first, so a flood of silent clients delays others only briefly
/// (adaptive LIFO; Maurer, "Fail at Scale", 2015).
final class TLSHandshakes: EventHandler {
    /// A client that has completed its handshake.
    struct Client {
        let socket: StreamSocket
        let remote: SocketAddress?
        let isLineProtocol: Bool
        /// The fingerprints of the client CAs that were trusted when the handshake began.
        let authorities: [String]
        /// When the handshake began, in microseconds of the loop's clock.
        fileprivate let startedAt: UInt64
    }

    /// A client whose handshake has not begun.
    private struct Arrival {
        let descriptor: Int32
        let remote: SocketAddress?
        let isLineProtocol: Bool
        let acceptedAt: UInt64
    }

    /// The maximum number of concurrent handshakes, and of clients that wait for one.
    private static let maximumCount = 256, maximumWaiting = 16_384
    /// The limit for the wait, and again for the handshake.
    private static let timeoutMicroseconds: UInt64 = 10_000_000
    /// After this time, a handshake can lose its place to a waiting client.
    private static let graceMicroseconds: UInt64 = 2_000_000
    /// The time for handshakes in one iteration of the loop. The other half is left for connected clients.
    private static let microsecondsPerTurn = EventLoop.turnMicroseconds / 2

    /// The certificate presented to new clients.
    var identity: TLSIdentity
    private let loop: EventLoop
    private let completed: (Client, _ input: UnsafeRawBufferPointer) -> Void
    /// Oldest first. This object owns their descriptors.
    private var clients: [Client] = [], waiting: [Arrival] = []
    /// The last iteration of the loop that has worked on handshakes, and the time that they took.
    private var spent: (turn: Int, microseconds: UInt64) = (0, 0)
    private var buffer = [UInt8](repeating: 0, count: ClientServer.unverifiedBytes + TLSStream.recordBytes)

    /// `completed` takes over the client's descriptor. `input` is the plaintext that arrived with the end of the handshake.
    init(
        _ loop: EventLoop, _ identity: TLSIdentity,
        completed: @escaping (Client, _ input: UnsafeRawBufferPointer) -> Void
    ) {
        (self.loop, self.identity, self.completed) = (loop, identity, completed)
    }

    var count: Int { clients.count + waiting.count }

    /// When to call `advance`, in microseconds of the loop's clock.
    var deadline: UInt64 {
        let timeout = clients.first.map { $0.startedAt + Self.timeoutMicroseconds } ?? .max
        return waiting.first.map { min(timeout, $0.acceptedAt + Self.timeoutMicroseconds, nextPlaceAt) } ?? timeout
    }

    /// Takes a newly accepted client. It replaces a handshake at once only if another host has more than its fair share.
    func accept(_ descriptor: consuming FileDescriptor, from remote: SocketAddress?, isLineProtocol: Bool) {
        if clients.count >= Self.maximumCount, let largest = largestHost,
            largest.count > clients.count(where: { $0.remote?.withoutPort == remote?.withoutPort }) + 1
        {
            close(at: largest.oldest)
        }
        if waiting.count >= Self.maximumWaiting { closeOldestWaiting() }
        waiting.append(
            Arrival(
                descriptor: descriptor.release(), remote: remote, isLineProtocol: isLineProtocol, acceptedAt: loop.now))
        if clients.count < Self.maximumCount { start(waiting.removeLast()) }
    }

    /// Closes the client that has waited longest. Returns false if none waits.
    @discardableResult
    func closeOldestWaiting() -> Bool {
        guard !waiting.isEmpty else { return false }
        _ = Glibc.close(waiting.removeFirst().descriptor)
        return true
    }

    /// Closes a waiting client, or else the oldest handshake of the host that has the most. Returns false if there is none.
    func evict() -> Bool {
        if closeOldestWaiting() { return true }
        guard let largest = largestHost else { return false }
        close(at: largest.oldest)
        return true
    }

    /// Closes the clients that have timed out by `now`, and starts the handshakes for which there is room.
    func advance(now: UInt64) {
        while let first = clients.first, first.startedAt + Self.timeoutMicroseconds <= now { close(at: 0) }
        while let first = waiting.first, first.acceptedAt + Self.timeoutMicroseconds <= now { closeOldestWaiting() }
        // While this node is behind with the handshakes, their age says nothing about their clients.
        while !waiting.isEmpty, nextPlaceAt <= now, clients.count < Self.maximumCount || hasTimeLeft {
            if clients.count >= Self.maximumCount, let largest = largestHost { close(at: largest.oldest) }
            start(waiting.removeLast())
        }
    }

    private var hasTimeLeft: Bool { spent.turn != loop.turns || spent.microseconds < Self.microsecondsPerTurn }

    /// When a waiting client can start, unless a handshake ends before.
    private var nextPlaceAt: UInt64 {
        guard clients.count >= Self.maximumCount, let largest = largestHost else { return 0 }
        return clients[largest.oldest].startedAt + Self.graceMicroseconds
    }

    /// The number of handshakes of the host that has the most, and the index of its oldest one.
    private var largestHost: (count: Int, oldest: Int)? {
        let hosts = Dictionary(grouping: clients.indices) { clients[$0].remote?.withoutPort }
        return hosts.values.max { ($0.count, $1[0]) < ($1.count, $0[0]) }.map { ($0.count, $0[0]) }
    }

    private func start(_ arrival: Arrival) {
        let raw = arrival.descriptor
        Socket.setNoDelay(raw)
        guard (try? loop.register(raw, for: .read, handler: self, token: UInt32(raw))) != nil else {
            _ = Glibc.close(raw)
            return
        }
        clients.append(
            Client(
                socket: StreamSocket(identity.accept(raw)), remote: arrival.remote,
                isLineProtocol: arrival.isLineProtocol, authorities: identity.clientAuthorities, startedAt: loop.now))
    }

    /// A socket that is skipped here is reported again in the next iteration.
    func ready(_ token: UInt32, _ readiness: Readiness) {
        guard hasTimeLeft, let index = clients.firstIndex(where: { $0.socket.descriptor == Int32(token) }) else {
            return
        }
        if spent.turn != loop.turns { spent = (loop.turns, 0) }
        let before = loop.elapsedMicroseconds
        defer { spent.microseconds += loop.elapsedMicroseconds - min(before, loop.elapsedMicroseconds) }
        let socket = clients[index].socket
        if readiness.contains(.write), socket.send(.init(start: nil, count: 0)) == nil { return close(at: index) }
        var count = 0
        switch buffer.withUnsafeMutableBytes({ socket.receive(into: $0) }) {
        case .end, .failed: return close(at: index)
        case .bytes(let received): count = received
        case .nothing: break
        }
        if socket.tls?.handshake == .done {
            let client = remove(at: index)
            buffer.withUnsafeBytes { completed(client, UnsafeRawBufferPointer(rebasing: $0[..<count])) }
        } else if socket.hasUnsent || readiness.contains(.write) {
            loop.watch(socket.descriptor, for: socket.hasUnsent ? .write : .read)
        }
    }

    private func remove(at index: Int) -> Client {
        loop.deregister(clients[index].socket.descriptor)
        return clients.remove(at: index)
    }

    private func close(at index: Int) { _ = Glibc.close(remove(at: index).socket.descriptor) }
}
