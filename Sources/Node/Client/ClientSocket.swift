import Glibc
import Transport

/// Why a request to a node failed. The description is meant for the terminal.
package enum ClientError: Error, Equatable, CustomStringConvertible {
    /// No server accepts connections at the address.
    case unreachable(NodeURL, reason: String)
    /// The connection closed before the response was complete.
    case brokenOff(NodeURL, reason: String)
    /// The response timed out.
    case tooSlow(NodeURL, seconds: Int)
    /// The server is not a Hypha node.
    case notANode(NodeURL, reason: String)
    /// The node refused the request.
    case refused(status: Int, message: String)
    /// The node refused a command on a WebSocket.
    case rejected(String)

    package var description: String {
        switch self {
        case .unreachable(let node, let reason):
            "no node answers at \(node) (\(reason)); "
                + (node.target.isLoopback
                    ? "start one with `\(programName) serve --http \(node.target)`, or name another with --node URL"
                    : "is one running there? name another with --node URL")
        case .brokenOff(let node, let reason):
            "the connection to \(node) broke off (\(reason)); try again, or another --node"
        case .tooSlow(let node, let seconds): "\(node) did not answer within \(seconds) s; try another --node"
        case .notANode(let node, let reason): "what answers at \(node) is not a Hypha node (\(reason)); check --node"
        case .refused(let status, let message): "\(printable(message)) (HTTP \(status))"
        case .rejected(let message): "the node refuses: \(message)"
        }
    }
}

