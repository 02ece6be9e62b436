import CRDT
import Engine
import JSON
import ServiceKit

/// The table of all routes and commands of a list of services.
///
/// The first template that fits a path (`PathTree`) is used, even if only another one would serve the method.
package final class Router: Sendable {
    package static let standard = Router(Services.all)

    /// A command on `/ws`.
    package final class CommandEntry: Sendable {
        let signature: CommandSignature
        let handler: Handler
        /// Whether the handler has no access to a service's state.
        let isDirect: Bool

        init(signature: CommandSignature, handler: Handler) {
            (self.signature, self.handler) = (signature, handler)
            isDirect = if case .direct = handler { true } else { false }
        }

        /// The command's identifier in forwarded requests.
        var key: String { "\(signature.type) \(signature.selector.map { "\($0)" } ?? "")" }
    }

    let services: [ServiceType]
    /// All routes, in the order of the reference.
    package let endpoints: [Endpoint]
    /// The values of the metrics label `route`. The first is for requests that reach no route.
    package let labels: [String]
    package static let preflightLabel: UInt8 = 1
    /// All WebSocket commands, in the order in which they are matched: those on the hot path, then those that require a
    /// certain field in the message (`selector`), then the rest.
    let commands: [CommandEntry]
    private let tree: PathTree
    /// The routes of each template in `tree`, one for each method.
    private let routes: [[Target]]

    private struct Target {
        let method: Method
        let endpoint: Endpoint
        /// All requests without parameters are equal, so they share this one.
        let bareRequest: Request
    }

    /// Builds the table. `extra` adds routes that only some servers have.
    package init(_ services: [ServiceType], extra: [(Operation, Endpoint.Target)] = []) {
        func routes<Owner: Service & ~Copyable>(of type: Owner.Type) -> [(Operation, Endpoint.Target)] {
            Owner.routes.map { ($0.operation, .service($0.handler, owner: ObjectIdentifier(type))) }
                + Owner.exchanges.map { ($0.operation, .exchange($0)) }
        }
        func commands<Owner: Service & ~Copyable>(of type: Owner.Type) -> [CommandEntry] {
            Owner.commands.map { CommandEntry(signature: $0.signature, handler: $0.handler) }
        }
        func rank(_ command: CommandEntry) -> Int {
            command.isDirect ? 0 : command.signature.selector == nil ? 2 : 1
        }
        var labels = ["other", "preflight"]
        endpoints = (services.flatMap { routes(of: $0) } + Services.coreRoutes + extra).map { operation, target in
            if !labels.contains(operation.tag.label) { labels.append(operation.tag.label) }
            return Endpoint(operation, target, label: UInt8(labels.firstIndex(of: operation.tag.label) ?? 0))
        }
        self.commands = services.flatMap { commands(of: $0) }.sorted { rank($0) < rank($1) }
        var (tree, targets) = (PathTree(), [[Target]]())
        for endpoint in endpoints {
            let (template, method) = (tree.add(endpoint.operation.path), endpoint.operation.method)
            if template == targets.count { targets.append([]) }
            precondition(!targets[template].contains { $0.method == method }, "\(endpoint.key) twice")
            let bare = Request(.success(endpoint), RequestParameters())
            targets[template].append(Target(method: method, endpoint: endpoint, bareRequest: bare))
        }
        (self.services, self.labels, self.tree, self.routes) = (services, labels, tree, targets)
    }

    package var declarations: Declarations { services.reduce(into: Declarations()) { $0.add($1.declarations) } }
    package var exports: [ExportRule] { services.flatMap { $0.exports } }

    // MARK: - Routing

    package func request(_ method: Method, _ url: URLText, headers: [String: String] = [:]) -> Request {
        request(method.rawValue, url.text) { name in headers.first { $0.key.lowercased() == name.lowercased() }?.value }
    }

    /// Matches a request whose `target` is its path and its query, percent-encoded.
    package func request(_ method: String, _ target: String, header: (String) -> String?) -> Request {
        let (target, contentType) = (Array(target.utf8), Array((header("Content-Type") ?? "").utf8))
        let bytes = target.span.bytes
        let mark = bytes.offset(of: UInt8(ascii: "?"))
        return request(
            method == "HEAD" ? .get : Method(rawValue: method), named: method, path: bytes.extracting(first: mark),
            query: bytes.extracting(droppingFirst: mark + 1), contentType: contentType.span.bytes, header: header)
    }

    /// Matches a request with its route, or with the reason why it has none.
    ///
    /// - Parameters:
    ///   - method: Nil for a method that no route has. Pass `.get` for `HEAD`.
    ///   - path: Percent-encoded, like `query`. A slash at the end is ignored.
    ///   - header: Returns the values of a header, joined with commas.
    package func request(
        _ method: Method?, named name: @autoclosure () -> String, path: RawSpan, query: RawSpan, contentType: RawSpan,
        header: (String) -> String?
    ) -> Request {
        var (path, values) = (path, PathTree.Values(repeating: 0..<0))
        if path.byteCount > 0, path.unsafeLoad(fromByteOffset: path.byteCount - 1, as: UInt8.self) == UInt8(ascii: "/"),
            method != .delete || !isDeletableCollection(path.extracting(droppingLast: 1))
        {
            path = path.extracting(droppingLast: 1)
        }
        do throws(Request.Unroutable) {
            let template = tree.find(path, &values)
            guard let template, let at = routes[template].firstIndex(where: { $0.method == method }) else {
                throw try refusal(of: name(), path: path, query: query, template: template)
            }
            let endpoint = routes[template][at].endpoint
            var parameters = RequestParameters()
            for index in endpoint.pathNames.indices {
                parameters.path[endpoint.pathNames[index]] = try Self.decode(path.extracting(values[index]), in: .path)
            }
            let pairs = query.isEmpty ? [] : try Self.pairs(of: query)
            do throws(NodeError) {
                if !pairs.isEmpty { parameters.query = try endpoint.query(from: pairs) }
                try endpoint.readHeaders(into: &parameters.headers, contentType: contentType, header)
            } catch {
                throw Request.Unroutable(error: error, dialect: endpoint.operation.tag.dialect)
            }
            return parameters.isEmpty ? routes[template][at].bareRequest : Request(.success(endpoint), parameters)
        } catch {
            return Request(.failure(error), RequestParameters())
        }
    }

    /// The 404 or 405 for a request without a route. Throws 400 instead if its URL is malformed.
    private func refusal(of method: String, path: RawSpan, query: RawSpan, template: Int?) throws(Request.Unroutable)
        -> Request.Unroutable
    {
        let decoded = try Self.decode(path.extracting(droppingFirst: path.offset(of: UInt8(ascii: "/"))), in: .path)
        _ = try Self.pairs(of: query)
        let path = (decoded.isEmpty ? "/" : decoded).prefix(128)
        guard let template else {
            return Request.Unroutable(error: NodeError(.unknownRoute, "no route \(path); see /docs for the API"))
        }
        let methods = Method.allCases.filter { method in routes[template].contains { $0.method == method } }
        let allow = (methods.map { $0 == .get ? "GET, HEAD" : $0.rawValue } + ["OPTIONS"]).joined(separator: ", ")
        return Request.Unroutable(
            error: NodeError(.methodNotAllowed, "\(method.prefix(32)) is not allowed for \(path); use \(allow)"),
            dialect: routes[template][0].endpoint.operation.tag.dialect, allow: allow)
    }

    /// Whether both a path and the items in it can be deleted. A final slash is not ignored then, because a request to
    /// delete an item with an empty name would delete them all.
    private func isDeletableCollection(_ path: RawSpan) -> Bool {
        var values = PathTree.Values(repeating: 0..<0)
        let item = path.array + "/{item}".utf8
        guard let all = tree.find(path, &values), let one = tree.find(item.span.bytes, &values) else { return false }
        return all != one && [all, one].allSatisfy { routes[$0].contains { $0.method == .delete } }
    }

    /// The names and values of a query, in their order.
    private static func pairs(of query: RawSpan) throws(Request.Unroutable) -> [RequestParameters.Values.Entry] {
        var (pairs, start) = ([RequestParameters.Values.Entry](), 0)
        while start < query.byteCount {
            let pair = query.extracting(start..<query.offset(of: UInt8(ascii: "&"), from: start))
            start += pair.byteCount + 1
            guard !pair.isEmpty else { continue }
            let mark = pair.offset(of: UInt8(ascii: "="))
            let name = try decode(pair.extracting(first: mark), in: .query)
            pairs.append((name, try decode(pair.extracting(droppingFirst: mark + 1), in: .query)))
        }
        return pairs
    }

    private static func decode(_ text: RawSpan, in place: RequestParameters.Place) throws(Request.Unroutable) -> String
    {
        if let decoded = String(percentEncoded: text, isInQuery: place == .query), CombiningMarks.areFew(in: decoded) {
            return decoded
        }
        let message = "the \(place.rawValue) is not valid percent-encoded UTF-8, or has too many combining marks"
        throw Request.Unroutable(error: NodeError(.invalidRequest, message))
    }

    /// Finds the command that a message on `/ws` names.
    package func command(for message: RawSpan) -> CommandEntry? {
        guard let type = CommandEnvelope.field("type", in: message), type.kind == .string else { return nil }
        for command in commands where JSONText.matches(type, command.signature.type, message) {
            let selector = command.signature.selector
            if selector.map({ CommandEnvelope.field($0, in: message) != nil }) ?? true { return command }
        }
        return nil
    }

    /// Like `command(for:)`, but explains why a message names none.
    func requireCommand(for message: RawSpan) throws(NodeError) -> CommandEntry {
        if let command = command(for: message) { return command }
        let json = try JSONValue(request: message)
        guard case .object = json else { throw .invalid("a message must be one JSON object, not \(json.phrase)") }
        let known = "one of " + Set(commands.map { "\($0.signature.type)" }).sorted().joined(separator: ", ")
        throw json["type"].map { NodeError.expected(known, found: $0).located(at: "type") }
            ?? .invalid(field: "type", "required, \(known)")
    }
}
