import Client
import Commands
import Gossip

/// `hypha key new`: a key for a new cluster.
struct KeyNewCommand: Command {
    static let page = HelpPage(
        name: "key new", summary: "Print a new key for a cluster.",
        detail: "All nodes of a cluster share one key. Give it to them in a file (--key-file) or in HYPHA_KEY.",
        examples: [("key new > cluster.key", "then on each machine: hypha serve --key-file cluster.key …")])

    func run() throws -> Int32 {
        say(ClusterKey(random: SystemCipher.randomBytes(36), createdMs: 0).text + "\n")
        return 0
    }
}
