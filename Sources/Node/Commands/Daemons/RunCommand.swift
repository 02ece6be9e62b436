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
            A program gets its task on standard input, as JSON, and gives the result on standard output. One of its first lines may
            say more: `# hypha: capabilities=writing max=2 timeout=60s mode=serve`. Python files with a class that has `execute`,
            NAME.mcp.json, NAME.a2a.json and NAME.workflow.json are taken, too. Changed files count at once. With an llm.json in the
            folder, a gateway to models is started for them (hypha llm).
            """,
        examples: [
            ("run agents", "at the node of this machine"),
            ("run agents --node http://10.0.0.5:5000,http://10.0.0.6:5000", "at whichever of these answers"),
        ])
    static var operands: [Operand<Self>] { [Operand("DIR", \.folder, "The folder", isOptional: true)] }
    static var flags: [Flag<Self>] {
        [
            nodesFlag(\.nodes, "Nodes to work for, tried in this order"),
            .value(
                "gateway", "URL", \.gateway, "The gateway to models that agents get; see hypha llm", default: "none",
                Read.url),
        ]
    }

    func run() throws {
        var agents = try RunningFolder(folder, nodes: nodes, gatewayURL: gateway)
        throw ExitCode(try agents.run())
    }
}
