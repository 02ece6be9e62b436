/// The state of each side of a partition at one time, as a table with a column for each side.
struct Comparison: Sendable {
    let title: String
    let sides: [String]
    let rows: [(label: String, values: [String])]
    /// Sentences that explain the table.
    var notes: [String] = []

    var lines: [String] {
        [title] + TextTable.lines([[""] + sides] + rows.map { [$0.label] + $0.values }) + notes.map { "  " + $0 }
    }
}