/// A blocking TCP connection for client commands. Every wait has a time limit.
package struct ClientSocket: ~Copyable {
    /// The descriptor, which is non-blocking and belongs to this value.
    package let descriptor: Int32
    private let node: NodeURL
    /// Nil for a plain connection.
    private let tls: TLSClient?

    /// Connects to the first of the node's addresses that accepts. The timeout applies to each address.
    package init(to node: NodeURL, milliseconds: Int, trust: TLSClient.Trust = Login.trust) throws(ClientError) {
        let descriptor = try Self.connect(to: node, milliseconds: milliseconds)
        do throws(ClientError) {
            tls =
                node.isSecure
                ? try Self.secure(descriptor, node, Deadline(milliseconds: milliseconds), trust: trust) : nil
        } catch {
            close(descriptor)
            throw error
        }
        (self.descriptor, self.node) = (descriptor, node)
    }

    private static func connect(to node: NodeURL, milliseconds: Int) throws(ClientError) -> Int32 {
        let addresses: [SocketAddress]
        do throws(SocketError) {
            addresses = try node.target.resolve()
        } catch {
            throw .unreachable(node, reason: "\(error)")
        }
        var reason = "no address"
        for address in addresses {
            switch connect(to: address, milliseconds: milliseconds) {
            case .success(let descriptor): return descriptor
            case .failure(let failure): reason = failure.reason
            }
        }
        throw .unreachable(node, reason: reason)
    }

    deinit { close(descriptor) }

    /// Performs the TLS handshake.
    private static func secure(
        _ descriptor: Int32, _ node: NodeURL, _ deadline: Deadline, trust: TLSClient.Trust
    ) throws(ClientError) -> TLSClient {
        // OpenSSL writes without the flag that suppresses the signal.
        signal(SIGPIPE, SIG_IGN)
        let library: OpenSSL
        do throws(OpenSSL.LoadError) { library = try OpenSSL.shared.get() } catch {
            throw .unreachable(node, reason: error.description)
        }
        let host = node.target.host.filter { $0 != "[" && $0 != "]" }
        let tls = TLSClient(library, descriptor: descriptor, host: host, trust: trust)
        var room = [UInt8](repeating: 0, count: 16 << 10)
        while true {
            do throws(TLSError) { if try tls.continueHandshake() { return tls } } catch {
                let hint = "; if this is your cluster, log in with one of its tokens: hypha login \(node)"
                throw .unreachable(node, reason: "TLS: \(error)" + (trust == Login.trust ? hint : ""))
            }
            guard wait(descriptor, POLLIN, deadline) else { throw .tooSlow(node, seconds: 3) }
            let count = room.withUnsafeMutableBytes { recv(descriptor, $0.baseAddress, $0.count, 0) }
            guard count > 0 else { throw .brokenOff(node, reason: "it speaks no TLS") }
            room.withUnsafeBytes { tls.receive(UnsafeRawBufferPointer(rebasing: $0[..<count])) }
        }
    }

    /// Sends everything, waiting at most `milliseconds` in all.
    package func send(_ bytes: [UInt8], milliseconds: Int) throws(ClientError) {
        let deadline = Deadline(milliseconds: milliseconds)
        var sent = 0
        while sent < bytes.count {
            let count = bytes.withUnsafeBytes { bytes in
                let rest = UnsafeRawBufferPointer(rebasing: bytes[sent...])
                return tls?.write(rest) ?? Glibc.send(descriptor, rest.baseAddress, rest.count, Int32(MSG_NOSIGNAL))
            }
            if tls != nil, count == 0 {
                guard Self.wait(descriptor, POLLOUT, deadline) else { throw tooSlow(milliseconds) }
            } else if count >= 0 {
                sent += count
            } else if errno == EAGAIN {
                guard Self.wait(descriptor, POLLOUT, deadline) else { throw tooSlow(milliseconds) }
            } else if errno != EINTR {
                throw .brokenOff(node, reason: systemMessage(errno))
            }
        }
    }

    /// Waits until `deadline` for bytes and appends them to `buffer`; false at the end of the stream.
    package func receive(into buffer: inout [UInt8], deadline: Deadline) throws(ClientError) -> Bool {
        var chunk = [UInt8](repeating: 0, count: 65_536)
        while true {
            let count = chunk.withUnsafeMutableBytes { recv(descriptor, $0.baseAddress, $0.count, 0) }
            if count > 0 {
                guard let tls else {
                    buffer += chunk[..<count]
                    return true
                }
                chunk.withUnsafeBytes { tls.receive(UnsafeRawBufferPointer(rebasing: $0[..<count])) }
                guard let plain = tls.read() else { return false }
                buffer += plain
                if plain.isEmpty { continue }
                return true
            }
            if count == 0 { return false }
            if errno == EAGAIN {
                guard Self.wait(descriptor, POLLIN, deadline) else { throw tooSlow(deadline.milliseconds) }
            } else if errno != EINTR {
                throw .brokenOff(node, reason: systemMessage(errno))
            }
        }
    }

    private func tooSlow(_ milliseconds: Int) -> ClientError { .tooSlow(node, seconds: (milliseconds + 999) / 1_000) }

    private static func connect(to address: SocketAddress, milliseconds: Int) -> Result<Int32, Problem> {
        let kind = Int32(SOCK_STREAM.rawValue) | Int32(SOCK_CLOEXEC.rawValue) | Int32(SOCK_NONBLOCK.rawValue)
        let descriptor = socket(address.family, kind, 0)
        guard descriptor >= 0 else { return .failure(Problem(systemMessage(errno))) }
        var one: Int32 = 1
        setsockopt(descriptor, Int32(IPPROTO_TCP), TCP_NODELAY, &one, 4)
        var code = address.withSockaddr(family: address.family) { Glibc.connect(descriptor, $0, $1) } == 0 ? 0 : errno
        if code == EINPROGRESS {
            var size = socklen_t(4)
            if !wait(descriptor, POLLOUT, Deadline(milliseconds: milliseconds)) {
                code = ETIMEDOUT
            } else if getsockopt(descriptor, SOL_SOCKET, SO_ERROR, &code, &size) != 0 {
                code = errno
            }
        }
        if code == 0 { return .success(descriptor) }
        close(descriptor)
        return .failure(Problem(systemMessage(code)))
    }

    private static func wait(_ descriptor: Int32, _ event: Int32, _ deadline: Deadline) -> Bool {
        var entry = pollfd(fd: descriptor, events: Int16(event), revents: 0)
        while true {
            let count = poll(&entry, 1, Int32(clamping: deadline.remainingMs))
            if count > 0 { return true }
            if count == 0 || errno != EINTR { return false }
        }
    }
}

package struct Deadline {
    package let milliseconds: Int
    private let end: UInt64

    package init(milliseconds: Int) {
        self.milliseconds = milliseconds
        end = MonotonicClock.now() + UInt64(milliseconds) * 1_000
    }

    /// Milliseconds until the end, rounded up; 0 after it.
    package var remainingMs: Int {
        let now = MonotonicClock.now()
        return now < end ? Int((end - now + 999) / 1_000) : 0
    }
}
