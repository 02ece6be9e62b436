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
        case exchange(ExchangeRoute)
        /// The server, because the response needs sockets or secrets.
        case server(ServerRoute)
    }

    package let operation: Operation
    package let target: Target
    /// The index in `Router.labels` under which its requests are counted.
    package let label: UInt8
    /// The route's identifier in forwarded requests, such as `POST /api/tasks/{id}/claim`.
    let key: String
    let pathNames: [String]
    /// The route's own query parameters, plus those common to all routes of its kind.
    let queryParameters: [Operation.Parameter]

    init(_ operation: Operation, _ target: Target, label: UInt8) {
        (self.operation, self.target, self.label) = (operation, target, label)
        (key, pathNames) = ("\(operation.method.rawValue) \(operation.path)", Operation.names(in: operation.path))
        let common = Reference.parameters.filter { operation.commonParameters.contains($0.key) }.map(\.parameter)
        queryParameters = (operation.parameters + common).filter { $0.place == .query }
    }

    /// Whether the router validates `Idempotency-Key`. It does not for adapters and the model gateway, which follow
    /// their own protocols.
    var checksIdempotencyKey: Bool {
        if case .exchange = target { return false }
        return operation.tag.dialect.strictness == .strict
    }

    /// Adds the URL of the next page to the head of a list that continues.
    func linkNextPage(_ head: inout Reply, of parameters: RequestParameters) {
        guard let cursor = head.cursor else { return }
        var values = pathNames.map { parameters.path[$0, default: ""].percentEncoded }[...]
        let path = operation.path.split(separator: "/").map { $0.first == "{" ? values.removeFirst() : String($0) }
        let query = parameters.query.merging(["cursor": cursor]) { $1 }.sorted(by: <)
        let url: URLText = "/\(encoded: path.joined(separator: "/"))"
        head.nextPage = query.reduce(url) { $0.adding($1.key.percentEncoded, $1.value) }.text
    }
}

/// A request that the router has matched with a route. Its body is passed separately.
///
/// The server, adapters, tests and the simulator all make requests from a method and a URL, so they see the same node.
package final class Request: Sendable, CustomStringConvertible {
    /// The reason why a request reaches no handler.
    package struct Unroutable: Error, Sendable {
        package let error: NodeError
        package var dialect = Dialect.standard
        /// For a 405: the value of the `Allow` header.
        package var allow: String?
    }

    package let route: Result<Endpoint, Unroutable>
    /// Nil for a request that the router has refused.
    package let endpoint: Endpoint?
    /// This and `needsAuthentication` are cached from `endpoint`, because reading them there is too expensive for every
    /// posted event.
    let directHandler: DirectHandler?
    let needsAuthentication: Bool
    package let parameters: RequestParameters
    package let traits: RequestTraits
    /// Whether the server must supply `attachment` (`Operation.attachment`).
    package let needsAttachment: Bool
    package let attachment: (any Sendable)?
    /// The method and the URL.
    package let description: String

    init(
        _ route: Result<Endpoint, Unroutable>, _ parameters: RequestParameters, _ description: String,
        attachment: (any Sendable)? = nil
    ) {
        (self.route, self.parameters, self.description, self.attachment) = (route, parameters, description, attachment)
        endpoint = try? route.get()
        if case .service(.direct(let handler), _)? = endpoint?.target, parameters.headers[IdempotencyKey.header] == nil
        {
            directHandler = handler
        } else {
            directHandler = nil
        }
        let operation = endpoint?.operation
        needsAuthentication = operation != nil
        (traits, needsAttachment) = (operation?.traits ?? .status, operation?.attachment != nil)
    }

    /// Returns a copy of the request with the server's attachment (`Operation.attachment`).
    package func attaching(_ value: any Sendable) -> Request {
        Request(route, parameters, description, attachment: value)
    }

    /// Whether the core itself responds: health, metrics, members, keys and presence.
    package var isForCore: Bool { if case .node? = endpoint?.target { true } else { false } }

    /// Whether this is `POST /api/events` without an `Idempotency-Key`.
    package var isEventPost: Bool { directHandler != nil && endpoint?.key == "POST /api/events" }

    var dialect: Dialect {
        switch route {
        case .success(let endpoint): endpoint.operation.tag.dialect
        case .failure(let refusal): refusal.dialect
        }
    }

    /// Whether this is a read of the node's own status, such as `/health`.
    var isAboutNode: Bool { traits.kind == .status && endpoint?.operation.method == .get }
}

extension Request {
    /// Query parameters to append to a URL. Those that are nil are left out.
    package typealias Query = KeyValuePairs<String, (any CustomStringConvertible)?>

    /// `POST /api/events` with a JSON body, the most frequent request on a busy node.
    package static let postEvent = post("/api/events")

    /// A request for the standard routes. Values that are interpolated into the URL are percent-encoded.
    package static func make(_ method: Method, _ url: URLText, query: Query = [:], headers: [String: String] = [:])
        -> Request
    {
        Router.standard.request(
            method, query.reduce(url) { $0.adding($1.key, $1.value?.description) }, headers: headers)
    }

    package static func get(_ url: URLText, query: Query = [:]) -> Request { make(.get, url, query: query) }

    package static func post(_ url: URLText, query: Query = [:]) -> Request { make(.post, url, query: query) }

    package static func put(_ url: URLText, query: Query = [:]) -> Request { make(.put, url, query: query) }

    package static func patch(_ url: URLText, query: Query = [:]) -> Request { make(.patch, url, query: query) }

    package static func delete(_ url: URLText, query: Query = [:]) -> Request { make(.delete, url, query: query) }
}
