import HyphaClient
import CLISupport
import Transport

/// `hypha demo`: runs small agents that generate sample activity in a cluster.
struct DemoCommand: AsyncCommand {
    var nodes = [NodeURL.local]
    var agents = 10

    static let page = HelpPage(
        name: "demo", summary: "Let small agents work at a cluster, to see how it looks, until Ctrl-C.",
        detail: """
            The agents share out orders in the queue group `kitchen`, post and claim tasks, talk in the chat `kitchen` and
            reward what works. Each is connected to one node, and goes on at another when that is gone. What they wrote
            stays there.
            """,
        examples: [
            ("demo", "ten agents at the node of this machine"),
            ("demo --node http://10.0.0.5:5000,http://10.0.0.6:5000 --agents 30", "thirty, spread over two nodes"),
        ])

    static var flags: [Flag<Self>] {
        [
            nodesFlag(\.nodes, "The nodes that the agents connect to"),
            .count("agents", \.agents, "How many agents", 1...100),
        ]
    }

    func execute() async throws {
        complain("started \(agents) agents; watch them at \(nodes[0])/")
        try await withThrowingTaskGroup(of: Void.self) { group in
            for index in 0..<agents { group.addTask { try await DemoAgent(index, nodes: nodes).run() } }
            for try await _ in group {}
        }
    }
}
