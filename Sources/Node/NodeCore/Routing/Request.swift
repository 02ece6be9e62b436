import Engine
import JSON
import ServiceKit

/// A request that the router has matched with a route. Its body is passed separately.
///
/// The server, adapters, tests and the simulator all make requests from a method and a URL, so they see the same node.
package final class Request: Sendable, CustomStringConvertible {
    /// The reason why a request reaches no handler.
    package final class Unroutable: Error {
        package let error: NodeError
        package let dialect: Dialect
        /// For a 405: the value of the `Allow` header.
        package let allow: String?

        init(error: NodeError, dialect: Dialect = .standard, allow: String? = nil) {
            (self.error, self.dialect, self.allow) = (error, dialect, allow)
        }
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
    /// Reading `attachment` goes through the Swift runtime, even if it is nil.
    let hasAttachment: Bool

    init(
        _ route: Result<Endpoint, Unroutable>, _ parameters: RequestParameters, attachment: (any Sendable)? = nil
    ) {
        (self.route, self.parameters, self.attachment) = (route, parameters, attachment)
        hasAttachment = attachment != nil
        endpoint = try? route.get()
        if case .service(.direct(let handler), _)? = endpoint?.target, parameters.headers[IdempotencyKey.header] == nil
        {
            directHandler = handler
        } else {
            directHandler = nil
        }
        needsAuthentication = endpoint != nil
        (traits, needsAttachment) = (endpoint?.traits ?? .status, endpoint?.needsAttachment ?? false)
    }

    /// The method and the URL, or the reason why the request has no route.
    package var description: String {
        switch route {
        case .success(let endpoint): "\(endpoint.operation.method.rawValue) \(endpoint.url(with: parameters).text)"
        case .failure(let refusal): refusal.error.message
        }
    }

    /// Returns a copy of the request with the server's attachment (`Operation.attachment`).
    package func attaching(_ value: any Sendable) -> Request {
        Request(route, parameters, attachment: value)
    }

    /// Whether the core itself responds: health, metrics, members, keys and presence.
    package var isForCore: Bool { if case .node? = endpoint?.target { true } else { false } }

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
