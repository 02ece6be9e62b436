import CEpoll
import Glibc

/// A non-blocking TCP listening socket that is served by an ``EventLoop``.
///
/// It accepts at most 128 connections per loop iteration, so that a burst of new clients cannot starve existing ones.
/// When the process runs out of descriptors or memory, it pauses for 100 ms and leaves new connections in the kernel's
/// backlog.
public final class Listener: EventHandler, LoopObserver {
    private static let maximumBatch = 128
    private static let pauseMicroseconds: UInt64 = 100_000

    private let loop: EventLoop
    private let descriptor: FileDescriptor
    private let accepted: (consuming FileDescriptor, SocketAddress?) -> Void
    /// The number of failed accept(2) calls.
    public private(set) var errors = 0
    /// The end of the current pause, or `.max` if the listener is not paused. It observes the loop only meanwhile.
    package private(set) var deadline = UInt64.max
    /// The bound address. If port 0 was requested, this has the port that the kernel assigned.
    public let address: SocketAddress

    /// Listens on `address` and registers with `loop`, which retains the listener until ``close()``.
    ///
    /// `accepted` receives each new connection as a non-blocking socket. If the address comes from a command-line flag,
    /// pass the flag as `option` to have error messages name it.
    ///
    /// - Throws: ``SocketError/cannotListen(address:code:option:)`` if the address cannot be bound, or
    ///   ``SocketError/system(call:code:)``.
    public init(
        _ loop: EventLoop, on address: SocketAddress, option: String? = nil,
        accepted: @escaping (_ descriptor: consuming FileDescriptor, _ remote: SocketAddress?) -> Void
    ) throws(SocketError) {
        self.loop = loop
        self.accepted = accepted
        let family = address.family
        let raw = socket(family, Int32(SOCK_STREAM.rawValue) | nonBlocking, 0)
        if raw < 0 { throw .system(call: "socket", code: errno) }
        let descriptor = FileDescriptor(adopting: raw)
        Socket.set(raw, SOL_SOCKET, SO_REUSEADDR, 1)
        if family == AF_INET6 { Socket.set(raw, Int32(IPPROTO_IPV6), IPV6_V6ONLY, address.isUnspecified ? 0 : 1) }
        guard address.withSockaddr(family: family, { bind(raw, $0, $1) }) == 0, listen(raw, 4_096) == 0 else {
            throw .cannotListen(address: "\(address)", code: errno, option: option)
        }
        self.address = SocketAddress.local(of: raw) ?? address
        self.descriptor = descriptor
        try loop.register(raw, for: .read, handler: self)
    }

    /// Stops listening. Accepted connections stay open.
    public func close() {
        loop.deregister(descriptor.raw)
        loop.remove(self)
        shutdown(descriptor.raw, Int32(SHUT_RDWR))
    }

    /// Accepts pending connections. The event loop calls this.
    public func ready(_ token: UInt32, _ readiness: Readiness) {
        for _ in 0..<Self.maximumBatch {
            let (remote, raw) = SocketAddress.filled { cepoll_accept(descriptor.raw, $0, $1, nonBlocking) }
            if raw >= 0 {
                accepted(FileDescriptor(adopting: raw), remote)
                continue
            }
            switch errno {
            case EAGAIN: return
            case EMFILE, ENFILE, ENOBUFS, ENOMEM:
                // Stop accepting for a moment. The connection that could not be accepted stays in the kernel's backlog,
                // so epoll would otherwise report it again immediately and the loop would spin.
                errors += 1
                loop.watch(descriptor.raw, for: [])
                if deadline == .max { loop.add(self) }
                deadline = loop.now + Self.pauseMicroseconds
                return
            default:
                // Only this connection failed, for example because the client reset it while it was in the backlog (see
                // accept(2)). Continue with the next one.
                errors += 1
            }
        }
    }

    package func endTurn(now: UInt64) {
        guard now >= deadline else { return }
        deadline = .max
        loop.remove(self)
        loop.watch(descriptor.raw, for: .read)
    }
}
