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
    /// Example commands, without the leading `hypha`, and their descriptions.
    let examples: [(command: String, meaning: String)]

    package init(
        name: String, summary: String, detail: String = "", tail: String = "",
        examples: [(command: String, meaning: String)]
    ) {
        (self.name, self.summary, self.detail, self.tail, self.examples) = (name, summary, detail, tail, examples)
    }

    /// The noun, or the name of a command of one word.
    var firstWord: String { String(name.prefix { $0 != " " }) }
    var verb: String? { name.split(separator: " ").dropFirst().first.map { String($0) } }

    /// The usage line, with the operands and the required flags.
    func synopsis(_ shown: [FlagRow], operands: [OperandRow]) -> String {
        let start = ["hypha", name] + (shown.isEmpty ? [] : ["[flags]"])
        let needed = operands.map(\.usage) + shown.filter(\.isRequired).map(\.usage)
        return (start + needed).joined(separator: " ") + tail
    }

    /// The whole help of a command: usage, operands, aligned flags with their variables, examples.
    func text(_ shown: [FlagRow], operands: [OperandRow]) -> String {
        var lines = [summary, "", "usage: \(synopsis(shown, operands: operands))"]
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

    /// The help of the program: every noun with its verbs, the commands of one word, and where to start.
    package static func overview(_ groups: [CommandGroup], version: String) -> String {
        let width = groups.flatMap(\.commands).map { $0.page.firstWord.count }.max() ?? 0
        func row(_ name: String, _ text: String) -> String { "  \(padded(name, width))  \(text)" }
        var lines = [
            "hypha \(version): a peer-to-peer node for clusters of AI agents", "",
            "usage: hypha NOUN VERB [flags]   # a plural noun alone lists: hypha agents",
            "       hypha COMMAND [flags]",
        ]
        for group in groups {
            lines += ["", "\(group.title):"]
            lines += group.commands.filter { $0.page.verb == nil }.map { row($0.page.name, $0.page.summary) }
            for noun in Noun.all(in: group.commands) {
                lines += [row(noun.name, noun.summary), row("", "  " + noun.verbs.joined(separator: " "))]
            }
        }
        lines += [
            "", "start here:",
            "  hypha cluster        # three nodes on this machine, until Ctrl-C",
            "  hypha demo           # in a second terminal: agents that learn which approach works best",
            "  hypha event follow   # in a third: their events as they happen", "",
            "--help explains a noun, a verb or a command; hypha --version prints the version.",
        ]
        return lines.joined(separator: "\n") + "\n"
    }
}
