import Client
import Commands
import Engine

/// `hypha completions`: the script that lets a shell complete commands and flags.
struct CompletionsCommand: Command {
    var shell = ""

    static let page = HelpPage(
        name: "completions", summary: "Print the script that completes commands and flags in your shell.",
        examples: [
            ("completions bash > /etc/bash_completion.d/hypha", "for bash"),
            ("completions zsh > \"${fpath[1]}/_hypha\"", "for zsh"),
            ("completions fish > ~/.config/fish/completions/hypha.fish", "for fish"),
        ])
    static var operands: [Operand<Self>] { [Operand("SHELL", \.shell, "bash, zsh or fish")] }

    func check() throws(UsageError) {
        guard Completions.shells.contains(shell) else {
            throw Self.refusal(
                "there are completions for \(Completions.shells.joined(separator: ", ")), not for '\(shell)'")
        }
    }

    func run() throws -> Int32 {
        say(Completions.script(shell, for: Invocation.commands))
        return 0
    }
}

/// `hypha man`: the manual page.
struct ManCommand: Command {
    static let page = HelpPage(
        name: "man", summary: "Print the manual page.", examples: [("man > hypha.1", "then: man ./hypha.1")])

    func run() throws -> Int32 {
        say(ManPage.text(Invocation.groups, version: Engine.version))
        return 0
    }
}
