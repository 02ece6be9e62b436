import Engine
import JSON
import ServiceKit

/// The table of all routes and commands of a list of services.
///
/// The path templates form a tree of segments. A literal segment is preferred to `{name}`, and that to `{name...}`. The
/// first template that fits is used, even if only another one would serve the method.
package final class Router: Sendable {
    package static let standard = Router(Services.all)

    /// A command on `/ws`.
    struct CommandEntry: Sendable {
        let signature: CommandSignature
        let handler: Handler

        /// The command's identifier in forwarded requests.
        var key: String { "\(signature.type) \(signature.selector.map { "\($0)" } ?? "")" }
    }

    let services: [any Service.Type]
    /// All routes, in the order of the reference.
    package let endpoints: [Endpoint]
    /// The values of the metrics label `route`. The first is for requests that reach no route.
    package let labels: [String]
    package static let preflightLabel: UInt8 = 1
    /// All WebSocket commands, in the order in which they are matched: those on the hot path, then those that require a
    /// certain field in the message (`selector`), then the rest.
    let commands: [CommandEntry]
    private let tree: PathTree

    /// Builds the table. `extra` adds routes that only some servers have.
    package init(_ services: [any Service.Type], extra: [(Operation, Endpoint.Target)] = []) {
        func routes<Owner: Service>(of type: Owner.Type) -> [(Operation, Endpoint.Target)] {
            Owner.routes.map { ($0.operation, .service($0.handler, owner: ObjectIdentifier(type))) }
                + Owner.exchanges.map { ($0.operation, .exchange($0)) }
        }
        func commands<Owner: Service>(of type: Owner.Type) -> [CommandEntry] {
            Owner.commands.map { CommandEntry(signature: $0.signature, handler: $0.handler) }
        }
        func rank(_ command: CommandEntry) -> Int {
            if case .direct = command.handler { 0 } else { command.signature.selector == nil ? 2 : 1 }
        }
        var labels = ["other", "preflight"]
        endpoints = (services.flatMap { routes(of: $0) } + Services.coreRoutes + extra).map { operation, target in
            if !labels.contains(operation.tag.label) { labels.append(operation.tag.label) }
            return Endpoint(operation, target, label: UInt8(labels.firstIndex(of: operation.tag.label) ?? 0))
        }
        self.commands = services.flatMap { commands(of: $0) }.sorted { rank($0) < rank($1) }
        (self.services, self.labels, tree) = (services, labels, PathTree(endpoints))
    }

    package var declarations: Declarations { services.reduce(into: Declarations()) { $0.add($1.declarations) } }
    package var exports: [ExportRule] { services.flatMap { $0.exports } }

    // MARK: - Routing

    package func request(_ method: Method, _ url: URLText, headers: [String: String] = [:]) -> Request {
        request(method.rawValue, url.text) { name in headers.first { $0.key.lowercased() == name.lowercased() }?.value }
    }

    /// Matches a request with its route, or with the reason why it has none.
    ///
    /// - Parameters:
    ///   - target: The path and the query, percent-encoded. A slash at the end of the path is ignored.
    ///   - header: Returns the values of a header, joined with commas.
    package func request(_ method: String, _ target: String, header: (String) -> String?) -> Request {
        var parameters = RequestParameters()
        let found = Result { () throws(Request.Unroutable) in try route(method, target, header, into: &parameters) }
        return Request(found, parameters, "\(method) \(target)")
    }

    private func route(
        _ method: String, _ target: String, _ header: (String) -> String?, into parameters: inout RequestParameters
    ) throws(Request.Unroutable) -> Endpoint {
        let parts = target.utf8.split(separator: UInt8(ascii: "?"), maxSplits: 1, omittingEmptySubsequences: false)
        var segments = try parts[0].split(separator: UInt8(ascii: "/"), omittingEmptySubsequences: false).dropFirst()
            .map { (segment) throws(Request.Unroutable) in try Self.decode(segment, isInQuery: false) }
        if segments.last == "", method != Method.delete.rawValue || !isDeletableCollection(segments.dropLast()) {
            segments.removeLast()
        }
        var repeated: [String] = []
        for pair in parts.dropFirst().flatMap({ $0.split(separator: UInt8(ascii: "&")) }) {
            let sides = pair.split(separator: UInt8(ascii: "="), maxSplits: 1, omittingEmptySubsequences: false)
            let name = try Self.decode(sides[0], isInQuery: true)
            let value = sides.count == 2 ? try Self.decode(sides[1], isInQuery: true) : ""
            if parameters.query[name] == nil {
                parameters.query[name] = value
            } else {
                parameters.query[name]? += "," + value
                repeated.append(name)
            }
        }
        var path: Substring { ("/" + segments.joined(separator: "/")).prefix(128) }
        guard let (candidates, values) = tree.find(segments) else {
            throw Request.Unroutable(error: NodeError(.unknownRoute, "no route \(path); see /docs for the API"))
        }
        let wanted = method == "HEAD" ? Method.get : Method(rawValue: method)
        guard let endpoint = candidates.first(where: { $0.operation.method == wanted }) else {
            let methods = Method.allCases.filter { method in candidates.contains { $0.operation.method == method } }
            let allow = (methods.map { $0 == .get ? "GET, HEAD" : $0.rawValue } + ["OPTIONS"]).joined(separator: ", ")
            throw Request.Unroutable(
                error: NodeError(.methodNotAllowed, "\(method.prefix(32)) is not allowed for \(path); use \(allow)"),
                dialect: candidates[0].operation.tag.dialect, allow: allow)
        }
        let operation = endpoint.operation
        for (name, value) in zip(endpoint.pathNames, values) { parameters.path[name] = value }
        for declared in operation.parameters where declared.place == .header {
            parameters.headers[declared.name] = header(declared.name)
        }
        if operation.body?.otherTypes.isEmpty == false { parameters.headers["Content-Type"] = header("Content-Type") }
        do throws(NodeError) {
            try Self.check(parameters.query.keys, repeated: repeated, endpoint)
            if let key = header(IdempotencyKey.header), endpoint.checksIdempotencyKey {
                try IdempotencyKey.check(key, for: operation)
                if operation.idempotency == .byID { parameters.headers[IdempotencyKey.header] = key }
            }
            if !operation.takesConditions, let name = ["If-Match", "If-None-Match"].first(where: { header($0) != nil })
            {
                throw NodeError(
                    .notImplemented,
                    "\(name.lowercased()): conditional requests are supported only for keys of shared context and "
                        + "downloads of blobs; leave it out",
                    field: name)
            }
        } catch {
            throw Request.Unroutable(error: error, dialect: operation.tag.dialect)
        }
        return endpoint
    }

    /// Whether both a path and the items in it can be deleted. A final slash is not ignored then, because a request to
    /// delete an item with an empty name would delete them all.
    private func isDeletableCollection(_ path: [String]) -> Bool {
        let routes = [path, path + ["{item}"]].compactMap { path in
            tree.find(path)?.endpoints.first { $0.operation.method == .delete }?.key
        }
        return Set(routes).count == 2
    }

    private static func decode(_ text: Substring.UTF8View, isInQuery: Bool) throws(Request.Unroutable) -> String {
        if let decoded = String(percentEncoded: text, isInQuery: isInQuery), CombiningMarks.areFew(in: decoded) {
            return decoded
        }
        let part = isInQuery ? "query" : "path"
        let message = "the \(part) is not valid percent-encoded UTF-8, or has too many combining marks"
        throw Request.Unroutable(error: NodeError(.invalidRequest, message))
    }

    /// Refuses query parameters that the route does not know, so that a misspelt one is not ignored.
    private static func check(_ names: some Sequence<String>, repeated: [String], _ endpoint: Endpoint)
        throws(NodeError)
    {
        guard endpoint.operation.tag.dialect.strictness == .strict else { return }
        let known = endpoint.queryParameters
        if let unknown = names.filter({ name in !known.contains { $0.name == name } }).min() {
            let list = known.map(\.name).joined(separator: ", ")
            throw .badQuery(
                unknown.shown,
                "unknown parameter; \(known.isEmpty ? "this route takes none" : "the known ones are \(list)")",
                code: .unknownField)
        }
        if let twice = repeated.first(where: { name in !known.contains { $0.name == name && $0.isList } }) {
            throw .badQuery(twice, "appears twice; send one value")
        }
    }

    /// Finds the command that a message on `/ws` names.
    func command(for message: RawSpan) throws(NodeError) -> CommandEntry {
        let type = CommandEnvelope.field("type", in: message)
        if let type, type.kind == .string {
            for command in commands where JSONText.matches(type, command.signature.type, message) {
                let selector = command.signature.selector
                if selector.map({ CommandEnvelope.field($0, in: message) != nil }) ?? true { return command }
            }
        }
        let json = try JSONValue(request: message)
        guard case .object = json else { throw .invalid("a message must be one JSON object, not \(json.phrase)") }
        let known = "one of " + Set(commands.map { "\($0.signature.type)" }).sorted().joined(separator: ", ")
        throw json["type"].map { NodeError.expected(known, found: $0).located(at: "type") }
            ?? .invalid(field: "type", "required, \(known)")
    }
}

