import HyphaClient
import Transport
import CLISupport

/// `hypha cluster`: starts one process per node, forwards their logs, reports when all nodes see each other, and stops
/// them.
package struct ClusterCommand: Command {
    var nodes = 3
    var httpPort = 5000
    var gossipPort = 7946
    /// The first node's port for NATS clients. 0 means 4222, if those ports are free.
    var natsPort = 0
    var profile = "fast"
    var data = ""
    var isInMemory = false
    var startsAfresh = false
    /// The arguments after `--`, which are passed to each `hypha serve`.
    package var serveArguments: [String] = []

    package init() {}

    package static let page = HelpPage(
        name: "cluster", summary: "Run a cluster on this machine, one process per node, until Ctrl-C.",
        detail: """
            Logs go to standard error, prefixed with the node's name. Once all nodes see each other, a line with
            `ready:` and their URLs is printed to standard output. In a terminal, press keys to freeze or kill a node,
            partition the cluster or start a demo. Arguments after -- are passed to every node; see hypha serve
            --help.
            The cluster keeps its data in a directory below $XDG_STATE_HOME/hypha, which depends on the working folder,
            --gossip-port and --nodes.
            """,
        tail: " [-- flags of serve]",
        examples: [
            ("cluster", "three nodes, with HTTP ports 5000-5002 and gossip ports 7946-7948"),
            ("cluster --nodes 5 --http-port 6000", "five nodes on other ports"),
            ("cluster --fresh", "delete the data of earlier runs first"),
            ("cluster --data data", "store data in data/node-1, data/node-2, …"),
            ("cluster -- --log-level debug --decay 0.9", "pass flags to every node"),
        ])

    package static var flags: [Flag<Self>] {
        [
            .count("nodes", \.nodes, "The number of nodes", 1...32, variable: false),
            .value(
                "http-port", "PORT", \.httpPort, "The first node's HTTP port; the others follow", default: "5000",
                Read.integer(1...65_535)),
            .value(
                "gossip-port", "PORT", \.gossipPort, "The first node's gossip port", default: "7946",
                Read.integer(1...65_535)),
            .value(
                "nats-port", "PORT", \.natsPort, "The first node's NATS port", default: "4222, if free",
                Read.integer(1...65_535)),
            .value(
                "profile", "lan|fast", \.profile, "The timing of failure detection", default: "fast",
                Read.choice([("lan", "lan"), ("fast", "fast")])),
            .value(
                "data", "DIR", \.data, "Store data in DIR/node-1 and so on",
                default: "below $XDG_STATE_HOME/hypha", Read.text),
            .toggle("memory", \.isInMemory, "Keep the data only in memory, and lose it at the exit"),
            .toggle("fresh", \.startsAfresh, "Delete the default data directory first", variable: false),
        ]
    }

    package func check() throws(UsageError) {
        if let conflict = StateDirectory.conflict(data: data, isInMemory: isInMemory, startsAfresh: startsAfresh) {
            throw Self.usageError(conflict)
        }
        let ports = [("http-port", httpPort), ("gossip-port", gossipPort), ("nats-port", natsPort)].filter { $0.1 > 0 }
        for (flag, port) in ports where port + nodes - 1 > 65_535 {
            throw Self.usageError(
                "--\(flag): \(nodes) nodes from port \(port) need ports above 65535; choose at most \(65_536 - nodes)")
        }
        for (at, (flag, port)) in ports.enumerated() {
            guard let other = ports[..<at].first(where: { abs($0.1 - port) < nodes }) else { continue }
            throw Self.usageError(
                "--\(other.0) \(other.1) and --\(flag) \(port) overlap for \(nodes) nodes; leave at least "
                    + "\(nodes) between them")
        }
    }

    static let natsPort = 4_222

    /// The URL of a node for clients. Nodes are counted from 0.
    func url(_ index: Int) -> NodeURL { NodeURL(target: HostPort(host: "127.0.0.1", port: UInt16(httpPort + index))) }
    func name(_ index: Int) -> String { "node-\(index + 1)" }
    func gossipAddress(_ index: Int) -> String { "127.0.0.1:\(gossipPort + index)" }

    /// The command that simulates a partition. It is sent to a node's standard input, followed by the addresses of the
    /// peers that the node must treat as unreachable.
    package static let cutOffOrder = "cut-off"

    /// The arguments of a node's process, without the name of the program.
    func arguments(_ index: Int) -> [String] {
        var list = [
            "serve", "--name", name(index), "--http", url(index).target.description, "--gossip",
            gossipAddress(index), "--profile", profile, "--obey-stdin",
        ]
        if natsPort > 0 { list += ["--nats", "127.0.0.1:\(natsPort + index)"] }
        if !data.isEmpty { list += ["--data", "\(data.hasSuffix("/") ? data : data + "/")\(name(index))"] }
        if isInMemory { list.append("--memory") }
        let others = (0..<nodes).filter { $0 != index }.map(gossipAddress)
        if !others.isEmpty { list += ["--join", others.joined(separator: ",")] }
        return list + serveArguments
    }

    package static func read(_ arguments: [String], _ process: ProcessEnvironment) throws(UsageError) -> Self {
        var reader = try ArgumentReader(for: Self.self, arguments, environment: process.environment)
        let rest = exchange(&reader.rest, with: [])
        var command: Self = try reader.settings()
        command.serveArguments = rest
        return command
    }

    package func run() throws {
        if let problem = takenPorts(self) { throw Problem(problem) }
        var options = self
        if natsPort == 0, areDefaultNATSPortsFree(options) { options.natsPort = Self.natsPort }
        if data.isEmpty, !isInMemory {
            let directory = try StateDirectory(of: "cluster", gossip: gossipAddress(0), nodes: nodes)
            if startsAfresh { try directory.delete() }
            options.data = directory.path
        }
        var cluster = try LocalCluster(options)
        throw ExitCode(cluster.run())
    }
}
