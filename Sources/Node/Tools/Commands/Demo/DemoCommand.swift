import HyphaClient
import CLISupport
import Transport

/// `hypha demo`: runs small agents that generate sample activity in a cluster.
struct DemoCommand: AsyncCommand {
    var nodes = [NodeURL.local]
    var agents = 10

    static let page = HelpPage(
        name: "demo", summary: "Run sample agents that generate activity in a cluster, until Ctrl-C.",
        detail: """
            The agents run the workflow `dinner`, consume orders from the queue group `kitchen`, post and complete
            tasks, talk in the chat `kitchen`, send rewards and report made-up model calls. Each connects to one node
            and fails over to the others. Their data, including prices and budgets, remains in the cluster afterwards.
            """,
        examples: [
            ("demo", "ten agents at the local node"),
            ("demo --node http://10.0.0.5:5000,http://10.0.0.6:5000 --agents 30", "thirty, spread over two nodes"),
        ])

    static var flags: [Flag<Self>] {
        [
            nodesFlag(\.nodes, "The nodes that the agents connect to"),
            .count("agents", \.agents, "The number of agents", 1...100),
        ]
    }

    func execute() async throws {
        printError("started \(agents) agents; watch them at \(nodes[0])/")
        try await withThrowingTaskGroup(of: Void.self) { group in
            for index in 0..<agents { group.addTask { try await DemoAgent(index, nodes: nodes).run() } }
            group.addTask { try await DemoHost(nodes: nodes).run() }
            for try await _ in group {}
        }
    }
}
