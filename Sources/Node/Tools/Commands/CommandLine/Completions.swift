/// Shell completion scripts, generated from the commands' flag tables.
package enum Completions {
    package static let shells = ["bash", "zsh", "fish"]

    package static func script(_ shell: String, for grammar: Grammar) -> String {
        switch shell {
        case "fish": fish(grammar)
        case "zsh": "#compdef hypha\nautoload -U +X bashcompinit && bashcompinit\n\(bash(grammar))"
        default: bash(grammar)
        }
    }

    /// The `compgen` options that complete a flag's value.
    private static func candidates(_ row: FlagRow) -> String? {
        if !row.choices.isEmpty { return "-W '\(row.choices.joined(separator: " "))'" }
        return ["FILE": "-f", "DIR": "-d"][row.placeholder]
    }

    private static func bash(_ grammar: Grammar) -> String {
        let commands = grammar.commands
        var lines = [
            "_hypha() {", "    local word=\"${COMP_WORDS[COMP_CWORD]}\" before=\"${COMP_WORDS[COMP_CWORD - 1]}\"",
            "    local command=\"${COMP_WORDS[1]}\" found=()", "    if [ \"$COMP_CWORD\" = 1 ]; then",
            "        COMPREPLY=($(compgen -W '\(grammar.firstWords.joined(separator: " "))' -- \"$word\"))",
            "        return", "    fi", "    case \"$command\" in",
        ]
        for noun in grammar.nouns {
            let verbs = noun.verbs.joined(separator: " ")
            lines += [
                "    \(noun.name) | \(noun.plural))",
                "        if [ \"$COMP_CWORD\" = 2 ]; then found=($(compgen -W '\(verbs)' -- \"$word\")); fi",
                "        case \"$command ${COMP_WORDS[2]}\" in",
                "        '\(noun.plural) -'*) command='\(noun.name) list' ;;",
                "        *) command=\"\(noun.name) ${COMP_WORDS[2]}\" ;;", "        esac",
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

    private static func fish(_ grammar: Grammar) -> String {
        let quoted = { (text: String) in
            "'\(text.split(separator: "'", omittingEmptySubsequences: false).joined(separator: "\\'"))'"
        }
        var lines = ["complete -c hypha -f"]
        for command in grammar.commands {
            let page = command.page
            let first =
                "__fish_seen_subcommand_from \(page.firstWord)" + (page.verb == nil ? "" : " \(page.firstWord)s")
            let place = page.verb == nil ? "__fish_use_subcommand" : first
            lines.append(
                "complete -c hypha -n \(quoted(place)) -a \(page.verb ?? page.name) -d \(quoted(page.summary))")
            let seen = first + (page.verb.map { "; and __fish_seen_subcommand_from \($0)" } ?? "")
            for row in command.rows {
                let value =
                    if row.placeholder.isEmpty { "" } else if !row.choices.isEmpty {
                        " -x -a \(quoted(row.choices.joined(separator: " ")))"
                    } else { ["FILE", "DIR"].contains(row.placeholder) ? " -r -F" : " -x" }
                lines.append("complete -c hypha -n \(quoted(seen)) -l \(row.name)\(value) -d \(quoted(row.summary))")
            }
        }
        for noun in grammar.nouns {
            lines.append("complete -c hypha -n __fish_use_subcommand -a \(noun.name) -d \(quoted(noun.summary))")
        }
        return lines.joined(separator: "\n") + "\n"
    }
}
