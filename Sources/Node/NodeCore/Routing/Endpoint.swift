import CRDT
import Engine
import JSON
import ServiceKit

/// A route in the node's table, with the data that is precomputed for all of its requests.
package final class Endpoint: Sendable {
    /// The code that responds.
    package enum Target: Sendable {
        /// A service, which is named by its type.
        case service(Handler, owner: ObjectIdentifier)
        /// The core itself, for requests about the whole node.
        case node(@Sendable (inout NodeCore, Request, _ body: RawSpan, inout Reaction) throws(NodeError) -> Outcome)
        /// An adapter, whose steps the server carries out.
        indirect case exchange(ExchangeRoute)
        /// The server, because the response needs sockets or secrets.
        case server(ServerRoute)
    }

    package let operation: Operation
    package let target: Target
    /// The index in `Router.labels` under which its requests are counted.
    package let label: UInt8
    /// Whether a client can pipeline requests to this route: the core responds with one reply, in order. That excludes
    /// streams, transfers, model calls, and the node's status, which does not wait for the disk.
    package let mayPipeline: Bool
    /// The route's identifier in forwarded requests, such as `POST /api/tasks/{id}/claim`.
    let key: String
    let pathNames: [String]
    /// These repeat parts of `operation`, which is too large to copy for each request.
    package let traits: RequestTraits
    package let audience: String?
    /// Whether this is a health check, which needs no grant and is not rate limited.
    package let isHealth: Bool
    package let readsAgent: Bool
    package let requiresBody: Bool, acceptsJSON: Bool
    let needsAttachment: Bool
    /// The grants that the route declares, and for each the parameter that names its resource.
    private let declaredNeeds: [Need], needParameters: [String?]
    private let headerNames: [String]
    /// For a route that accepts several media types: the default one.
    private let defaultMediaType: [UInt8]?
    /// Whether the router validates `Idempotency-Key`. It does not for adapters and the model gateway, which follow
    /// their own protocols.
    private let checksIdempotencyKey: Bool
    private let takesConditions: Bool
    /// The route's own query parameters, plus those common to all routes of its kind.
    private let queryParameters: [Operation.Parameter]

    init(_ operation: Operation, _ target: Target, label: UInt8) {
        (self.operation, self.target, self.label) = (operation, target, label)
        switch target {
        case .service, .node:
            mayPipeline =
                [.read, .write].contains(operation.traits.kind) && operation.transfer == nil
                && !operation.tag.dialect.readsModelKey
        case .exchange, .server: mayPipeline = false
        }
        (key, pathNames) = ("\(operation.method.rawValue) \(operation.path)", Operation.names(in: operation.path))
        let common = Reference.parameters.filter { operation.commonParameters.contains($0.key) }.map(\.parameter)
        queryParameters = (operation.parameters + common).filter { $0.place == .query }
        (traits, audience) = (operation.traits, operation.tag.dialect.audience)
        (isHealth, requiresBody) = (operation.tag.label == "health", operation.body?.isRequired == true)
        (readsAgent, acceptsJSON) = (operation.tag.readsAgent, operation.body?.mediaType == Operation.json)
        (needsAttachment, takesConditions) = (operation.attachment != nil, operation.takesConditions)
        (declaredNeeds, needParameters) = (operation.needs, operation.needs.map(\.parameter))
        headerNames = operation.parameters.filter { $0.place == .header }.map(\.name)
        defaultMediaType = operation.body.flatMap { $0.otherTypes.isEmpty ? nil : Array($0.mediaType.utf8) }
        checksIdempotencyKey = if case .exchange = target { false } else { operation.tag.dialect.strictness == .strict }
    }

    /// The grants that a request needs. One that refers to a parameter which the request lacks is left out.
    package func needs(_ parameters: RequestParameters) -> [Need] {
        var needs = declaredNeeds
        for at in needParameters.indices.reversed() {
            guard let parameter = needParameters[at] else { continue }
            if let name = parameters.path[parameter] ?? parameters.query[parameter] {
                needs[at] = needs[at].naming(Name(name))
            } else {
                needs.remove(at: at)
            }
        }
        return needs
    }

    /// Refuses query parameters that the route does not know, so that a misspelt one is not ignored.
    func query(from pairs: [RequestParameters.Values.Entry]) throws(NodeError) -> RequestParameters.Values {
        let query = RequestParameters.Values(joining: pairs)
        guard operation.tag.dialect.strictness == .strict else { return query }
        let known = queryParameters
        for (name, _) in query.entries where !known.contains(where: { $0.name.isSame(as: name) }) {
            let list = known.map(\.name).joined(separator: ", ")
            throw .badQuery(
                name.shown,
                "unknown parameter; \(known.isEmpty ? "this route takes none" : "the known ones are \(list)")",
                code: .unknownField)
        }
        guard query.entries.count < pairs.count else { return query }
        var seen: Set<String> = []
        for (name, _) in pairs where !seen.insert(name).inserted {
            guard known.contains(where: { $0.name == name && $0.isList }) else {
                throw .badQuery(name, "appears twice; send one value")
            }
        }
        return query
    }

    /// Reads the headers that the route declares, and `Content-Type` if the route has a choice and it is not the
    /// default. Refuses headers that the route would ignore, although the client relies on them.
    @inline(__always) func readHeaders(
        into headers: inout RequestParameters.Values, contentType: RawSpan, _ header: (String) -> String?
    ) throws(NodeError) {
        for name in headerNames {
            if let value = header(name) { headers[name] = value }
        }
        if let defaultMediaType, !contentType.isEmpty, !contentType.isEqual(to: defaultMediaType) {
            headers["Content-Type"] = contentType.string
        }
        if checksIdempotencyKey, let key = header(IdempotencyKey.header) {
            try IdempotencyKey.check(key, for: operation)
            if operation.idempotency == .byID { headers[IdempotencyKey.header] = key }
        }
        guard !takesConditions else { return }
        if header("If-Match") != nil { throw Self.unsupportedCondition("If-Match") }
        if header("If-None-Match") != nil { throw Self.unsupportedCondition("If-None-Match") }
    }

    private static func unsupportedCondition(_ name: String) -> NodeError {
        NodeError(
            .notImplemented,
            "\(name.lowercased()): conditional requests are supported only for keys of shared context and "
                + "downloads of blobs; leave it out",
            field: name)
    }

    /// Adds the URL of the next page to the head of a list that continues.
    func linkNextPage(_ head: inout Reply, of parameters: RequestParameters) {
        guard let cursor = head.headers?.cursor else { return }
        var next = parameters
        next.query["cursor"] = cursor
        head.nextPage = url(with: next).text
    }

    func url(with parameters: RequestParameters) -> URLText {
        var values = pathNames.map { (parameters.path[$0] ?? "").percentEncoded }[...]
        let path = operation.path.split(separator: "/").map { $0.first == "{" ? values.removeFirst() : String($0) }
        let url: URLText = "/\(encoded: path.joined(separator: "/"))"
        return parameters.query.entries.reduce(url) { $0.adding($1.name.percentEncoded, $1.value) }
    }
}
