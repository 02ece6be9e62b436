import CLISupport

/// One way to call a command that has several, written as a docopt usage pattern: `CHAT --say --agent [--limit]`.
///
/// A word is the placeholder of an operand or the name of a flag, and brackets make it optional. The arguments must fit
/// one of the command's modes, so a flag of another mode is refused instead of ignored. A flag that appears in no mode
/// applies to all of them.
package struct Mode: ExpressibleByStringLiteral, Sendable {
    let words: [(name: String, isRequired: Bool)]

    package init(stringLiteral pattern: String) {
        words = pattern.split(separator: " ").map {
            $0.hasPrefix("[") ? (String($0.dropFirst().dropLast()), false) : (String($0), true)
        }
    }

    func allows(_ name: String) -> Bool { words.contains { $0.name == name } }

    /// The pattern as help shows it, with the placeholders of the flags' values.
    func usage(_ rows: [FlagRow]) -> String {
        words.map { word in
            let text = rows.first { "--\($0.name)" == word.name }?.usage ?? word.name
            return word.isRequired ? " \(text)" : " [\(text)]"
        }.joined()
    }

    /// Describes why the arguments fit none of the modes; nil if they fit one.
    ///
    /// - Parameters:
    ///   - typed: The operands and flags on the command line.
    ///   - inherited: The flags that variables supply. They can complete a mode, but never rule one out.
    static func mismatch(_ modes: [Mode], typed: [String], inherited: [String]) -> String? {
        let typed = typed.filter { name in modes.contains { $0.allows(name) } }
        let missing = modes.filter { typed.allSatisfy($0.allows) }.map { mode in
            mode.words.filter { $0.isRequired && !(typed + inherited).contains($0.name) }.map(\.name)
        }
        if modes.isEmpty || missing.contains([]) { return nil }
        guard let fewest = missing.min(by: { $0.count < $1.count }) else {
            let conflicting = typed.filter { one in
                typed.contains { other in !modes.contains { $0.allows(one) && $0.allows(other) } }
            }
            return "\((conflicting.isEmpty ? typed : conflicting).joined(separator: " and ")) cannot be used together"
        }
        return "\(fewest.joined(separator: " and ")) \(fewest.count == 1 ? "is" : "are") missing"
    }
}
