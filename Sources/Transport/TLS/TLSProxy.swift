import Glibc

/// An in-process proxy that terminates TLS for a `ClientServer`.
///
/// After the handshake it creates a socket pair, hands one end to the server, and relays plaintext through the other.
/// The server thus needs no TLS logic, and plaintext connections pay nothing for TLS support.
final class TLSProxy: EventHandler, LoopObserver {
    /// The maximum number of concurrent handshakes. Beyond it, the host with the most handshakes loses its oldest one.
    private static let maximumHandshakes = 256
    private static let handshakeMicroseconds: UInt64 = 10_000_000
    private static let lingerMicroseconds: UInt64 = 2_000_000
    /// How long a client may go without reading after the server has closed its end.
    private static let silenceMicroseconds: UInt64 = 30_000_000
    /// The limit on the buffers of all clients. Each has up to about 150 KiB, and only while one side is not reading.
    private static let maximumBytes = 64 << 20
    /// How often one client's output is read in an iteration of the loop. This covers a full socket pair.
    private static let readsPerTurn = 8

    private final class Client {
        let slot: Int
        let outer: Int32
        let remote: SocketAddress?
        let tls: TLSStream
        /// The fingerprints of the client CAs that were trusted when the handshake began.
        var authorities: [String] = []
        /// The proxy's end of the socket pair, or -1 until the handshake is complete.
        var inner: Int32 = -1
        /// Shared with the server's connection once the handshake is complete.
        var holding: ClientUsage.Holding?
        var toServer = ByteBuffer()
        var toClient = ByteBuffer()
        var watched: (outer: Readiness, inner: Readiness) = (.read, [])
        /// Set when the server has closed its end. `inner` is then removed from epoll, which would report the hang-up
        /// forever, and its remaining data is read whenever the client can take more.
        var serverIsGone = false
        /// Whether each side has finished sending.
        var (clientHasEnded, serverHasEnded) = (false, false)
        /// When to give up on the client, in microseconds of the loop's clock, or `.max` for never.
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

    /// The certificate presented to new clients.
    var identity: TLSIdentity
    /// Called when the buffers exceed their limit. It must call `shed` with all proxies that share one `ClientUsage`.
    var onFull: () -> Void = {}
    private let usage: ClientUsage
    private let loop: EventLoop
    private let adopt: (consuming FileDescriptor, SocketAddress?, TLSPeer?) -> ClientUsage.Holding?
    private var clients: [Client?] = []
    private var freeSlots: [Int] = []
    /// The indices in `clients` of those with a handshake in progress, oldest first.
    private var handshakes: [Int] = []
    private let readBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 64 << 10, alignment: 64)
    private let plain = UnsafeMutableRawBufferPointer.allocate(byteCount: 64 << 10, alignment: 64)

    /// `adopt` hands the server its end of a new socket pair, and returns nil if the server rejects it.
    init(
        _ loop: EventLoop, _ identity: TLSIdentity, _ usage: ClientUsage,
        adopt: @escaping (consuming FileDescriptor, SocketAddress?, TLSPeer?) -> ClientUsage.Holding?
    ) {
        (self.loop, self.identity, self.usage, self.adopt) = (loop, identity, usage, adopt)
        loop.add(self)
    }

    deinit {
        readBuffer.deallocate()
        plain.deallocate()
    }

    /// The descriptors that the proxy uses or will need for pending handshakes, excluding those already handed to the
    /// server.
    var descriptors: Int { 2 * (clients.count - freeSlots.count) + handshakes.count }

    private func evictHandshake() {
        let waiting = handshakes.compactMap { clients[$0] }
        let hosts = Dictionary(grouping: waiting, by: \.host)
        if let oldest = hosts.values.max(by: { $0.count < $1.count })?.first { destroy(oldest) }
    }

