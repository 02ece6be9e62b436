import HyphaClient
import CLISupport
import JSON
import Transport

struct InitCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "init", summary: "Found a new cluster at a running node that is empty.",
        detail: """
            Run it once, for one node. The other nodes then join that one. A node on a network never founds a cluster
            because its peers are silent: it may be a member that has lost its disk.
            """,
        examples: [
            ("init --data ~/hypha", "with the key that the node keeps in its data directory"),
            ("init --node http://10.0.0.5:5000", "for a node without a key"),
        ])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings, includesTenant: false) }

    func execute() async throws {
        // After a lost response, a second node would found a second cluster.
        guard settings.options.nodes.count == 1 else {
            throw Self.usageError("a cluster is founded at one node; name only that one with --node")
        }
        let founded = try await settings.client().request(.post, "/api/cluster")
        let id = printable(founded["cluster_id"]?.plain ?? "?")
        printOutput(settings.options.json ? line(founded) : "founded the cluster \(id)\n")
    }
}
