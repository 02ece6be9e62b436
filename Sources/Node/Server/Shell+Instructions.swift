import CLISupport
import Commands
import Glibc
import Gossip
import Transport

/// The next steps that a node prints when it starts.
extension Shell {
    /// Logs the command with which the operator logs in on this machine. It names the key's location, and no secret.
    func logLoginInstructions(_ options: ServeCommand, urls: [String]) {
        guard let url = urls.first(where: { $0.hasPrefix("http://127.") }) ?? urls.first else { return }
        let parts = url.split(separator: "/")
        let address = try? SocketAddress(parsing: String(parts[1]))
        let node = address.flatMap { $0.isUnspecified ? "\(parts[0])//127.0.0.1:\($0.port)" : nil } ?? url
        let source = [("--data", options.data), ("--key-file", options.keyFile)].first { !$0.1.isEmpty }
        let command =
            source.map { "`hypha login \(node) \($0.0) \(shellQuoted($0.1))`" }
            ?? "`hypha login \(node)` with the key in HYPHA_KEY"
        log(.info, "clients need a token; to log in as the operator, run \(command)")
    }

    /// Prints how to join from another machine. The key is shown only on a terminal, because other people read logs.
    func printJoinInstructions(_ key: ClusterKey, _ options: ServeCommand, port: UInt16) {
        let host = NetworkInterface.addresses().first?.address ?? .loopback(port: port)
        let address = "\(SocketAddress(high: host.high, low: host.low, port: port))"
        let command = "hypha serve --lan --data DIR --join \(address)"
        if isatty(STDERR_FILENO) == 1 {
            writeAll(Array("to add a machine, run there: \(command)\nand paste: \(key.text)\n".utf8), to: STDERR_FILENO)
        } else {
            let show = "hypha key show --data \(shellQuoted(options.data))"
            log(.info, "to add a machine, run there `\(command)` with the key that `\(show)` prints here")
        }
    }
}
