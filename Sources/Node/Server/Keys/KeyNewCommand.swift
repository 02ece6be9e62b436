import CLISupport
import Commands
import Gossip

struct KeyNewCommand: Command {
    static let page = HelpPage(
        name: "key new", summary: "Print a new key for a cluster.",
        detail: "All nodes of a cluster share one key. Give it to them in a file (--key-file) or in HYPHA_KEY.",
        examples: [("key new > cluster.key", "then on each machine: hypha serve --key-file cluster.key …")])

    func run() throws {
        printOutput(ClusterKey(random: SystemCipher.randomBytes(36), createdMs: 0).text + "\n")
    }
}
