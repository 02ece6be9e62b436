import JSON
import ServiceKit

/// An entry in the result of a tool that lists things.
protocol ToolRow: JSONView {
    /// Reads an element of the API's list.
    init(listed: JSONValue)
    /// The text for a model.
    var line: String { get }
}

/// As much of a list as fits into one result.
struct ToolPage<Row: ToolRow>: ToolOutput {
    let rows: [Row], cursor: String?

    static var fields: [JSONField<Self>] {
        [
            .computed("items", { $0.rows }, .list(of: .record)),
            .computed("cursor", { $0.cursor }, .optional(.text), "Present if the list continues.").omittingNull,
        ]
    }

    /// The text for a model. `empty` describes a list without entries.
    func text(ifEmpty empty: String) -> String {
        let lines = rows.map(\.line) + (cursor.map { ["There are more. Call again with the cursor \"\($0)\"."] } ?? [])
        return lines.isEmpty ? empty : lines.joined(separator: "\n")
    }
}

extension Array where Element == Int {
    /// For the sizes of entries in bytes: how many of the first ones fit into one result. It is at least 1.
    var fittingCount: Int {
        var total = 0
        let fitting = prefix { size in
            total += size
            return total <= Excerpt.maximumBytes
        }
        return Swift.max(fitting.count, 1)
    }
}

extension MCP.Client {
    /// The most entries in one result.
    static let pageLimit = 50

    /// Responds with a page of one of the API's lists. If the page is too large, a shorter one is requested, so that the
    /// cursor skips nothing.
    func list<Row: ToolRow>(
        _: Row.Type, at url: URLText, cursor: String?, ifEmpty empty: String, limit: Int = pageLimit
    ) -> ExchangeStep {
        ask(.get(url.adding("limit", "\(limit)").adding("cursor", cursor))) { response in
            let rows = (response.body.elements ?? []).map { Row(listed: $0) }
            let fitting = rows.map { $0.encoded().count }.fittingCount
            guard fitting >= rows.count else {
                return list(Row.self, at: url, cursor: cursor, ifEmpty: empty, limit: fitting)
            }
            let page = ToolPage(rows: rows, cursor: response.cursor)
            return succeed(page.text(ifEmpty: empty), page)
        }
    }
}
