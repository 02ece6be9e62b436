import Glibc
import Runner
import Transport

/// An error message that lists the ports in use and suggests free ones; nil if all are free. Ports of running child
/// processes are ignored.
func takenPorts(_ options: ClusterCommand, besides children: [ChildProcess] = []) -> String? {
    var taken: [String] = []
    for index in 0..<options.nodes where children.isEmpty || !children[index].isRunning {
        taken += takenPorts(ofNode: index, options).map {
            "port \($0.port) (\($0.users) of \(options.name(index))) is in use"
        }
    }
    guard !taken.isEmpty else { return nil }
    return "\(taken.joined(separator: ", ")); \(freePorts(options))"
}

private func takenPorts(ofNode index: Int, _ options: ClusterCommand) -> [(port: UInt16, users: String)] {
    let firsts = [(options.httpPort, "clients"), (options.natsPort, "NATS clients"), (options.gossipPort, "peers")]
    return firsts.filter { $0.0 > 0 }.map { (UInt16($0 + index), $1) }.filter { port, users in
        !isFree(port, kind: SOCK_STREAM) || users == "peers" && !isFree(port, kind: SOCK_DGRAM)
    }
}

/// Whether the default NATS ports are free and do not overlap the cluster's other ports.
func areDefaultNATSPortsFree(_ options: ClusterCommand) -> Bool {
    var wanted = options
    wanted.natsPort = ClusterCommand.natsPort
    return (try? wanted.check()) != nil
        && (0..<options.nodes).allSatisfy { isFree(UInt16(wanted.natsPort + $0), kind: SOCK_STREAM) }
}

/// Returns a hint for an error message, with flags that would move the cluster to free ports.
private func freePorts(_ options: ClusterCommand) -> String {
    for step in 1...50 {
        var moved = options
        moved.httpPort = (options.httpPort + step * 100 - 1_024) % 60_000 + 1_024
        moved.gossipPort = (options.gossipPort + step * 100 - 1_024) % 60_000 + 1_024
        if moved.natsPort > 0 { moved.natsPort = (options.natsPort + step * 100 - 1_024) % 60_000 + 1_024 }
        if (try? moved.check()) != nil, (0..<options.nodes).allSatisfy({ takenPorts(ofNode: $0, moved).isEmpty }) {
            return "choose others, for example --http-port \(moved.httpPort) --gossip-port \(moved.gossipPort)"
                + (moved.natsPort > 0 ? " --nats-port \(moved.natsPort)" : "")
        }
    }
    return "choose others with --http-port and --gossip-port (`ss -lnp` lists the ports in use)"
}

/// Whether a server could listen on this port now.
private func isFree(_ port: UInt16, kind: __socket_type) -> Bool {
    let descriptor = socket(AF_INET, Int32(kind.rawValue) | Int32(SOCK_CLOEXEC.rawValue), 0)
    guard descriptor >= 0 else { return false }
    defer { close(descriptor) }
    if kind == SOCK_STREAM {  // as servers do, so that connections in TIME_WAIT do not count
        var one: Int32 = 1
        setsockopt(descriptor, SOL_SOCKET, SO_REUSEADDR, &one, 4)
    }
    return SocketAddress.loopback(port: port).withSockaddr(family: AF_INET) { bind(descriptor, $0, $1) } == 0
}
