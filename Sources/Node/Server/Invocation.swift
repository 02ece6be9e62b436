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
            CommandGroup("nodes and clusters", [ServeCommand.self] + Commands.nodes),
            CommandGroup("events and signals", Commands.events), CommandGroup("retention", Commands.retention),
            CommandGroup("agents and their work", Commands.agents),
            CommandGroup("runners and gateways", Commands.daemons),
            CommandGroup("access", Commands.access + [CertificateCommand.self]),
            CommandGroup("cluster keys", [KeyNewCommand.self] + Commands.keys),
            CommandGroup("files", Commands.blobs),
            CommandGroup("data directories", dataCommands + Commands.data),
            CommandGroup("benchmarks", Commands.benchmarks),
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

    /// Reads the arguments that follow the program's name.
    static func parse(_ arguments: [String], _ process: ProcessEnvironment) throws(UsageError) -> Invocation {
        guard var word = arguments.first else {
            throw UsageError("a command is missing; the commands are \(names.joined(separator: ", "))")
        }
        var rest = Array(arguments.dropFirst())
        switch word {
        case "--help", "-h": return .print(overview)
        case "--version", "version": return .print("hypha \(Release.version)\n")
        case "help":
            guard let subject = rest.first else { return .print(overview) }
            word = subject
            rest = Array(rest.dropFirst()) + ["--help"]
        default: break
        }
        // Some commands, such as `data` and `bench`, have subcommands.
        let subcommands = commands.filter { $0.page.name.hasPrefix("\(word) ") }
        let kinds = subcommands.map { String($0.page.name.dropFirst(word.count + 1)) }
        // A word with subcommands can also be a command by itself, as `members` is.
        let isCommand = commands.contains { $0.page.name == word } && !(rest.first.map(kinds.contains) ?? false)
        if !subcommands.isEmpty, !isCommand {
            let expected = "\(word): expected \(kinds.dropLast().joined(separator: ", ")) or \(kinds[kinds.count - 1])"
            guard let kind = rest.first else { throw UsageError(expected, command: word) }
            if isHelp(kind) { return .print(subcommands.map { $0.help }.joined(separator: "\n")) }
            guard kinds.contains(kind) else {
                let hint = nearest(to: kind, in: kinds).map { "; did you mean \($0)?" } ?? ""
                throw UsageError("\(expected), not '\(kind)'\(hint)", command: word)
            }
            word = "\(word) \(kind)"
            rest.removeFirst()
        }
        guard let type = commands.first(where: { $0.page.name == word }) else {
            let hint = nearest(to: word, in: names).map { "did you mean \($0)?" }
            throw UsageError(
                "'\(word)' is not a command; " + (hint ?? "the commands are \(names.joined(separator: ", "))"))
        }
        if rest.prefix(while: { $0 != "--" }).contains(where: isHelp) { return .print(type.help) }
        try Variables.check(process.environment, for: type, commands: commands)
        let command = try type.read(rest, process)
        if let cluster = command as? ClusterCommand { try ServeCommand.check(cluster) }
        return .run(command)
    }

    private static func isHelp(_ argument: String) -> Bool { argument == "--help" || argument == "-h" }

    private static var names: [String] { Completions.groups(commands).map(\.name) }

    private static var overview: String { HelpPage.overview(groups, version: Release.version) }
}
