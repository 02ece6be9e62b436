import CLISupport
import Engine
import Glibc
import Gossip
import NodeCore
import Transport

/// Shows other processes that a cluster is running on this loopback interface (`NodeSettings.runningClusters`).
///
/// Each node binds an abstract Unix socket that is named after its cluster, and never listens on it. Such a name has the scope
/// of the loopback interface, and ends with its process. Later releases read it, so its form is fixed.
final class LoopbackPresence {
    private static let prefix = "hypha/cluster/"

    let id: ClusterID
    private let socket = FileDescriptor(
        adopting: Glibc.socket(AF_UNIX, Int32(SOCK_STREAM.rawValue | SOCK_CLOEXEC.rawValue), 0))

    /// Ignores a sandbox that forbids the socket, because `--join` works without it.
    init(_ id: ClusterID, member: Address) {
        self.id = id
        var address = sockaddr_un()
        address.sun_family = sa_family_t(AF_UNIX)
        let name = Array("\0\(Self.prefix)\(id)/\(member)".utf8.prefix(MemoryLayout.size(ofValue: address.sun_path)))
        withUnsafeMutableBytes(of: &address.sun_path) { $0.copyBytes(from: name) }
        let (descriptor, length) = (socket.raw, socklen_t(MemoryLayout<sa_family_t>.size + name.count))
        _ = withUnsafePointer(to: &address) {
            $0.withMemoryRebound(to: sockaddr.self, capacity: 1) { bind(descriptor, $0, length) }
        }
    }

    static func runningClusters() -> Set<String> {
        let (table, marker) = ((try? readFile("/proc/net/unix", enough: 16 << 20)) ?? [], Array(prefix.utf8))
        let names = table.split(separator: UInt8(ascii: "@")).filter { $0.starts(with: marker) }
        let ids = names.map { name in name.dropFirst(marker.count).prefix { $0 != UInt8(ascii: "/") } }
        return Set(ids.map { String(decoding: $0, as: UTF8.self) })
    }
}

extension Shell {
    /// Keeps `presence` in step with this node's cluster.
    func announcePresence() {
        guard case .local = settings.founding, let id = own.core.engine.kernel.cluster.id, id != presence?.id else {
            return
        }
        presence = LoopbackPresence(id, member: settings.advertise)
    }
}
