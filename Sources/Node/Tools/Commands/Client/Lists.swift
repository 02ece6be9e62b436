import HyphaClient
import CLISupport
import JSON
import Transport

extension ClientOptions {
    /// Fetches one resource and prints it with one field per line, or as JSON.
    func show(_ path: Client.Path) async throws { show(await resolved(try await client.request(.get, path))) }

    /// A response with its moved values loaded, except with `--json`, which prints responses as they are. If they cannot be
    /// loaded, the references stay, so that the rest can still be shown.
    func resolved(_ response: JSONValue) async -> JSONValue {
        do { return json ? response : try await client.resolve(response) } catch {
            printError("large values are shown as references: \(describe(error))")
            return response
        }
    }

    func show(_ item: JSONValue) { printOutput(json ? line(item) : fieldsText(of: item)) }

    /// Prints a list as a table, or as one JSON value per line.
    ///
    /// - Parameters:
    ///   - noun: the singular name of an item, for the line below the table: `task`.
    ///   - limit: the maximum number of items.
    ///   - row: prepares an item for the table.
    func list(
        _ path: Client.Path, _ noun: String, limit: Int = 1_000_000, isOldestFirst: Bool = false,
        row: (JSONValue) -> JSONValue = { $0 }, _ columns: Columns
    ) async throws {
        let (items, hasMore) = try await client.items(path, limit: limit, isOldestFirst: isOldestFirst)
        if json {
            printOutput(items.map(line).joined())
        } else if items.isEmpty {
            printOutput("no \(noun)s\n")
        } else {
            let more = hasMore ? "; use --limit COUNT to see more" : ""
            let table = tableText(items.map(row), columns)
            printOutput(table + "\(items.count) \(noun)\(items.count == 1 ? "" : "s")\(more)\n")
        }
    }

    /// Repeats a deletion of finished work until nothing more matches, and prints the total.
    func deleteAll(_ path: Client.Path, _ noun: String) async throws {
        let client = client
        var (count, hasMore) = (0, true)
        while hasMore {
            let response = try await client.request(.delete, path)
            count += response["deleted"]?.wholeNumber ?? 0
            hasMore = response["has_more"] == .bool(true)
        }
        printOutput(json ? line(["deleted": JSONValue(count)]) : "deleted \(count) \(noun)\(count == 1 ? "" : "s")\n")
    }

    /// Posts a value, and prints the id of the created resource, or the whole response with `--json`.
    func post(_ path: Client.Path, _ body: JSONValue) async throws {
        let stored = try await client.request(.post, path, body: body, retry: .withIdempotencyKey)
        printOutput(json ? line(stored) : "\(printable(stored["id"]?.plain ?? "done"))\n")
    }
}

extension Client {
    /// The items of a response and of the pages after it, up to `limit`. A page can end early, and can even be empty.
    func items(from first: Response, limit: Int = 1_000_000) async throws -> [JSONValue] {
        let json = try first.json()
        var items = json.elements ?? [json]
        guard var rest = first.nextPage.map(list) else { return items }
        while items.count < limit, let item = try await rest.next() { items.append(item) }
        return items
    }

    /// Fetches the pages of a list until it ends or `limit` items have arrived.
    ///
    /// - Parameter isOldestFirst: Whether later pages have older items, which then go first.
    func items(
        _ path: Path, limit: Int = 1_000_000, isOldestFirst: Bool = false
    ) async throws -> (items: [JSONValue], hasMore: Bool) {
        let maximumPages = 10_000
        var (items, pages) = ([JSONValue](), list(path.query(["limit": "\(limit)"])))
        for _ in 0..<maximumPages {
            guard items.count < limit, let page = try await pages.nextItems() else { break }
            items.insert(contentsOf: page, at: isOldestFirst ? 0 : items.count)
        }
        let hasMore = pages.hasMorePages || items.count > limit
        return (Array(isOldestFirst ? items.suffix(limit) : items.prefix(limit)), hasMore)
    }
}

/// For each column of a table: its heading, and the field that it shows. `error.message` is a nested field, and
/// `steps.id` is that field of each element of an array.
typealias Columns = KeyValuePairs<String, String>

func tableText(_ items: [JSONValue], _ columns: Columns) -> String {
    func field(_ path: String, of item: JSONValue) -> JSONValue {
        path.split(separator: ".").map { String($0) }.reduce(item) { value, key in
            value.elements.map { .array($0.compactMap { $0[key] }) } ?? value[key] ?? .null
        }
    }
    var table = Table(columns.map(\.key))
    for item in items { table.add(columns.map { cell(field($0.value, of: item)) }) }
    return table.text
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
func fieldsText(of item: JSONValue) -> String {
    guard case .object(let members) = item else { return "\(printable(words(item)))\n" }
    let shown = members.map { (printable($0.key), printable(words($0.value))) }.filter {
        !["", "{}"].contains($0.1)
    }
    let width = shown.map(\.0.count).max() ?? 0
    return shown.map { "\(padded($0.0, width))  \($0.1)\n" }.joined()
}
