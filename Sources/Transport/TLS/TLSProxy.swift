import Glibc

/// TLS in front of a server for plain connections. What a client sends is decrypted and goes to the server through a pair of local
/// sockets, and answers come back the same way. So the server need not know of it, and plain connections cost nothing.
final class TLSProxy: EventHandler, LoopObserver {
    /// The most clients that have not finished their handshakes. Another one takes the place of the oldest of the host that has
    /// most of them.
    private static let maximumHandshakes = 256
    private static let handshakeMicroseconds: UInt64 = 10_000_000
    private static let lingerMicroseconds: UInt64 = 2_000_000
    /// How long a client may take nothing of what the server has left for it.
    private static let silenceMicroseconds: UInt64 = 30_000_000

    private final class Client {
        let slot: Int
        let outer: Int32
        let remote: SocketAddress?
        let tls: TLSStream
        /// The authorities that the handshake trusts.
        var authorities: [String] = []
        /// The end of the pair that is here; -1 until the handshake is done.
        var inner: Int32 = -1
        var toServer = ByteBuffer()
        var toClient = ByteBuffer()
        var watched: (outer: Readiness, inner: Readiness) = (.read, [])
        /// The server has hung up, and epoll would say so without end: what it left is read as the client takes it.
        var serverIsGone = false
        /// One side sends no more.
        var (clientHasEnded, serverHasEnded) = (false, false)
        /// When to stop waiting for the client, in microseconds; `.max` for never.
        var deadline: UInt64

        init(_ slot: Int, _ outer: Int32, _ remote: SocketAddress?, _ tls: TLSStream, deadline: UInt64) {
            (self.slot, self.outer, self.remote, self.tls, self.deadline) = (slot, outer, remote, tls, deadline)
        }

        var host: SocketAddress? { remote.map { SocketAddress(high: $0.high, low: $0.low, port: 0) } }

        deinit {
            _ = Glibc.close(outer)
            if inner >= 0 { _ = Glibc.close(inner) }
        }
    }