/// The path templates of all routes as a tree of segments.
private struct PathTree: Sendable {
    private var literals: [Name: PathTree] = [:]
    /// The subtree for a `{name}` segment. It has at most one element, and is an array only because a struct cannot
    /// contain itself.
    private var variable: [PathTree] = []
    /// Templates that continue with `{name...}`, grouped by the literal segments that follow it, longest first.
    private var rests: [(tail: [String], endpoints: [Endpoint])] = []
    /// The routes of a template that ends here, one for each method.
    private var endpoints: [Endpoint] = []

    private init() {}

    init(_ all: [Endpoint]) {
        for endpoint in all { add(endpoint, endpoint.operation.path.split(separator: "/").map { String($0) }[...]) }
    }

    private mutating func add(_ endpoint: Endpoint, _ template: ArraySlice<String>) {
        guard let segment = template.first else {
            precondition(
                !endpoints.contains { $0.operation.method == endpoint.operation.method }, "\(endpoint.key) twice")
            return endpoints.append(endpoint)
        }
        let rest = template.dropFirst()
        if segment.hasSuffix("...}") {
            if let at = rests.firstIndex(where: { $0.tail[...] == rest }) {
                return rests[at].endpoints.append(endpoint)
            }
            rests.append((Array(rest), [endpoint]))
            rests.sort { $0.tail.count > $1.tail.count }
        } else if segment.hasPrefix("{") {
            if variable.isEmpty { variable = [PathTree()] }
            variable[0].add(endpoint, rest)
        } else {
            literals[Name(segment), default: PathTree()].add(endpoint, rest)
        }
    }

    /// The routes of a path, and the values of its parameters.
    func find(_ path: [String], from start: Int = 0) -> (endpoints: [Endpoint], values: [String])? {
        guard start < path.count else { return endpoints.isEmpty ? nil : (endpoints, []) }
        if let found = literals[Name(path[start])]?.find(path, from: start + 1) { return found }
        if !path[start].isEmpty, let found = variable.first?.find(path, from: start + 1) {
            return (found.endpoints, [path[start]] + found.values)
        }
        for (tail, endpoints) in rests where path.count - start > tail.count && path.suffix(tail.count) == tail[...] {
            let value = path[start..<path.count - tail.count].joined(separator: "/")
            if !value.isEmpty { return (endpoints, [value]) }
        }
        return nil
    }
}
