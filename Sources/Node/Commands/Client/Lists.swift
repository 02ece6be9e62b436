import Client
import JSON
import Transport

extension Access {
    /// Fetches one resource and prints it with one field per line, or as JSON.
    func show(_ path: String) throws(ClientError) -> Int32 {
        let (thing, _) = try client.json("GET", path)
        say(json ? line(thing) : membersText(of: thing))
        return 0
    }

    /// Prints a list as a table, or as one JSON value per line.
    ///
    /// - Parameters:
    ///   - noun: the singular name of an item, for the line below the table: `task`.
    ///   - limit: the maximum number of items; see `HTTPClient.list`.
    func list(
        _ path: String, _ noun: String, limit: Int = 1_000_000, isOldestFirst: Bool = false, _ headings: [String],
        row: (JSONValue) -> [JSONValue?]
    ) throws(ClientError) -> Int32 {
        let (things, hasMore) = try client.list(path, limit: limit, isOldestFirst: isOldestFirst)
        if json {
            say(things.map(line).joined())
        } else if things.isEmpty {
            say("no \(noun)s\n")
        } else {
            var table = Table(headings)
            for thing in things { table.add(row(thing).map(cell)) }
            let more = hasMore ? "; there are more: --limit COUNT" : ""
            say(table.text + "\(things.count) \(noun)\(things.count == 1 ? "" : "s")\(more)\n")
        }
        return 0
    }

    /// Sends a value and prints the result.
    func write(_ method: String, _ path: String, _ body: JSONValue) throws(ClientError) -> Int32 {
        let (stored, _) = try client.json(method, path, body: body.encoded())
        say(json ? line(stored) : "\(printable(stored["id"]?.plain ?? "done"))\n")
        return 0
    }
}

/// The flag `--limit`: the maximum number of items in a list.
func limitFlag<Settings>(_ path: WritableKeyPath<Settings, Int>) -> Flag<Settings> {
    .value("limit", "COUNT", path, "At most so many", default: "100", variable: false, Read.integer(1...1_000))
}

/// Formats a value for display: strings without quotes, string arrays with commas, and null as empty text.
private func words(_ value: JSONValue) -> String {
    if value == .null { return "" }
    guard let elements = value.elements, elements.allSatisfy({ $0.string != nil }) else { return value.plain }
    return elements.map(\.plain).joined(separator: ", ")
}

/// Formats a table cell, truncated to 60 characters.
func cell(_ value: JSONValue?) -> String {
    let text = value.map(words) ?? ""
    return text.count > 60 ? "\(text.prefix(59))…" : text
}

/// The non-empty fields of an object, one per line.
func membersText(of thing: JSONValue) -> String {
    guard case .object(let members) = thing else { return "\(printable(words(thing)))\n" }
    let shown = members.map { (printable($0.key), printable(words($0.value))) }.filter {
        !["", "{}"].contains($0.1)
    }
    let width = shown.map(\.0.count).max() ?? 0
    return shown.map { "\(padded($0.0, width))  \($0.1)\n" }.joined()
}
