import Glibc

/// Receives the datagrams of a ``DatagramSocket``.
public protocol DatagramHandler: AnyObject {
    /// Called on the event loop's thread for each datagram. The bytes are valid only during this call.
    func datagram(_ bytes: RawSpan, from sender: SocketAddress)
}

/// A non-blocking UDP socket that is served by an ``EventLoop``.
///
/// Sending is best effort, like UDP itself: a datagram that cannot be sent is dropped and counted in ``counters``. The
/// caller is responsible for keeping datagrams within the path MTU.
public final class DatagramSocket: EventHandler {
    /// The totals of a ``DatagramSocket`` since it was created.
    public struct Counters: Equatable, Sendable {
        /// Datagrams received.
        public var received = 0
        /// Datagrams accepted by the kernel.
        public var sent = 0
        /// Datagrams dropped because the send buffer was full.
        public var dropped = 0
        /// Other send and receive errors, such as an unreachable network.
        public var errors = 0

        package init() {}
    }

    /// The maximum number of datagrams read per loop iteration, so that a flood cannot starve other events.
    private static let batch = 256

    private let loop: EventLoop
    private unowned let handler: any DatagramHandler
    private let descriptor: FileDescriptor
    private let family: Int32
    private let readBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 64 << 10, alignment: 64)
    /// The totals of sent, received and dropped datagrams.
    public private(set) var counters = Counters()
    /// The bound address. If port 0 was requested, this has the port that the kernel assigned.
    public let address: SocketAddress
    /// Simulates a network partition by dropping the datagrams from these senders.
    package var cutOff: Set<SocketAddress> = []

    /// Binds a socket to `address` and registers it with `loop`, which retains it until ``close()``.
    ///
    /// The socket does not retain `handler`, so the caller must keep it alive. If the address comes from a command-line
    /// flag, pass the flag as `option` to have error messages name it.
    ///
    /// - Throws: ``SocketError/cannotListen(address:code:option:)`` if the address cannot be bound, or
    ///   ``SocketError/system(call:code:)``.
    public init(
        _ loop: EventLoop, on address: SocketAddress, option: String? = nil, handler: any DatagramHandler
    ) throws(SocketError) {
        self.loop = loop
        self.handler = handler
        family = address.family
        let raw = socket(family, Int32(SOCK_DGRAM.rawValue) | nonBlocking, 0)
        let socketError = raw < 0 ? errno : 0
        if raw >= 0, family == AF_INET6 {
            Socket.set(raw, Int32(IPPROTO_IPV6), IPV6_V6ONLY, address.isUnspecified ? 0 : 1)
        }
        let bound = raw < 0 ? -1 : address.withSockaddr(family: family) { bind(raw, $0, $1) }
        let bindError = bound < 0 ? errno : 0
        descriptor = FileDescriptor(adopting: raw)
        self.address = SocketAddress.local(of: raw) ?? address
        if socketError != 0 { throw .system(call: "socket", code: socketError) }
        if bindError != 0 { throw .cannotListen(address: "\(address)", code: bindError, option: option) }
        try loop.register(raw, for: .read, handler: self)
    }

    deinit { readBuffer.deallocate() }

    /// Stops receiving. The descriptor is closed when the last reference to this object is released.
    public func close() { loop.deregister(descriptor.raw) }

    /// Joins an IPv4 multicast group on every interface (RFC 1112). The socket must be bound to the wildcard address.
    ///
    /// Call this periodically, because interfaces come and go and switches expire group memberships.
    package func join(_ group: SocketAddress) {
        for (_, interface) in NetworkInterface.addresses() {
            var request = ip_mreqn()
            request.imr_multiaddr.s_addr = (group.ipv4 ?? 0).bigEndian
            request.imr_ifindex = interface
            let size = socklen_t(MemoryLayout<ip_mreqn>.size)
            setsockopt(descriptor.raw, Int32(IPPROTO_IP), IP_DROP_MEMBERSHIP, &request, size)
            setsockopt(descriptor.raw, Int32(IPPROTO_IP), IP_ADD_MEMBERSHIP, &request, size)
        }
    }

    /// Sends a datagram to an IPv4 multicast group on every interface.
    package func send(_ bytes: RawSpan, toGroup group: SocketAddress) {
        for (_, interface) in NetworkInterface.addresses() {
            var request = ip_mreqn()
            request.imr_ifindex = interface
            setsockopt(
                descriptor.raw, Int32(IPPROTO_IP), IP_MULTICAST_IF, &request, socklen_t(MemoryLayout<ip_mreqn>.size))
            send(bytes, to: group)
        }
    }

    /// Sends a datagram immediately. A failure is only recorded in ``counters``.
    public func send(_ bytes: RawSpan, to address: SocketAddress) {
        let code = bytes.withUnsafeBytes { payload in
            address.withSockaddr(family: family) {
                sendto(
                    descriptor.raw, payload.baseAddress, payload.count, Int32(MSG_DONTWAIT | MSG_NOSIGNAL), $0, $1)
            }
        }
        if code >= 0 {
            counters.sent += 1
        } else if errno == EAGAIN || errno == ENOBUFS {
            counters.dropped += 1
        } else {
            counters.errors += 1
        }
    }

    /// Reads pending datagrams and passes them to the handler. The event loop calls this.
    public func ready(_ token: UInt32, _ readiness: Readiness) {
        for _ in 0..<Self.batch {
            var count = 0
            let (sender, code) = SocketAddress.filled {
                count = recvfrom(descriptor.raw, readBuffer.baseAddress, readBuffer.count, Int32(MSG_DONTWAIT), $0, $1)
                return count < 0 ? -1 : 0
            }
            if code < 0 {
                // EAGAIN means that the queue is empty. Other errors are ICMP reports about earlier datagrams.
                if errno == EAGAIN { return }
                counters.errors += 1
                continue
            }
            counters.received += 1
            guard let sender, !cutOff.contains(sender) else { continue }
            handler.datagram(UnsafeRawBufferPointer(rebasing: readBuffer[..<count]).bytes, from: sender)
        }
    }
}
