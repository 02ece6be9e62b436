import JSON

/// The route table as an HTML page. It uses the style sheet of the console, and no other resources.
///
/// Each group of routes, operation and schema is an `<article>`, and the style sheet shows only the one that the URL's
/// fragment names. So each has a link, and navigation works without scripts. The only script adds the search, and
/// puts the node's own address into the examples.
extension APIReference {
    package var page: String {
        """
        <!DOCTYPE html>
        <html lang="en">
        <head>
        <meta charset="utf-8">
        <meta name="viewport" content="width=device-width, initial-scale=1">
        <title>Hypha \(version) API reference</title>
        <link rel="stylesheet" href="console/console.css">
        </head>
        <body class="reference">
        <header class="side">
        <a class="brand" href="#overview"><svg viewBox="0 0 24 24" aria-hidden="true"><path d="M12 5 4 19h16z"/></svg>\
        Hypha API</a>
        <input type="search" placeholder="Search operations (press /)" aria-label="Search operations">
        <p id="count" class="caption" role="status"></p>
        <nav aria-label="Operations">
        \(parts.map { "<h2>\($0.part.title)</h2>" + $0.tags.map(menu).joined() }.joined())
        </nav>
        </header>
        <main>
        <nav class="top" aria-label="Further pages"><a href="#headers">Common headers</a><a href="#errors">Errors</a>\
        <a href="openapi.json">OpenAPI</a><a href="./">Console</a></nav>
        <div class="view">
        \(overview)\(headers)\(errors)\(tags.map(index).joined())\(operations.map(article).joined())\
        \(schemas.map(schema).joined())</div>
        </main>
        <script>\(Self.script)</script>
        </body>
        </html>

        """
    }

    // MARK: - Navigation

    private func operations(in tag: Tag) -> [Operation] { operations.filter { $0.tag.name == tag.name } }

    private func anchor(_ tag: Tag) -> String {
        "tag-" + tag.name.lowercased().map { $0 == " " ? "-" : String($0) }.joined()
    }

    private func link(_ tag: Tag) -> String { "<a href=\"#\(anchor(tag))\">\(escaped(tag.name))</a>" }

    private func signature(_ operation: Operation) -> String {
        let method = operation.method.rawValue
        return "<b class=\"badge \(method)\">\(method)</b> <code>\(escaped(operation.template))</code>"
    }

    private func menu(_ tag: Tag) -> String {
        let items = operations(in: tag).map {
            "<li><a href=\"#\($0.operationID)\">\(prose($0.summary))<small>\(signature($0))</small></a></li>"
        }
        return "<details><summary>\(escaped(tag.name))</summary><ul>\(items.joined())</ul></details>\n"
    }

    // MARK: - Articles

    private func article(id: String, _ title: String, _ parts: String...) -> String {
        "<article id=\"\(id)\"><h1>\(title)</h1>\(parts.joined())</article>\n"
    }

    /// A card of the console. It has no heading if `title` is empty.
    private func card(_ title: String, _ content: String) -> String {
        "<section class=\"card stack\">\(title.isEmpty ? "" : "<h2>\(title)</h2>")\(content)</section>"
    }

    private func table(rows: [[String]]) -> String {
        "<table>" + rows.map { "<tr>" + $0.map { "<td>\($0)</td>" }.joined() + "</tr>" }.joined() + "</table>"
    }

    private var overview: String {
        let cards = parts.map { part, tags in
            let links = tags.map { "<li>\(link($0))</li>" }.joined()
            return card(part.title, "<p class=\"muted\">\(part.about)</p><ul class=\"chips\">\(links)</ul>")
        }
        return article(
            id: "overview", "Hypha \(version) API reference", "<p>\(prose(Self.about))</p>",
            "<div class=\"columns\">\(cards.joined())</div>")
    }

    private var headers: String {
        let responses = Reference.headers.map { ["<code>\($0.name)</code>", prose($0.about)] }
        return article(
            id: "headers", "Common headers and parameters", "<p>Each operation names those that apply to it.</p>",
            card("Requests", table(rows: Reference.parameters.map { row($0.parameter) })),
            card("Responses", table(rows: responses)))
    }

