import CLISupport

/// Finds the command that a command line names: `hypha NOUN VERB`, or a single word such as `hypha serve`.
///
/// A noun may be written in the plural. Without a verb, the plural means `list`.
package struct Grammar {
    package enum Match {
        /// A command, and the arguments after its name.
        case command(any Command.Type, arguments: [String])
        case help(String)
    }

    let commands: [any Command.Type]
    package let nouns: [Noun]

    package init(_ commands: [any Command.Type]) { (self.commands, nouns) = (commands, Noun.all(in: commands)) }

    /// The nouns and the commands of one word, in the order of the help.
    package var firstWords: [String] {
        commands.map { $0.page.firstWord }.reduce(into: []) { words, word in
            if !words.contains(word) { words.append(word) }
        }
    }

    /// Reads the arguments that follow the program's name.
    package func match(_ arguments: [String]) throws(UsageError) -> Match {
        let list = "the commands are \(firstWords.joined(separator: ", "))"
        guard let word = arguments.first else { throw UsageError("a command is missing; \(list)") }
        let rest = Array(arguments.dropFirst())
        if let command = commands.first(where: { $0.page.name == word }) { return Self.match(command, rest) }
        guard let noun = noun(word) else {
            if ["node", "nodes", "status"].contains(word) {
                throw UsageError(
                    "'\(word)' is not a command; `hypha member list` lists the nodes, and `hypha health` checks them")
            }
            let hint = nearest(to: word, in: firstWords + nouns.map(\.plural)).map { "did you mean \($0)?" }
            throw UsageError("'\(word)' is not a command; \(hint ?? list)")
        }
        if let verb = rest.first, !verb.hasPrefix("-") {
            if let command = noun.command(verb) { return Self.match(command, Array(rest.dropFirst())) }
            let hint = nearest(to: verb, in: noun.verbs).map { "did you mean \($0)?" }
            throw UsageError(
                "'\(verb)' is not a verb of hypha \(noun.name); \(hint ?? "the verbs are:\n\(noun.verbTable)")",
                command: noun.name)
        }
        if Self.asksForHelp(rest) { return .help(noun.help) }
        guard word == noun.plural, let command = noun.command("list") else {
            throw UsageError("hypha \(noun.name) needs a verb:\n\(noun.verbTable)", command: noun.name)
        }
        return .command(command, arguments: rest)
    }

    private func noun(_ word: String) -> Noun? { nouns.first { $0.name == word || $0.plural == word } }

    private static func match(_ command: any Command.Type, _ arguments: [String]) -> Match {
        asksForHelp(arguments) ? .help(command.help) : .command(command, arguments: arguments)
    }

    private static func asksForHelp(_ arguments: [String]) -> Bool {
        arguments.prefix { $0 != "--" }.contains { $0 == "--help" || $0 == "-h" }
    }
}
