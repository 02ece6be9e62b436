import CLISupport
import Commands
import Engine

/// The action that the command line requests.
enum Invocation {
    case print(String)
    case run(any Command)

    /// Every command under its heading, in the order of the help.
    static var groups: [CommandGroup] {
        [
            CommandGroup("the swarm", Commands.swarm),
            CommandGroup("nodes and clusters", [ServeCommand.self] + Commands.nodes),
            CommandGroup("events and shared data", Commands.events + Commands.sharedData),
            CommandGroup("work", Commands.work), CommandGroup("models", Commands.models),
            CommandGroup("runners and gateways", Commands.daemons),
            CommandGroup("access", Commands.access + [CertificateCommand.self, KeyNewCommand.self] + Commands.keys),
            CommandGroup("operations", Commands.retention + dataCommands + Commands.operations),
            CommandGroup("shell support", [CompletionsCommand.self, ManCommand.self]),
        ]
    }

    private static var dataCommands: [any Command.Type] {
        [
            DataCheckCommand.self, DataShowCommand.self, DataBackupCommand.self, DataRestoreCommand.self,
            DataExportCommand.self,
        ]
    }

    static var commands: [any Command.Type] { groups.flatMap(\.commands) }
    static var grammar: Grammar { Grammar(commands) }

    /// Reads the arguments that follow the program's name.
    static func parse(_ arguments: [String], _ process: ProcessEnvironment) throws(UsageError) -> Invocation {
        switch arguments.first {
        case "--help", "-h": return .print(overview)
        case "--version", "version": return .print("hypha \(Release.version)\n")
        case "help":
            guard arguments.count > 1 else { return .print(overview) }
            return try parse(Array(arguments.dropFirst()) + ["--help"], process)
        default: return try read(grammar.match(arguments), process)
        }
    }

    private static func read(_ match: Grammar.Match, _ process: ProcessEnvironment) throws(UsageError) -> Invocation {
        switch match {
        case .help(let text): return .print(text)
        case .command(let type, let arguments):
            try Variables.check(process.environment, commands: commands)
            let command = try type.read(arguments, process)
            if let cluster = command as? ClusterCommand { try ServeCommand.check(cluster) }
            return .run(command)
        }
    }

    private static var overview: String { HelpPage.overview(groups, version: Release.version) }
}
