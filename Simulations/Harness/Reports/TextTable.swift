enum TextTable {
    /// Formats rows of equal length as indented lines with aligned columns.
    static func lines(_ rows: [[String]]) -> [String] {
        let widths = (rows.first ?? []).indices.map { column in rows.map { $0[column].count }.max() ?? 0 }
        return rows.map { row in
            let padded = zip(row.dropLast(), widths).map { $0 + String(repeating: " ", count: $1 - $0.count) }
            return "  " + (padded + row.suffix(1)).joined(separator: "   ")
        }
    }
}
