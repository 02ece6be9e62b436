import CLISupport
import HyphaClient
import Runner

package struct RunCommand: Command {
    var options = RunnerOptions()

    package init() {}

    package static let page = HelpPage(
        name: "run", summary: "Run the agents and workflows of a folder, until Ctrl-C.",
        detail: """
            The folder can contain Python files with agents and workflows, programs in any language, .mcp.json,
            NAME.a2a.json, NAME.workflow.json and the llm.json of a model gateway. Changed files are reloaded, and
            processes that exit are restarted. On SIGTERM or Ctrl-C, running tasks can finish; a second signal stops them.
            """,
        examples: [
            ("run agents", "connect to the local node"),
            ("run agents --node http://10.0.0.5:5000,http://10.0.0.6:5000", "with failover between two nodes"),
            ("run agents --env DATABASE_URL", "pass a variable on to the agents"),
        ])
    package static var operands: [Operand<Self>] { [Operand("DIR", \.options.folder, "The folder", isOptional: true)] }
    package static var flags: [Flag<Self>] {
        [
            nodesFlag(\.options.nodes, "Nodes, tried in order"),
            .value(
                "gateway", "URL", \.options.gateway, "The model gateway for the agents; see hypha llm",
                default: "that of llm.json", Read.url),
            .list(
                "env", "NAME,…", \.options.variables, "Environment variables to pass on to the agents", variable: false,
                Read.text),
            .list("role", "ROLE,…", \.options.roles, "Roles for all agents, such as agent", variable: false, Read.text),
            .list(
                "can", "GRANT,…", \.options.grants, "Grants for all agents, besides those in their files",
                variable: false, Read.text),
            .list(
                "take-over", "NAME,…", \.options.takenOver, "Agents and workflows to take from their owners",
                variable: false, Read.text),
            .value(
                "python", "PROGRAM", \.options.python, "The interpreter for Python files",
                default: "python3 beside hypha, or in PATH", variable: false, Read.text),
            .value(
                "drain", "DURATION", \.options.drainMs, "How long running tasks may take on shutdown", default: "30s",
                Read.duration(0...86_400_000)),
        ]
    }

    /// Does not return if `hypha run` has started this process to supervise a program.
    package static func superviseIfRequested() { Supervisor.runIfRequested() }

    package func run() throws {
        ProcessEnvironment.hideVariables()
        var runner = try FolderRunner(options)
        try runner.run()
    }
}
