/// The manual page `hypha(1)` in the macros of man(7), from the commands' own tables.
package enum ManPage {
    package static func text(_ groups: [CommandGroup], version: String) -> String {
        var lines = [
            ".TH HYPHA 1 \"\" \"hypha \(version)\" \"User Commands\"", ".SH NAME",
            "hypha \\- a peer for clusters of AI agents", ".SH SYNOPSIS", ".B hypha", ".I noun verb",
            "[\\fIflags\\fR]", ".br", ".B hypha", ".I command", "[\\fIflags\\fR]", ".SH DESCRIPTION",
            "AI agents on several machines exchange events and messages, hold chats, distribute tasks and share context.",
            "Each machine runs one node, and an agent connects to any of them over HTTP, WebSocket or Server-Sent Events.",
            "There is no broker, no database server and no leader.", ".PP",
            "A node shows the cluster at its address in a browser, and its HTTP reference at",
            ".IR /docs .", ".PP", "A noun may be written in the plural. Without a verb, the plural means", ".BR list .",
        ]
        for (group, command) in groups.flatMap({ group in group.commands.map { (group, $0) } }) {
            if command == group.commands[0] { lines.append(".SH \"COMMANDS: \(group.title.uppercased())\"") }
            let page = command.page
            lines += [".SS \"\(escaped(command.synopsis))\"", escaped(page.summary)]
            if !page.detail.isEmpty {
                lines += [".PP"] + page.detail.split(separator: "\n").map { escaped(String($0)) }
            }
            for word in command.operandRows { lines += [".TP", ".I \(escaped(word.usage))", escaped(word.summary)] }
            for row in command.rows {
                lines += [".TP", ".B \(escaped(row.usage))", escaped(row.meaning)]
                if row.hasVariable { lines.append("(\\fB\(escaped(row.variable))\\fR)") }
            }
            lines += [".PP", "Examples:", ".PP", ".nf", ".RS 4"]
            for example in page.examples {
                lines += ["hypha \(escaped(example.command))", "    \(escaped(example.meaning))"]
            }
            lines += [".RE", ".fi"]
        }
        lines += [
            ".SH EXIT STATUS", "0 for success, 1 for a failure, 2 for a usage error.",
            ".SH FILES", ".TP", ".I /etc/hypha/hypha.conf", "Settings of the service: the flags of",
            ".BR \"hypha serve\" ,", "without dashes, as \\fIkey = value\\fR.",
        ]
        return lines.joined(separator: "\n") + "\n"
    }

    /// Escapes text for troff, where a backslash begins an escape, a dot or quote at the start of a line begins a
    /// request, and a plain hyphen may become a dash that breaks copy and paste.
    private static func escaped(_ text: String) -> String {
        let plain = text.reduce(into: "") { out, letter in
            switch letter {
            case "\\": out += "\\e"
            case "-": out += "\\-"
            case "\"": out += "\\(dq"
            case "'": out += "\\(aq"
            case "`": out += "\\(ga"
            default: out.append(letter)
            }
        }
        return plain.hasPrefix(".") ? "\\&" + plain : plain
    }
}
