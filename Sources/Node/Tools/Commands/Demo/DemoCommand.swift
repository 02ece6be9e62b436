import CLISupport
import HyphaClient

/// `hypha demo`: a small swarm that learns which date parser suits which source.
struct DemoCommand: AsyncCommand {
    var nodes = [NodeURL.local]
    var agents = 5
    var rate = 20

    static let page = HelpPage(
        name: "demo", summary: "Run a small swarm that learns how to parse dates, until Ctrl-C.",
        detail: """
            The agents parse dates from three sources with four parsers, and check each result against the weekday in the
            record. They learn the best parser for each source in the scopes demo.mail, demo.us and demo.eu, and take turns
            to report it in the chat `demo`. After 200 records, the source `us` changes its format, and they adapt.

            Each agent connects to one node and fails over to the others. If the cluster requires tokens, log in as an
            operator first. The agents, the rankings and the chat remain in the cluster afterwards.
            """,
        examples: [
            ("demo", "five agents at the local node"),
            ("demo --node http://10.0.0.5:5000,http://10.0.0.6:5000 --agents 30", "thirty, spread over two nodes"),
        ])

    static var flags: [Flag<Self>] {
        [
            nodesFlag(\.nodes, "The nodes that the agents connect to"),
            .count("agents", \.agents, "The number of agents", 1...100),
            .count("rate", \.rate, "The most records per second, for all agents together", 1...1_000, variable: false),
        ]
    }

    func execute() async throws {
        let sources = [
            DateSource("mail", .mail), DateSource("us", .american, later: .iso), DateSource("eu", .european),
        ]
        var swarm: [DemoAgent] = []
        for index in 0..<agents { swarm.append(try await DemoAgent(index, nodes: nodes, sources: sources)) }
        printOutput(introduction(sources))
        let pause = Duration.seconds(agents) / rate
        try await withThrowingTaskGroup(of: Void.self) { group in
            for agent in swarm { group.addTask { try await agent.run(pause: pause) } }
            for try await _ in group {}
        }
    }

    private func introduction(_ sources: [DateSource]) -> String {
        """
        \(agents == 1 ? "One agent parses" : "\(agents) agents parse") dates from three sources:
        \(sources.map { "  \(padded($0.name, 6))\($0.sample)" }.joined(separator: "\n"))
        The parsers are \(DateParser.allCases.map(\.rawValue).joined(separator: ", ")). A result is right if its weekday fits.
        Watch the swarm at \(nodes[0])/, or with `hypha signal rank demo.us` and `hypha chat follow \(DemoAgent.chatID)`.


        """
    }
}
