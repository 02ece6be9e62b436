@testable import ServiceKit
@testable import Engine
import Foundation
import NodeCore
import Testing

@testable import JSON
@testable import Server

// Foundation has an `Operation`, too.
private typealias Operation = ServiceKit.Operation

/// The root of the repository.
private let root = URL(filePath: #filePath).absoluteURL.deletingLastPathComponent().deletingLastPathComponent()
    .deletingLastPathComponent().deletingLastPathComponent().deletingLastPathComponent()

extension Schema {
    /// The names of the schemas that it refers to.
    fileprivate var named: [String] {
        switch self {
        case .named(let name, _): [name]
        case .array(let element, _): element.named
        case .map(let value, _): value.named
        case .nullable(let schema): schema.named
        case .anyOf(let schemas): schemas.flatMap(\.named)
        case .object(let properties, _): properties.flatMap(\.schema.named)
        case .text, .integer, .number, .boolean, .any: []
        }
    }

    /// The keys that occur twice in one object.
    fileprivate var repeated: [String] {
        switch self {
        case .array(let element, _): element.repeated
        case .map(let value, _): value.repeated
        case .nullable(let schema): schema.repeated
        case .anyOf(let schemas): schemas.flatMap(\.repeated)
        case .object(let properties, _):
            Dictionary(grouping: properties, by: \.name).filter { $0.value.count > 1 }.map(\.key)
                + properties.flatMap(\.schema.repeated)
        case .text, .integer, .number, .boolean, .any, .named: []
        }
    }
}

extension Operation {
    fileprivate var title: String { "\(method.rawValue) \(path)" }

    fileprivate var schemas: [Schema] {
        parameters.map(\.schema) + (body.map { [$0.schema] } ?? []) + allStatuses.compactMap(\.schema)
    }
}

private let operations = reference.operations
private let reference = Router.standard.reference(release: Release.version)

@Suite("The API reference matches the routes")
struct ReferenceTests {
    @Test("Each operation is described, and so are the values of its path", arguments: operations.indices)
    func operation(at index: Int) {
        let operation = operations[index]
        let title = Comment(rawValue: operation.title)
        #expect(!operation.summary.isEmpty, title)
        let inPath = operation.parameters.filter { $0.place == .path }
        #expect(inPath.map(\.name) == Operation.names(in: operation.path), title)
        #expect(inPath.filter { !$0.isRequired }.isEmpty, title)
        let names = operation.parameters.map { "\($0.place) \($0.name)" }
        #expect(Set(names).count == names.count, title)
        for parameter in operation.parameters {
            #expect(!parameter.about.isEmpty, "\(operation.title): \(parameter.name)")
        }
        #expect(operation.body == nil || operation.method != .get, title)
        #expect(operation.statuses.contains { $0.code < 400 }, title)
        #expect(Set(operation.statuses.map { "\($0.code) \($0.mediaType)" }).count == operation.statuses.count, title)
        for response in operation.statuses {
            #expect(!response.about.isEmpty, title)
            let isEmpty = [101, 204, 304].contains(response.code)
            #expect(
                response.schema == nil ? isEmpty || response.code == 202 : !isEmpty,
                "\(operation.title) \(response.code)")
        }
        for name in operation.headers { #expect(Reference.headers.contains { $0.name == name }, title) }
        #expect(operation.schemas.flatMap(\.repeated).isEmpty, title)
    }

    @Test("The core handles each request as its operation declares", arguments: operations.indices)
    func traits(at index: Int) throws {
        let operation = operations[index]
        let (title, traits) = (Comment(rawValue: operation.title), operation.traits)
        switch traits.kind {
        // A search or a choice takes its input as a body. A model call writes only later, when it has a route.
        case .read:
            #expect(
                operation.kind == .read
                    || ["query", "estimate", "choose"].contains { operation.path.hasSuffix("/\($0)") }
                    || operation.tag.dialect.readsModelKey, title)
        case .write: #expect(operation.kind == .write, title)
        case .status: #expect(operation.kind == .status, title)
        case .stream: #expect(operation.isEndless, title)
        }
        if operation.method == .get {
            // With a list, this header says how much of the cluster the node sees.
            let response = try #require(operation.statuses.first { $0.code < 400 })
            #expect(traits.isList == operation.headers(of: response).contains("Hypha-Reachable"), title)
            if case .array? = response.schema { #expect(traits.isList, title) }
        }
    }

    @Test("No two operations share a method and path, or a name")
    func unique() {
        let routes = operations.map { "\($0.method.rawValue) \($0.template)" }
        #expect(Set(routes).count == routes.count)
        #expect(Set(operations.map(\.operationID)).count == operations.count)
    }

    @Test("Every named schema exists once and is used")
    func schemas() {
        let names = reference.schemas.map(\.name)
        #expect(Set(names).count == names.count)
        let used = Set((operations.flatMap(\.schemas) + reference.schemas.map(\.schema)).flatMap(\.named))
        #expect(used.subtracting(names).isEmpty)
        #expect(Set(names).subtracting(used).isEmpty)
        #expect(reference.schemas.flatMap(\.schema.repeated).isEmpty)
    }

    @Test("All references in the OpenAPI document and all links on the page resolve")
    func links() throws {
        let text = String(decoding: Document.openAPI.body, as: UTF8.self)
        let document = try JSONValue(Document.openAPI.body)
        for match in text.matches(of: /"\$ref":"#\/components\/([a-z]+)\/([A-Za-z0-9-]+)"/) {
            #expect(document["components"]?[String(match.1)]?[String(match.2)] != nil, "\(match.0)")
        }
        let page = String(decoding: Document.reference.body, as: UTF8.self)
        let anchors = Set(page.matches(of: /id="([^"]+)"/).map { String($0.1) })
        let wanted = Set(page.matches(of: /href="#([^"]+)"/).map { String($0.1) })
        #expect(wanted.subtracting(anchors).isEmpty)
        #expect(wanted.count > operations.count)
        #expect(!page.contains("src="), "the page loads nothing from elsewhere")
    }

    @Test("Every group of operations has a place in a part, and every place has a group")
    func parts() {
        let names = reference.tags.map(\.name)
        #expect(names.sorted() == Set(operations.map(\.tag.name)).sorted())
        #expect(Set(ReferencePart.all.flatMap(\.tagNames)).isSubset(of: names))
    }

    @Test("Both documents contain every operation")
    func whole() throws {
        let document = try JSONValue(Document.openAPI.body)
        let page = String(decoding: Document.reference.body, as: UTF8.self)
        let articles = page.components(separatedBy: "<article id=\"").dropFirst()
        for operation in operations {
            let shown = document["paths"]?[operation.template]?[operation.method.rawValue.lowercased()]
            #expect(shown?["summary"]?.string == operation.summary, "\(operation.title)")
            #expect(articles.contains { $0.hasPrefix("\(operation.operationID)\">") }, "\(operation.title)")
        }
    }

    @Test("A schema is written as valid JSON Schema")
    func schema() {
        let schema = Schema.object(
            [
                .init(name: "id", schema: .text(format: "uuid"), isRequired: true, about: "Whose."),
                .init(name: "n", schema: .nullable(.integer(0...3)), isRequired: false, about: ""),
                .init(name: "all", schema: .array(.named("X") { .any }, length: 1...2), isRequired: false, about: ""),
            ], isOpen: false)
        let json = schema.json { name, _ in APIReference.reference("schemas", name) }
        let expected = """
            {"type":"object","properties":{"id":{"type":"string","format":"uuid","description":"Whose."},\
            "n":{"anyOf":[{"type":"integer","minimum":0,"maximum":3},{"type":"null"}]},\
            "all":{"type":"array","items":{"$ref":"#/components/schemas/X"},"minItems":1,"maxItems":2}},\
            "required":["id"],"additionalProperties":false}
            """
        #expect(String(decoding: json.encoded(), as: UTF8.self) == expected)
    }

    @Test("Text on the page is escaped")
    func escaping() {
        #expect(reference.escaped("<a href='x'>\"&</a>") == "&lt;a href=&#39;x&#39;&gt;&quot;&amp;&lt;/a&gt;")
    }

    @Test("Every path and method that the README and the docs mention is served")
    func documentation() throws {
        let docs = try FileManager.default.subpathsOfDirectory(atPath: root.appending(path: "docs").path())
            .filter { $0.hasSuffix(".md") }.map { "docs/\($0)" }
        let pattern = try NSRegularExpression(
            // A path in running text, or after the port of a `curl` command.
            pattern: #"(?:\b(GET|POST|PUT|PATCH|DELETE) )?(?:(?<![\w.\]…*-])|(?<=:500\d))"#
                + #"(/(?:api|agents|health|metrics|ws|docs|openapi\.json)(?:/[A-Za-z0-9_{}.%~-]+)*)(?![\w/…*]|\.[a-z])"#
        )
        var seen = 0
        for path in ["README.md"] + docs {
            let text = try String(contentsOf: root.appending(path: path), encoding: .utf8)
            for match in pattern.matches(in: text, range: NSRange(text.startIndex..., in: text)) {
                guard let found = Range(match.range(at: 2), in: text) else { continue }
                var named = String(text[found])
                while named.last == "." { named.removeLast() }
                // The polls are the example of docs/internals/services.md, with tests of their own.
                guard named != "/api", named != "/docs", !named.hasPrefix("/api/polls") else { continue }
                seen += 1
                // No route has the method OPTIONS, so the refusal lists all methods of the path.
                var served: String?
                if case .failure(let refusal) = Router.standard.request("OPTIONS", named, header: { _ in nil }).route {
                    served = refusal.allow
                }
                #expect(served != nil, "\(path) names \(named), which no node serves")
                if let method = Range(match.range(at: 1), in: text) {
                    #expect(
                        served?.contains(text[method]) ?? true, "\(path): \(text[method]) \(named) is not served")
                }
            }
        }
        #expect(seen > 60)
    }
}