    /// The errors that apply to all operations of this kind, except those that this operation declares itself.
    private func commonErrors(_ operation: Operation) -> [Operation.Status] {
        operation.allStatuses.filter { status in !operation.statuses.contains { $0.code == status.code } }
    }

    private var errors: String {
        let meanings = Dictionary(operations.flatMap(commonErrors).map { ($0.code, $0.about) }) { first, _ in first }
        return article(
            id: "errors", "Common errors",
            "<p>The body is an <a href=\"#schema-Error\">Error</a>, except in the APIs of other products.</p>",
            card("", table(rows: meanings.sorted(by: <).map { ["\($0.key)", prose($0.value)] })))
    }

    private func index(_ tag: Tag) -> String {
        let rows = operations(in: tag).map {
            ["<a href=\"#\($0.operationID)\">\(prose($0.summary))</a>", signature($0)]
        }
        return article(id: anchor(tag), escaped(tag.name), card("", table(rows: rows)))
    }

    private func article(_ operation: Operation) -> String {
        article(
            id: operation.operationID, "<a href=\"#\(operation.operationID)\">\(prose(operation.summary))</a>",
            "<p>\(link(operation.tag)) · \(signature(operation))</p><p>\(prose(operation.about))</p>",
            card("Example", "<pre>\(escaped(example(operation)))</pre>"), request(operation), responses(operation))
    }

    private func request(_ operation: Operation) -> String {
        var html =
            operation.parameters.isEmpty ? "" : card("Parameters", table(rows: operation.parameters.map(row)))
        if let body = operation.body {
            let types = operation.bodyTypes.map { "<code>\($0)</code>" }
            html += card(
                "Request body\(body.isRequired ? "" : " (optional)")",
                "<p>\(types.joined(separator: ", "))</p><div>\(expanded(body.schema))</div>")
        }
        return html
    }

    private func responses(_ operation: Operation) -> String {
        let own = operation.statuses.sorted { $0.code < $1.code }.map { status in
            let body = status.schema.flatMap { $0.isError ? nil : "<div>\(shape($0))</div>" } ?? ""
            let isJSON = status.schema == nil || status.mediaType == "application/json"
            return ["\(status.code)", prose(status.about) + (isJSON ? "" : " <code>\(status.mediaType)</code>") + body]
        }
        func links(to id: String, _ title: String, _ names: [String]) -> String {
            guard !names.isEmpty else { return "" }
            return "<p class=\"caption\"><a href=\"#\(id)\">\(title)</a>: \(names.joined(separator: ", "))</p>"
        }
        let parameters = Reference.parameters.filter { operation.commonParameters.contains($0.key) }
        let headers = Set(operation.statuses.flatMap(operation.headers))
        let common =
            links(to: "errors", "Common errors", commonErrors(operation).map { "\($0.code)" })
            + links(to: "headers", "Common parameters", parameters.map(\.parameter.name))
            + links(to: "headers", "Response headers", headers.sorted())
        return card("Responses", "\(table(rows: own))<div>\(common)</div>")
    }

    private func row(_ parameter: Operation.Parameter) -> [String] {
        [
            label(parameter.name, isRequired: parameter.isRequired), parameter.place.rawValue, shape(parameter.schema),
            prose(parameter.about),
        ]
    }

    private func label(_ name: String, isRequired: Bool) -> String {
        "<code>\(escaped(name))</code>\(isRequired ? " <small>required</small>" : "")"
    }

    private func schema(_ schema: (name: String, schema: Schema)) -> String {
        article(id: "schema-\(schema.name)", escaped(schema.name), card("", "<div>\(shape(schema.schema))</div>"))
    }

    // MARK: - Shapes

    /// Like `shape`, but shows the fields of a named schema in place of a link to it.
    private func expanded(_ schema: Schema) -> String {
        if case .named(_, let named) = schema { shape(named()) } else { shape(schema) }
    }

