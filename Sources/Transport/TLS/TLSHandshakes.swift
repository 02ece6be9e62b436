import Glibc

/// The clients of a `ClientServer` whose TLS handshake is in progress. It limits their number and their time.
final class TLSHandshakes: EventHandler {
    /// A client that has completed its handshake.
    struct Client {
        let socket: StreamSocket
        let remote: SocketAddress?
        let isLineProtocol: Bool
        /// The fingerprints of the client CAs that were trusted when the handshake began.
        let authorities: [String]
        /// When the handshake times out, in microseconds of the loop's clock.
        fileprivate let deadline: UInt64

        fileprivate var host: SocketAddress? { remote.map { SocketAddress(high: $0.high, low: $0.low, port: 0) } }
    }

    /// The maximum number of concurrent handshakes. Beyond it, the host with the most handshakes loses its oldest one.
    private static let maximumCount = 256
    private static let timeoutMicroseconds: UInt64 = 10_000_000

    /// The certificate presented to new clients.
    var identity: TLSIdentity
    private let loop: EventLoop
    private let completed: (Client, _ input: UnsafeRawBufferPointer) -> Void
    /// Oldest first. This object owns their descriptors.
    private var clients: [Client] = []
    private var buffer = [UInt8](repeating: 0, count: ClientServer.unverifiedBytes + TLSStream.recordBytes)

    /// `completed` takes over the client's descriptor. `input` is the plaintext that arrived with the end of the handshake.
    init(
        _ loop: EventLoop, _ identity: TLSIdentity,
        completed: @escaping (Client, _ input: UnsafeRawBufferPointer) -> Void
    ) {
        (self.loop, self.identity, self.completed) = (loop, identity, completed)
    }

    var count: Int { clients.count }

    /// The earliest timeout, in microseconds of the loop's clock.
    var deadline: UInt64 { clients.first?.deadline ?? .max }

    /// Starts the handshake with a newly accepted client.
    func accept(_ descriptor: consuming FileDescriptor, from remote: SocketAddress?, isLineProtocol: Bool) {
        if clients.count >= Self.maximumCount { _ = evict() }
        let raw = descriptor.raw
        Socket.setNoDelay(raw)
        guard (try? loop.register(raw, for: .read, handler: self, token: UInt32(raw))) != nil else { return }
        let socket = StreamSocket(identity.accept(descriptor.release()))
        clients.append(
            Client(
                socket: socket, remote: remote, isLineProtocol: isLineProtocol, authorities: identity.clientAuthorities,
                deadline: loop.now + Self.timeoutMicroseconds))
    }

    /// Closes the oldest handshake of the host that has the most. Returns false if there is none.
    func evict() -> Bool {
        let hosts = Dictionary(grouping: clients.indices) { clients[$0].host }
        guard let oldest = hosts.values.max(by: { $0.count < $1.count })?.first else { return false }
        close(at: oldest)
        return true
    }

    /// Closes the handshakes that have timed out by `now`.
    func expire(now: UInt64) {
        while !clients.isEmpty, deadline <= now { close(at: 0) }
    }

    func ready(_ token: UInt32, _ readiness: Readiness) {
        guard let index = clients.firstIndex(where: { $0.socket.descriptor == Int32(token) }) else { return }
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
