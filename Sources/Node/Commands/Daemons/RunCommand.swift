import HyphaClient
import CLISupport
import Runner

struct RunCommand: Command {
    var folder = "."
    var nodes = [NodeURL.local]
    var gateway = ""

    static let page = HelpPage(
        name: "run", summary: "Run every program of a folder as an agent, until Ctrl-C.",
        detail: """
            A program reads its task as JSON from standard input and writes the result to standard output. Put
            settings in a comment near the top: `# hypha: capabilities=writing max=2 timeout=60s mode=serve`. Python
            files with a class that has `execute`, NAME.mcp.json, NAME.a2a.json and NAME.workflow.json are also
            loaded. Changed files are reloaded. If the folder has an llm.json, a model gateway is started too (hypha
            llm).
            """,
        examples: [
            ("run agents", "connect to the local node"),
            ("run agents --node http://10.0.0.5:5000,http://10.0.0.6:5000", "with failover between two nodes"),
        ])
    static var operands: [Operand<Self>] { [Operand("DIR", \.folder, "The folder", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            nodesFlag(\.nodes, "Nodes to connect to, tried in this order"),
            .value(
                "gateway", "URL", \.gateway, "The model gateway for the agents; see hypha llm", default: "none",
                Read.url),
        ]
    }

    func run() throws {
        var agents = try RunningFolder(folder, nodes: nodes, gatewayURL: gateway)
        throw ExitCode(try agents.run())
    }
}