    /// A short description of a schema, or a table of its fields.
    private func shape(_ schema: Schema) -> String {
        switch schema {
        case .text(let format, let choices, let length, let pattern):
            guard choices.isEmpty else {
                return choices.map { "<code>\(escaped($0))</code>" }.joined(separator: " | ")
            }
            var words = "string"
            if let format { words += ", " + format }
            if let length { words += limits(length) + " characters" }
            if let pattern { words += ", matching <code>\(escaped(pattern))</code>" }
            return words
        case .integer(let range): return "integer" + (range.map { limits($0) } ?? "")
        case .number(let range):
            return "number" + (range.map { ", \($0.lowerBound) to \($0.upperBound)" } ?? "")
        case .boolean: return "boolean"
        case .array(let element, let length):
            return "array\(length.map { " (\($0.lowerBound) to \($0.upperBound))" } ?? "") of " + shape(element)
        case .object(let properties, _): return properties.isEmpty ? "object" : table(properties)
        case .map(let value, _): return "map of " + shape(value)
        case .named(let name, _): return "<a href=\"#schema-\(name)\">\(escaped(name))</a>"
        case .anyOf(let schemas): return schemas.map(shape).joined(separator: " or ")
        case .nullable(let schema): return shape(schema) + " or null"
        case .any: return "any JSON value"
        }
    }

    private func limits(_ range: ClosedRange<Int>) -> String {
        range.upperBound == Int.max ? ", at least \(range.lowerBound)" : ", \(range.lowerBound) to \(range.upperBound)"
    }

    private func table(_ properties: [Schema.Property]) -> String {
        table(rows: properties.map { [label($0.name, isRequired: $0.isRequired), shape($0.schema), prose($0.about)] })
    }

    // MARK: - Text

    package func escaped(_ text: String) -> String {
        var out = ""
        for scalar in text.unicodeScalars {
            switch scalar {
            case "&": out += "&amp;"
            case "<": out += "&lt;"
            case ">": out += "&gt;"
            case "\"": out += "&quot;"
            case "'": out += "&#39;"
            default: out.unicodeScalars.append(scalar)
            }
        }
        return out
    }

    /// Renders text in backticks as code.
    private func prose(_ text: String) -> String {
        text.split(separator: "`", omittingEmptySubsequences: false).enumerated().map { i, part in
            i.isMultiple(of: 2) ? escaped(String(part)) : "<code>\(escaped(String(part)))</code>"
        }.joined()
    }

    /// Filters the menu by the text of the operations' articles, and marks the current operation in it.
    private static let script = """
        const search = document.querySelector("input"), groups = [...document.querySelectorAll("nav details")];
        const items = [...document.querySelectorAll("nav li")].map((item) => {
          const link = item.firstChild;
          return {item, link, text: document.getElementById(link.hash.slice(1)).textContent.toLowerCase()};
        });
        for (const example of document.querySelectorAll("pre")) {
          example.textContent = example.textContent.replace("http://127.0.0.1:5000", location.origin);
        }
        function update() {
          const words = search.value.toLowerCase().split(" ").filter(Boolean);
          for (const {item, link, text} of items) {
            item.hidden = !words.every((word) => text.includes(word));
            link.ariaCurrent = link.hash === location.hash ? "page" : null;
          }
          for (const group of groups) {
            group.hidden = !group.querySelector("li:not([hidden])");
            group.open = words.length > 0 || !!group.querySelector("[aria-current]");
          }
          document.body.classList.toggle("is-searching", words.length > 0);
          const found = items.filter(({item}) => !item.hidden).length;
          document.getElementById("count").textContent = words.length ? `${found} of ${items.length} operations` : "";
        }
        search.addEventListener("input", update);
        addEventListener("hashchange", update);
        addEventListener("keydown", (event) => {
          if (event.key === "/" && event.target !== search) { event.preventDefault(); search.focus(); }
        });
        update();
        """
}

extension Schema {
    /// Whether it is the standard error schema.
    fileprivate var isError: Bool { if case .named("Error", _) = self { true } else { false } }
}