    /// Closes one client that the server has finished with, or else one in its handshake. Returns false if there is none.
    func evictUnserved() -> Bool {
        if let client = clients.lazy.compactMap(\.self).first(where: \.serverIsGone) {
            destroy(client)
            return true
        }
        defer { evictHandshake() }
        return !handshakes.isEmpty
    }

    /// Closes the client that shares this holding with a connection of the server.
    func close(_ holding: ClientUsage.Holding) {
        for case let client? in clients where client.holding === holding { destroy(client) }
    }

    /// Closes clients of the largest users until the buffers are within their limit, and returns their number.
    static func shed(_ proxies: [TLSProxy], _ usage: ClientUsage) -> Int {
        var (holders, count) = ([(proxy: TLSProxy, client: Client, account: ClientAccount)](), 0)
        for proxy in proxies {
            for case let client? in proxy.clients {
                guard let holding = client.holding, holding.amounts[.proxied] > 0 else { continue }
                holders.append((proxy, client, holding.account))
            }
        }
        usage.shed(.proxied, limit: maximumBytes, among: holders, account: \.account) {
            $0.proxy.destroy($0.client)
            count += 1
        }
        return count
    }

    /// Starts the handshake with a newly accepted client.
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

    /// Closes all connections immediately.
    func shutDown() {
        for case let client? in clients { destroy(client) }
        loop.remove(self)
    }

    private func destroy(_ client: Client) {
        guard clients[client.slot] === client else { return }
        loop.deregister(client.outer)
        if client.inner >= 0, !client.serverIsGone { loop.deregister(client.inner) }
        handshakes.removeAll { $0 == client.slot }
        if let holding = client.holding { usage.set(.proxied, of: holding, to: 0) }
        clients[client.slot] = nil
        freeSlots.append(client.slot)
    }

    // MARK: - Event loop callbacks

    /// The earliest time at which a client may time out, in microseconds of the loop's clock.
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
        guard !readiness.isDisjoint(with: .failed) else { return sendOut(client) }
        client.serverIsGone = true
        loop.deregister(client.inner)
        sendOut(client)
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
        client.holding = adopt(
            FileDescriptor(adopting: pair.1), client.remote, client.tls.peer(trusting: client.authorities))
        let isWatched =
            (try? loop.register(pair.0, for: .read, handler: self, token: UInt32(client.slot) << 1 | 1)) != nil
        client.watched.inner = .read
        if client.holding == nil || !isWatched { destroy(client) }
    }

    // MARK: - Relaying

    /// Decrypts the client's data and forwards it until the server's socket is full.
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

    /// Encrypts the server's data and forwards it until the client's socket is full.
    private func sendOut(_ client: Client) {
        var reads = 0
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
            // A thread with a `LentSocket` can refill the pair as fast as it is read. epoll reports the rest later.
            reads += 1
            guard reads <= Self.readsPerTurn || client.serverIsGone else { return }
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

    /// Applies backpressure: reads from each side only while the other side has no pending output.
    private func settle(_ client: Client) {
        var (outer, inner): (Readiness, Readiness) = ([], [])
        if !client.clientHasEnded, client.toServer.isEmpty { outer.insert(.read) }
        if !client.toClient.isEmpty { outer.insert(.write) }
        if !client.serverHasEnded, client.toClient.isEmpty { inner.insert(.read) }
        if !client.toServer.isEmpty { inner.insert(.write) }
        // Everything has been sent, so only wait for the client to close.
        if client.serverHasEnded, !client.clientHasEnded { outer = .read }
        if outer != client.watched.outer { loop.watch(client.outer, for: outer) }
        if client.inner >= 0, !client.serverIsGone, inner != client.watched.inner {
            loop.watch(client.inner, for: inner)
        }
        client.watched = (outer, client.inner >= 0 ? inner : [])
        guard let holding = client.holding else { return }
        usage.set(
            .proxied, of: holding,
            to: client.toServer.reserved + client.toClient.reserved + client.tls.wire.reservedBytes)
        if usage.total[.proxied] > Self.maximumBytes { onFull() }
    }
}
