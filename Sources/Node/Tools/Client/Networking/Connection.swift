import CEpoll
import Glibc
import Transport

/// A non-blocking TCP connection with optional TLS. It closes when the last reference is released.
///
/// Any number of tasks may send while one task receives. Senders append to one queue, so their messages never
/// interleave.
package actor Connection {
    package nonisolated let descriptor: Int32
    nonisolated let node: NodeURL
    private var stream: StreamSocket
    private var unsent: ArraySlice<UInt8> = []

    /// Connects to the first of the node's addresses that accepts. The timeout applies to the name lookup and to each
    /// address separately.
    package static func open(
        to node: NodeURL, trust: TLSTrust, timeout: Duration, through proxy: HTTPProxy? = nil
    ) async throws -> Connection {
        var reason = "the host has no address"
        for address in try await resolve(proxy?.server ?? node, timeout: timeout) {
            do {
                let connection = try Connection(node, family: address.family)
                try await connection.connect(to: address, until: .now + timeout)
                if let proxy { try await connection.openTunnel(through: proxy, until: .now + timeout) }
                if node.isSecure { try await connection.startTLS(trust: trust, until: .now + timeout) }
                return connection
            } catch let error as ConnectionError where error.kind == .unreachable {
                reason = error.reason
            }
        }
        throw ConnectionError(.unreachable, node, reason)
    }

    /// `getaddrinfo` blocks and cannot be interrupted, so it runs on its own thread, which is abandoned after a timeout
    /// or cancellation.
    private static func resolve(_ node: NodeURL, timeout: Duration) async throws -> [SocketAddress] {
        if let numeric = try? SocketAddress(parsing: node.target.description) { return [numeric] }
        let (results, continuation) = AsyncThrowingStream<[SocketAddress], any Error>.makeStream()
        BackgroundThread.start {
            do { continuation.yield(try node.target.resolve()) } catch {
                continuation.finish(throwing: ConnectionError(.unreachable, node, "\(error)"))
            }
        }
        let timer = Task {
            try await Task.sleep(for: timeout)
            continuation.finish(throwing: ConnectionError(.unreachable, node, "the name lookup timed out"))
        }
        defer { timer.cancel() }
        for try await addresses in results { return addresses }
        throw CancellationError()
    }

    private init(_ node: NodeURL, family: Int32) throws {
        let descriptor = socket(family, Int32(SOCK_STREAM.rawValue | SOCK_CLOEXEC.rawValue | SOCK_NONBLOCK.rawValue), 0)
        guard descriptor >= 0 else { throw ConnectionError(.unreachable, node, systemMessage(errno)) }
        var isOn: Int32 = 1
        setsockopt(descriptor, Int32(IPPROTO_TCP), TCP_NODELAY, &isOn, socklen_t(MemoryLayout<Int32>.size))
        self.descriptor = descriptor
        self.node = node
        stream = StreamSocket(plain: descriptor)
    }

    deinit { close(descriptor) }

    /// Connects without blocking. It calls `connect` repeatedly, because later calls return the status of the attempt
    /// in progress.
    private func connect(to address: SocketAddress, until deadline: ContinuousClock.Instant) async throws {
        while address.withSockaddr(family: address.family, { Glibc.connect(descriptor, $0, $1) }) != 0 {
            let code = errno
            if code == EISCONN { return }
            guard code == EINPROGRESS || code == EALREADY, .now < deadline else {
                let isPending = code == EINPROGRESS || code == EALREADY
                throw ConnectionError(.unreachable, node, systemMessage(isPending ? ETIMEDOUT : code))
            }
            try await Poller.shared.wait(descriptor, for: EPOLLOUT, until: deadline)
        }
    }

    private func openTunnel(through proxy: HTTPProxy, until deadline: ContinuousClock.Instant) async throws {
        var reason: String
        do {
            try await send(proxy.connectRequest(to: node), until: deadline)
            let status = try await ResponseReader.readHead(self, until: deadline).0.status
            if (200..<300).contains(status) { return }
            reason = "responded with \(status)"
        } catch let error as ConnectionError {
            reason = "failed: \(error.reason)"
        }
        throw ConnectionError(.unreachable, node, "the proxy \(proxy.server) \(reason)")
    }

    private func startTLS(trust: TLSTrust, until deadline: ContinuousClock.Instant) async throws {
        do {
            let tls = TLSClient(try OpenSSL.shared.get(), descriptor: descriptor, host: node.target.host, trust: trust)
            stream = tls.socket
            while try !tls.isEstablished() {
                try await send([], until: deadline)
                try await wait(for: EPOLLIN, until: deadline)
                let result = readOnce().result
                if result == .end || result == .failed, try !tls.isEstablished() {
                    throw ConnectionError(.closed, node, "the server closed the connection during the handshake")
                }
            }
        } catch let error where !(error is CancellationError) {
            throw ConnectionError(.handshakeFailed, node, (error as? ConnectionError)?.reason ?? "\(error)")
        }
    }

    /// Whether the connection is open and has no unread input, as an idle keep-alive connection should.
    nonisolated var isIdle: Bool {
        var byte: UInt8 = 0
        return recv(descriptor, &byte, 1, Int32(MSG_PEEK)) < 0 && errno == EAGAIN
    }

    func send(_ bytes: [UInt8], until deadline: ContinuousClock.Instant) async throws {
        unsent += bytes
        while !unsent.isEmpty || stream.hasUnsent {
            guard let count = unsent.withUnsafeBytes({ [stream] in stream.send($0) }) else {
                throw ConnectionError(.closed, node, "the server closed the connection")
            }
            unsent = count == unsent.count ? [] : unsent.dropFirst(count)
            if !unsent.isEmpty || stream.hasUnsent { try await wait(for: EPOLLOUT, until: deadline) }
        }
    }

    /// Returns the next bytes, or nil at the end of the stream.
    func receive(until deadline: ContinuousClock.Instant) async throws -> [UInt8]? {
        try Task.checkCancellation()
        while true {
            let (result, bytes, code) = readOnce()
            switch result {
            case .bytes: return bytes
            case .end: return nil
            case .failed: throw ConnectionError(.closed, node, code == 0 ? "TLS has failed" : systemMessage(code))
            case .nothing: try await wait(for: EPOLLIN, until: deadline)
            }
        }
    }

    private func readOnce() -> (result: Socket.Received, bytes: [UInt8], code: Int32) {
        withUnsafeTemporaryAllocation(byteCount: 80 << 10, alignment: 1) { [stream] buffer in
            errno = 0
            let result = stream.receive(into: buffer)
            guard case .bytes(let count) = result else { return (result, [], errno) }
            return (result, Array(buffer[..<count]), 0)
        }
    }

    private func wait(for events: EPOLL_EVENTS, until deadline: ContinuousClock.Instant) async throws {
        guard .now < deadline else { throw ConnectionError(.timedOut, node, "no response") }
        try await Poller.shared.wait(descriptor, for: events, until: deadline)
    }
}
