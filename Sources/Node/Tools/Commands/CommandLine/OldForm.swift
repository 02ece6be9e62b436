import CLISupport

/// A form of a command in release 0.3.0, and the form that replaces it. An old form is never run; its error shows the
/// user's own command line in the new form.
///
/// Both forms are patterns such as `chats CHAT --say TEXT`, in which a word in capitals stands for a value. A command
/// line has an old form if it has exactly its operands and at least its flags. Other flags are kept as they are.
struct OldForm: Sendable {
    let old: String
    /// Several commands, if the old one did several things.
    let new: [String]

    init(_ old: String, _ new: String...) { (self.old, self.new) = (old, new) }

    /// Rewrites a command line until no old form is left. Returns nil if it had none.
    ///
    /// - Parameter verbs: The verbs of the line's noun, which are never taken for an id.
    static func translate(_ line: Line, verbs: [String]) -> [Line]? {
        for form in all {
            guard let lines = form.rewrite(line, verbs: verbs) else { continue }
            return lines.flatMap { translate($0, verbs: verbs) ?? [$0] }
        }
        return nil
    }

    private func rewrite(_ line: Line, verbs: [String]) -> [Line]? {
        let pattern = Line(pattern: old)
        guard pattern.words.count == line.words.count else { return nil }
        if line.words.count > 1, verbs.contains(line.words[1]), pattern.words[1] != line.words[1] { return nil }
        var pairs = Array(zip(pattern.words, line.words))
        var otherFlags = line.flags
        for flag in pattern.flags {
            guard let index = otherFlags.firstIndex(where: { $0.name == flag.name }) else { return nil }
            let given = otherFlags.remove(at: index)
            if let placeholder = flag.value { pairs.append((placeholder, given.value ?? placeholder)) }
        }
        guard pairs.allSatisfy({ $0.0 == $0.1 || $0.0.allSatisfy(\.isUppercase) }) else { return nil }
        func filled(_ word: String) -> String { pairs.first { $0.0 == word }?.1 ?? word }
        return new.map { pattern in
            var result = Line(pattern: pattern)
            result.words = result.words.map(filled)
            result.flags = result.flags.map { (name: $0.name, value: $0.value.map(filled)) } + otherFlags
            return result
        }
    }

    /// A command line, split without knowing its command.
    struct Line {
        /// The command's name and its operands.
        var words: [String] = []
        var flags: [(name: String, value: String?)] = []

        init(pattern: String) { self.init(pattern.split(separator: " ").map { String($0) }) }

        init(_ arguments: [String]) {
            var rest = arguments[...]
            while let argument = rest.popFirst() {
                guard argument.hasPrefix("--") || argument == "-h" else {
                    words.append(argument)
                    continue
                }
                let parts = argument.split(separator: "=", maxSplits: 1, omittingEmptySubsequences: false)
                let name = String(parts[0])
                let value = parts.count == 2 ? String(parts[1]) : OldForm.toggles.contains(name) ? nil : rest.popFirst()
                flags.append((name, value))
            }
        }

        /// The line as it is typed in a shell.
        var text: String {
            let flagWords = flags.flatMap { [$0.name] + ($0.value.map { [$0] } ?? []) }
            let needsSeparator = words.contains(where: ArgumentReader.isFlag)
            let arguments =
                needsSeparator
                ? Array(words.prefix(2)) + flagWords + ["--"] + Array(words.dropFirst(2)) : words + flagWords
            return (["hypha"] + arguments).map { shellQuoted($0) }.joined(separator: " ")
        }
    }
}
