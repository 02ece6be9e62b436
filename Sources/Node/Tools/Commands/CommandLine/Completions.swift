/// Shell completion scripts, generated from the commands' flag tables.
package enum Completions {
    package static let shells = ["bash", "zsh", "fish"]

    package static func script(_ shell: String, for commands: [any Command.Type]) -> String {
        switch shell {
        case "fish": fish(commands)
        case "zsh": "#compdef hypha\nautoload -U +X bashcompinit && bashcompinit\n\(bash(commands))"
        default: bash(commands)
        }
    }

    /// The first word of all commands, each once, with its subcommands: `check show backup restore` for `data`.
    package static func groups(_ commands: [any Command.Type]) -> [(name: String, parts: [String])] {
        commands.reduce(into: []) { groups, command in
            let words = command.page.name.split(separator: " ").map { String($0) }
            if !groups.contains(where: { $0.name == words[0] }) { groups.append((words[0], [])) }
            if words.count > 1, let at = groups.firstIndex(where: { $0.name == words[0] }) {
                groups[at].parts.append(words[1])
            }
        }
    }

    /// The `compgen` options that complete a flag's value.
    private static func candidates(_ row: FlagRow) -> String? {
        if !row.choices.isEmpty { return "-W '\(row.choices.joined(separator: " "))'" }
        return ["FILE": "-f", "DIR": "-d"][row.placeholder]
    }

    private static func bash(_ commands: [any Command.Type]) -> String {
        let groups = groups(commands)
        var lines = [
            "_hypha() {", "    local word=\"${COMP_WORDS[COMP_CWORD]}\" before=\"${COMP_WORDS[COMP_CWORD - 1]}\"",
            "    local command=\"${COMP_WORDS[1]}\" found=()", "    if [ \"$COMP_CWORD\" = 1 ]; then",
            "        COMPREPLY=($(compgen -W '\(groups.map(\.name).joined(separator: " "))' -- \"$word\"))",
            "        return", "    fi", "    case \"$command\" in",
        ]
        for group in groups where !group.parts.isEmpty {
            let parts = group.parts.joined(separator: " ")
            lines += [
                "    \(group.name))",
                "        if [ \"$COMP_CWORD\" = 2 ]; then found=($(compgen -W '\(parts)' -- \"$word\")); fi",
                "        case \" \(parts) \" in *\" ${COMP_WORDS[2]} \"*) command=\"$command ${COMP_WORDS[2]}\" ;; esac",
                "        ;;",
            ]
        }
        lines += ["    esac", "    case \"$command $before\" in"]
        for command in commands {
            for row in command.rows {
                guard let words = candidates(row) else { continue }
                lines.append(
                    "    '\(command.page.name) --\(row.name)') COMPREPLY=($(compgen \(words) -- \"$word\")); return ;;")
            }
        }
        lines += ["    esac", "    case \"$command\" in"]
        for command in commands {
            let names = (command.rows.map { "--\($0.name)" } + ["--help"]).joined(separator: " ")
            lines.append("    '\(command.page.name)') found+=($(compgen -W '\(names)' -- \"$word\")) ;;")
        }
        lines += ["    esac", "    COMPREPLY=(\"${found[@]}\")", "}", "complete -o default -F _hypha hypha", ""]
        return lines.joined(separator: "\n")
    }

    private static func fish(_ commands: [any Command.Type]) -> String {
        let quoted = { (text: String) in
            "'\(text.split(separator: "'", omittingEmptySubsequences: false).joined(separator: "\\'"))'"
        }
        var lines = ["complete -c hypha -f"]
        for command in commands {
            let words = command.page.name.split(separator: " ")
            let isPart = words.count > 1
            let place = isPart ? "__fish_seen_subcommand_from \(words[0])" : "__fish_use_subcommand"
            lines.append(
                "complete -c hypha -n \(quoted(place)) -a \(words[words.count - 1]) -d \(quoted(command.page.summary))")
            let seen = words.map { "__fish_seen_subcommand_from \($0)" }.joined(separator: "; and ")
            for row in command.rows {
                let value =
                    if row.placeholder.isEmpty { "" } else if !row.choices.isEmpty {
                        " -x -a \(quoted(row.choices.joined(separator: " ")))"
                    } else { ["FILE", "DIR"].contains(row.placeholder) ? " -r -F" : " -x" }
                lines.append("complete -c hypha -n \(quoted(seen)) -l \(row.name)\(value) -d \(quoted(row.summary))")
            }
        }
        for group in groups(commands)
        where !group.parts.isEmpty && !commands.contains(where: { $0.page.name == group.name }) {
            let parts = group.parts.joined(separator: ", ")
            lines.append("complete -c hypha -n __fish_use_subcommand -a \(group.name) -d \(quoted(parts))")
        }
        return lines.joined(separator: "\n") + "\n"
    }
}
