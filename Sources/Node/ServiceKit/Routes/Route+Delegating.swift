import Engine
import JSON

/// Lets a service pass a request on to the route of another one. The caller of these checks that route's `needs`.
extension Route where Owner: ~Copyable {
    /// The route's handler, bound to a request.
    package func invocation(_ parameters: RequestParameters, body: RawSpan) throws(NodeError) -> any Invocation {
        guard case .parsed(let parse) = handler else { preconditionFailure("a direct handler responds itself") }
        return try parse(parameters, body)
    }

    /// Declares the successful responses of another route as its own.
    package func responding(like other: Operation) -> Self {
        with {
            $0.statuses = other.statuses.filter { $0.code < 300 } + $0.statuses.filter { $0.code >= 300 }
            $0.headers = other.headers
        }
    }
}

extension Response {
    /// The outcome of an `Invocation`, unchanged.
    package static func relaying(_ outcome: Outcome) -> Self { Self(outcome: outcome) }
}
