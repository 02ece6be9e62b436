import CLISupport
import Commands
import Engine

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
            throw Self.usageError(
                "unknown shell '\(shell)'; completions exist for \(Completions.shells.joined(separator: ", "))")
        }
    }

    func run() throws { printOutput(Completions.script(shell, for: Invocation.grammar)) }
}

struct ManCommand: Command {
    static let page = HelpPage(
        name: "man", summary: "Print the manual page.", examples: [("man > hypha.1", "then: man ./hypha.1")])

    func run() throws {
        printOutput(ManPage.text(Invocation.groups, version: Release.version))
    }
}
