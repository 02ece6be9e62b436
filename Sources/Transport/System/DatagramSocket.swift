import Glibc

/// Receives datagrams.
public protocol DatagramHandler: AnyObject {
    /// A datagram came. The bytes are lent for the call.
    func datagram(_ bytes: RawSpan, from sender: SocketAddress)
}

/// A UDP socket. The caller chooses the length of datagrams. If the system has no room for one, it is dropped and
/// counted, as the network would do.
public final class DatagramSocket: EventHandler {
    /// Counts of datagrams since the start.
    public struct Counters: Equatable, Sendable {
        /// Received.
        public var received = 0
        /// Sent.
        public var sent = 0
        /// Not sent because the socket's buffer was full.
        public var dropped = 0
        /// Not sent for another reason, such as an unreachable network.
        public var errors = 0

        /// All zero.
        public init() {}
    }

    /// Datagrams in each turn, so that a flood does not delay other events.
    private static let batch = 256

    private let loop: EventLoop
    private unowned let handler: any DatagramHandler
    private let descriptor: FileDescriptor
    private let family: Int32
    private let readBuffer = UnsafeMutableRawBufferPointer.allocate(byteCount: 64 << 10, alignment: 64)
    /// The counts so far.
    public private(set) var counters = Counters()
    /// Where it listens, with the port that the system chose for port 0.
    public let address: SocketAddress
    /// Senders whose datagrams are dropped, to try a network partition without one.
    public var cutOff: Set<SocketAddress> = []

    /// Binds a socket to `address`. It does not keep the handler alive.
    ///
    /// - Parameter option: the flag that chose the address, for the text of the error.
    public init(
        _ loop: EventLoop, on address: SocketAddress, option: String = "--gossip", handler: any DatagramHandler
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

    /// Stops receiving.
    public func close() { loop.deregister(descriptor.raw) }

    /// Receives what is sent to a group of hosts (RFC 1112), too, on every interface. To be called again now and then: there may
    /// be new interfaces, and switches forget who listens. Only a socket that listens on all addresses gets such datagrams.
    public func join(_ group: SocketAddress) {
        for (_, interface) in NetworkInterface.addresses() {
            var request = ip_mreqn()
            request.imr_multiaddr.s_addr = (group.ipv4 ?? 0).bigEndian
            request.imr_ifindex = interface
            let size = socklen_t(MemoryLayout<ip_mreqn>.size)
            setsockopt(descriptor.raw, Int32(IPPROTO_IP), IP_DROP_MEMBERSHIP, &request, size)
            setsockopt(descriptor.raw, Int32(IPPROTO_IP), IP_ADD_MEMBERSHIP, &request, size)
        }
    }

    /// Sends one datagram to a group of hosts, over every interface.
    public func send(_ bytes: RawSpan, toGroup group: SocketAddress) {
        for (_, interface) in NetworkInterface.addresses() {
            var request = ip_mreqn()
            request.imr_ifindex = interface
            setsockopt(
                descriptor.raw, Int32(IPPROTO_IP), IP_MULTICAST_IF, &request, socklen_t(MemoryLayout<ip_mreqn>.size))
            send(bytes, to: group)
        }
    }

    /// Sends one datagram now.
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

    /// The socket is ready.
    public func ready(_ token: UInt32, _ readiness: Readiness) {
        for _ in 0..<Self.batch {
            var count = 0
            let (sender, code) = SocketAddress.filled {
                count = recvfrom(descriptor.raw, readBuffer.baseAddress, readBuffer.count, Int32(MSG_DONTWAIT), $0, $1)
                return count < 0 ? -1 : 0
            }
            if code < 0 {
                // Errors here belong to earlier datagrams (ICMP). EAGAIN ends this turn.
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