    /// What new clients are shown.
    var identity: TLSIdentity
    private let loop: EventLoop
    private let adopt: (consuming FileDescriptor, SocketAddress?, TLSPeer?) -> Bool
    private var clients: [Client?] = []
    private var freeSlots: [Int] = []
    /// Clients whose handshakes are under way, the oldest first.
    private var handshakes: [Int] = []
    private let readBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 64 << 10, alignment: 64)
    private let plain = UnsafeMutableRawBufferPointer.allocate(byteCount: 64 << 10, alignment: 64)

    /// `adopt` gives the server its end of a connection; false if the server takes no more.
    init(
        _ loop: EventLoop, _ identity: TLSIdentity,
        adopt: @escaping (consuming FileDescriptor, SocketAddress?, TLSPeer?) -> Bool
    ) {
        (self.loop, self.identity, self.adopt) = (loop, identity, adopt)
        loop.add(self)
    }

    deinit {
        readBuffer.deallocate()
        plain.deallocate()
    }

    /// The open files here, besides those of the server, and those that clients will need after their handshakes.
    var descriptors: Int { 2 * (clients.count - freeSlots.count) + handshakes.count }

    private func evictHandshake() {
        let waiting = handshakes.compactMap { clients[$0] }
        let hosts = Dictionary(grouping: waiting, by: \.host)
        if let oldest = hosts.values.max(by: { $0.count < $1.count })?.first { destroy(oldest) }
    }

    /// Takes a client that has just connected.
    func accept(_ descriptor: consuming FileDescriptor, from remote: SocketAddress?) {
        if handshakes.count >= Self.maximumHandshakes { evictHandshake() }
        Socket.setNoDelay(descriptor.raw)
        let slot = freeSlots.popLast() ?? clients.count
        if slot == clients.count { clients.append(nil) }
        let outer = descriptor.release()
        let client = Client(
            slot, outer, remote, identity.accept(outer), deadline: loop.now + Self.handshakeMicroseconds)
        client.authorities = identity.clientAuthorities
        guard (try? loop.register(outer, for: .read, handler: self, token: UInt32(slot) << 1)) != nil else {
            freeSlots.append(slot)
            return
        }
        clients[slot] = client
        deadline = min(deadline, client.deadline)
        handshakes.append(slot)
    }

    /// Ends everything at once.
    func shutDown() {
        for case let client? in clients { destroy(client) }
        loop.remove(self)
    }

    private func destroy(_ client: Client) {
        guard clients[client.slot] === client else { return }
        loop.deregister(client.outer)
        if client.inner >= 0, !client.serverIsGone { loop.deregister(client.inner) }
        handshakes.removeAll { $0 == client.slot }
        clients[client.slot] = nil
        freeSlots.append(client.slot)
    }

    // MARK: - The loop's side

    /// When some client may be late.
    private(set) var deadline = UInt64.max

    func endTurn(now: UInt64) {
        guard now >= deadline else { return }
        for case let client? in clients where now >= client.deadline { destroy(client) }
        deadline = clients.reduce(.max) { min($0, $1?.deadline ?? .max) }
    }

    func ready(_ token: UInt32, _ readiness: Readiness) {
        guard let client = clients[Int(token >> 1)] else { return }
        if token & 1 == 0 { outerReady(client, readiness) } else { innerReady(client, readiness) }
        if clients[client.slot] === client { settle(client) }
    }

    private func outerReady(_ client: Client, _ readiness: Readiness) {
        if readiness.contains(.write) { sendOut(client) }
        guard !readiness.isDisjoint(with: [.read, .failed]), clients[client.slot] === client else { return }
        switch Socket.receive(client.outer, into: readBuffer) {
        case .nothing: return
        case .failed: return destroy(client)
        case .end:
            client.clientHasEnded = true
            if client.inner < 0 || client.serverHasEnded { return destroy(client) }
        case .bytes(let count):
            guard client.tls.wire.receive(UnsafeRawBufferPointer(rebasing: readBuffer[..<count])) else {
                return destroy(client)
            }
        }
        if client.inner < 0 { continueHandshake(client) }
        if client.inner >= 0 { sendIn(client) }
    }

    private func innerReady(_ client: Client, _ readiness: Readiness) {
        if readiness.contains(.write) { sendIn(client) }
        guard !readiness.isDisjoint(with: [.read, .failed]), clients[client.slot] === client else { return }
        sendOut(client)
        guard !readiness.isDisjoint(with: .failed), clients[client.slot] === client else { return }
        client.serverIsGone = true
        loop.deregister(client.inner)
        if !client.toClient.isEmpty { wait(Self.silenceMicroseconds, for: client) }
    }

    private func wait(_ microseconds: UInt64, for client: Client) {
        client.deadline = loop.now + microseconds
        deadline = min(deadline, client.deadline)
    }

    private func continueHandshake(_ client: Client) {
        switch client.tls.continueHandshake() {
        case .inProgress: return
        case .failed: return destroy(client)
        case .done: break
        }
        var pair: (Int32, Int32) = (-1, -1)
        let isMade = withUnsafeMutablePointer(to: &pair) {
            $0.withMemoryRebound(to: Int32.self, capacity: 2) {
                socketpair(AF_UNIX, Int32(SOCK_STREAM.rawValue) | nonBlocking, 0, $0)
            }
        }
        guard isMade == 0 else { return destroy(client) }
        client.inner = pair.0
        handshakes.removeAll { $0 == client.slot }
        client.deadline = .max
        let isTaken = adopt(
            FileDescriptor(adopting: pair.1), client.remote, client.tls.peer(trusting: client.authorities))
        let isWatched =
            (try? loop.register(pair.0, for: .read, handler: self, token: UInt32(client.slot) << 1 | 1)) != nil
        client.watched.inner = .read
        if !isTaken || !isWatched { destroy(client) }
    }

    // MARK: - Both ways

    /// Passes on what the client has sent, as far as the server takes it.
    private func sendIn(_ client: Client) {
        while true {
            if !client.toServer.isEmpty {
                guard let sent = Socket.send(client.inner, UnsafeRawBufferPointer(client.toServer.readable)) else {
                    return destroy(client)
                }
                client.toServer.consume(sent)
                if !client.toServer.isEmpty { return }
            }
            switch client.tls.read(into: plain) {
            case .bytes(let count): client.toServer.append(UnsafeRawBufferPointer(rebasing: plain[..<count]))
            case .failed: return destroy(client)
            case .nothing where !client.clientHasEnded: return
            case .nothing, .end:
                client.clientHasEnded = true
                shutdown(client.inner, Int32(SHUT_WR))
                return
            }
        }
    }

    /// Passes on what the server has sent, as far as the client takes it.
    private func sendOut(_ client: Client) {
        while true {
            while !client.toClient.isEmpty {
                guard let sent = client.tls.write(UnsafeRawBufferPointer(client.toClient.readable)) else {
                    return destroy(client)
                }
                if sent == 0 { return }
                client.toClient.consume(sent)
                if client.serverIsGone { wait(Self.silenceMicroseconds, for: client) }
            }
            guard client.inner >= 0, !client.serverHasEnded else { return }
            switch Socket.receive(client.inner, into: plain) {
            case .bytes(let count): client.toClient.append(UnsafeRawBufferPointer(rebasing: plain[..<count]))
            case .nothing: return
            case .failed: return destroy(client)
            case .end:
                client.serverHasEnded = true
                client.tls.end()
                if client.clientHasEnded { return destroy(client) }
                shutdown(client.outer, Int32(SHUT_WR))
                return wait(Self.lingerMicroseconds, for: client)
            }
        }
    }

    /// Reads on where there is room for it, and watches for room where there is none.
    private func settle(_ client: Client) {
        var (outer, inner): (Readiness, Readiness) = ([], [])
        if !client.clientHasEnded, client.toServer.isEmpty { outer.insert(.read) }
        if !client.toClient.isEmpty { outer.insert(.write) }
        if !client.serverHasEnded, client.toClient.isEmpty { inner.insert(.read) }
        if !client.toServer.isEmpty { inner.insert(.write) }
        // The end of a client that has got all is all that is left to hear.
        if client.serverHasEnded, !client.clientHasEnded { outer = .read }
        if outer != client.watched.outer { loop.watch(client.outer, for: outer) }
        if client.inner >= 0, !client.serverIsGone, inner != client.watched.inner {
            loop.watch(client.inner, for: inner)
        }
        client.watched = (outer, client.inner >= 0 ? inner : [])
    }
}
