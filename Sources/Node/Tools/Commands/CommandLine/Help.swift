import CLISupport

/// The help text of a command.
package struct HelpPage: Sendable {
    /// As typed after `hypha`, for example `bench post`.
    package let name: String
    package let summary: String
    /// A few sentences that a newcomer needs before the flags.
    let detail: String
    /// The text after the flags in the usage line.
    let tail: String
    /// The combinations of operands and flags that the command accepts; empty if it accepts all.
    let modes: [Mode]
    /// Example commands, without the leading `hypha`, and their descriptions.
    let examples: [(command: String, meaning: String)]

    package init(
        name: String, summary: String, detail: String = "", tail: String = "", modes: [Mode] = [],
        examples: [(command: String, meaning: String)]
    ) {
        (self.name, self.summary, self.detail, self.tail, self.examples) = (name, summary, detail, tail, examples)
        self.modes = modes
    }

    /// Breaks a long usage line before an optional flag.
    private static func wrapped(_ line: String) -> String {
        guard line.count > 110, let cut = line.prefix(110).lastIndex(of: "[") else { return line }
        return line[..<cut].dropLast() + "\n           " + line[cut...]
    }

    /// One line for each way to call the command.
    func synopsis(_ shown: [FlagRow], operands: [String]) -> [String] {
        let start = "hypha \(name)\(shown.isEmpty ? "" : " [flags]")"
        let endings = modes.isEmpty ? [operands.map { " \($0)" }.joined()] : modes.map { $0.usage(shown) }
        return endings.map { start + $0 + tail }
    }

    /// The whole help of a command: usage, operands, aligned flags with their variables, examples.
    func text(_ shown: [FlagRow], operands: [(usage: String, summary: String)]) -> String {
        let usage = synopsis(shown, operands: operands.map(\.usage)).map(Self.wrapped).joined(separator: "\n       ")
        var lines = [summary, "", "usage: \(usage)"]
        if !detail.isEmpty { lines += ["", detail] }
        if !operands.isEmpty {
            let width = operands.map(\.usage.count).max() ?? 0
            lines.append("")
            lines += operands.map { "  \(padded($0.usage, width))  \($0.summary)" }
        }
        if !shown.isEmpty { lines += ["", "flags:"] }
        let nameWidth = shown.map(\.usage.count).max() ?? 0
        let variableWidth = shown.map { $0.hasVariable ? $0.variable.count : 0 }.max() ?? 0
        for row in shown {
            let variable = row.hasVariable ? row.variable : ""
            let gap = variableWidth > 0 ? padded(variable, variableWidth) + "  " : ""
            lines.append("  \(padded(row.usage, nameWidth))  \(gap)\(row.meaning)")
        }
        lines += ["", "examples:"]
        let exampleWidth = examples.map(\.command.count).max() ?? 0
        lines += examples.map { "  hypha \(padded($0.command, exampleWidth))  # \($0.meaning)" }
        return lines.joined(separator: "\n") + "\n"
    }

    /// The help of the program: every command in one line under its heading, and where to start.
    package static func overview(_ groups: [CommandGroup], version: String) -> String {
        let width = groups.flatMap(\.commands).map { $0.page.name.count }.max() ?? 0
        var lines = [
            "hypha \(version): a peer-to-peer node for clusters of AI agents", "",
            "usage: hypha <command> [flags]",
        ]
        for group in groups {
            lines += ["", "\(group.title):"]
            lines += group.commands.map { "  \(padded($0.page.name, width))  \($0.page.summary)" }
        }
        lines += [
            "", "start here:",
            "  hypha cluster                 # three nodes on this machine, until Ctrl-C",
            "  hypha watch                   # in a second terminal: events as they happen",
            "  hypha emit --topic jobs.build --type requested --agent ada",
            "  hypha events --node http://127.0.0.1:5002   # the same event, read at another node", "",
            "hypha <command> --help explains a command; hypha --version prints the version.",
        ]
        return lines.joined(separator: "\n") + "\n"
    }
}
