/// A deliberate bug, stored as a textual edit of one source file. A scenario must detect it.
///
/// Keeping mutants as text means that production code needs no switches for them. A mutant's file has the lines
/// `breaks:` with one sentence about the bug, `scenario:` with a name, and `file:` with a path. Then follow a line
/// `--- find` with text that occurs exactly once in that file, and a line `--- replace` with its replacement.
struct Mutant: Sendable {
    /// The reason why a mutant is malformed or no longer matches the source.
    struct Problem: Error, Equatable {
        let text: String
    }

    /// The directory of the mutants, relative to the root of the repository.
    static let directory = "Simulations/Mutants/Edits"

    /// The file name without its extension.
    let name: String
    /// A one-sentence description of the bug.
    let breaks: String
    /// The name of the scenario that must detect the bug.
    let scenario: String
    /// The edited file, relative to the root of the repository.
    let file: String
    private let find: [UInt8]
    private let replacement: String

    init(name: String, text: String) throws(Problem) {
        func refuse(_ why: String) -> Problem { Problem(text: "\(Mutant.directory)/\(name).txt: \(why)") }
        var lines = text.split(separator: "\n", omittingEmptySubsequences: false)
        if lines.last == "" { lines.removeLast() }
        guard let find = lines.firstIndex(of: "--- find"), let replace = lines.firstIndex(of: "--- replace"),
            find == 3, replace > find + 1
        else { throw refuse("expected breaks:, scenario:, file:, --- find, text, --- replace, text") }
        guard lines[0].hasPrefix("breaks: "), lines[1].hasPrefix("scenario: "), lines[2].hasPrefix("file: ") else {
            throw refuse("expected \"breaks: …\", \"scenario: …\" and \"file: …\" in the first three lines")
        }
        self.name = name
        breaks = String(lines[0].dropFirst(8))
        scenario = String(lines[1].dropFirst(10))
        file = String(lines[2].dropFirst(6))
        self.find = Array(lines[(find + 1)..<replace].joined(separator: "\n").utf8)
        replacement = lines[(replace + 1)...].joined(separator: "\n")
        if Array(replacement.utf8) == self.find { throw refuse("it changes nothing") }
        if Scenarios.named(scenario) == nil {
            throw refuse("there is no scenario \"\(scenario)\"; see `simulate list`")
        }
    }

    /// Returns the mutated source. Throws unless the text to replace occurs exactly once.
    func applied(to source: String) throws(Problem) -> String {
        let text = Array(source.utf8)
        let places = text.indices.filter { text[$0] == find.first && text[$0...].starts(with: find) }
        guard places.count == 1, let place = places.first else {
            throw Problem(
                text:
                    "\(Mutant.directory)/\(name).txt: the text to replace occurs \(places.count) times in "
                    + "\(file); update the mutant to match the source")
        }
        return String(decoding: text[..<place] + replacement.utf8 + text[(place + find.count)...], as: UTF8.self)
    }
}
