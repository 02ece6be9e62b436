import Glibc

/// Lists the host's network interfaces.
package enum NetworkInterface {
    /// Returns the addresses of all interfaces that are up, except loopback, each with its interface index.
    package static func addresses(includingIPv6: Bool = false) -> [(address: SocketAddress, interface: Int32)] {
        read(includingIPv6: includingIPv6) ?? []
    }

    /// Like `addresses`, but nil if they cannot be read, for example because the process has no free descriptor.
    package static func read(includingIPv6: Bool) -> [(address: SocketAddress, interface: Int32)]? {
        var list: UnsafeMutablePointer<ifaddrs>?
        guard getifaddrs(&list) == 0 else { return nil }
        defer { freeifaddrs(list) }
        var found: [(SocketAddress, Int32)] = []
        var next = list
        while let entry = next {
            next = entry.pointee.ifa_next
            let isUsable = entry.pointee.ifa_flags & UInt32(IFF_UP) != 0
            guard isUsable, entry.pointee.ifa_flags & UInt32(IFF_LOOPBACK) == 0,
                let address = SocketAddress(entry.pointee.ifa_addr, socklen_t(MemoryLayout<sockaddr_in6>.size)),
                includingIPv6 || address.ipv4 != nil
            else { continue }
            found.append((address, Int32(if_nametoindex(entry.pointee.ifa_name))))
        }
        return found
    }
}
