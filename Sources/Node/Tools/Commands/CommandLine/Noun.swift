import CLISupport

/// The commands that share their first word, such as `task list` and `task cancel`.
package struct Noun {
    /// In the singular.
    package let name: String
    package let commands: [any Command.Type]

    /// The nouns of the commands that have two words, in the order of their first verbs.
    package static func all(in commands: [any Command.Type]) -> [Noun] {
        var names: [String] = []
        for page in commands.map({ $0.page }) where page.verb != nil && !names.contains(page.firstWord) {
            names.append(page.firstWord)
        }
        return names.map { name in Noun(name: name, commands: commands.filter { $0.page.firstWord == name }) }
    }

    var plural: String { name + "s" }
    var verbs: [String] { commands.compactMap { $0.page.verb } }
    var summary: String { Commands.nounSummaries[name] ?? "" }

    func command(_ verb: String) -> (any Command.Type)? { commands.first { $0.page.verb == verb } }

    /// One line for each verb, with its summary.
    var verbTable: String {
        let width = verbs.map(\.count).max() ?? 0
        return zip(verbs, commands).map { "  \(padded($0, width))  \($1.page.summary)" }.joined(separator: "\n")
    }

    var help: String {
        let listing = command("list") == nil ? "" : "\n       hypha \(plural) [flags]   # short for hypha \(name) list"
        return """
            \(summary)

            usage: hypha \(name) VERB [flags]\(listing)

            verbs:
            \(verbTable)

            hypha \(name) VERB --help explains a verb.

            """
    }
}
