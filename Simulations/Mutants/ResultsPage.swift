/// The page with the latest result of each mutant.
///
/// A run replaces only the rows of the mutants that it has tested, so the slices of a run add up to the whole page.
struct ResultsPage {
    /// The path, relative to the root of the repository.
    static let path = "docs/internals/mutants.md"

    private static let heading = """
        # Mutation testing results

        A mutant is a deliberate bug that breaks one of Hypha's [guarantees](../reference/guarantees.md). The simulator runs the
        faulty code in the scenario for that guarantee. If no run fails, a check is missing.

        The command [`simulate mutants`](simulator.md#test-the-checkers-with-mutants) writes this page. Each row is the latest
        result for one mutant: the scenario and the seed of the run that failed, and the version or commit that was tested.

        | mutant | bug | caught in | violated invariant | measured at |
        |---|---|---|---|---|
        """

    /// The lines of the table, by the name of their mutant.
    private var rows: [String: String] = [:]

    /// Reads the rows of an existing page.
    init(text: String) {
        for line in text.split(separator: "\n") where line.hasPrefix("| ") {
            rows[String(line.dropFirst(2).prefix { $0 != " " })] = String(line)
        }
    }

    mutating func record(_ verdict: MutationRun.Verdict, of mutant: Mutant, commit: String) {
        let result: [String] =
            switch verdict {
            case .caught(let seed, let invariant): ["\(mutant.scenario) \(seed)", invariant]
            case .crashed(let signal): [mutant.scenario, "the node crashed (signal \(signal))"]
            case .notCaught(let runs): ["**not caught** in \(runs) runs", ""]
            case .unusable: ["**could not be run**", ""]
            }
        let cells = [mutant.name, mutant.breaks] + result + [commit]
        rows[mutant.name] = "| \(cells.joined(separator: " | ")) |"
    }

    /// The page with the rows of these mutants. Rows of other mutants are dropped.
    func text(for mutants: [Mutant]) -> String {
        ([Self.heading] + mutants.compactMap { rows[$0.name] }).joined(separator: "\n") + "\n"
    }
}
