import Engine
import JSON

/// A group of routes in the API reference and in metrics.
package struct Tag: Sendable {
    /// The heading in the reference.
    package let name: String
    /// The value of the label `route` in metrics.
    package let label: String
    /// Whether `Hypha-Agent` names the caller on these routes.
    package let readsAgent: Bool
    /// Whether `?agent=` may replace that header, because the clients of these routes are configured with only a URL.
    package let readsAgentQuery: Bool
    package let dialect: Dialect

    /// `label` defaults to the name in lower case.
    package init(
        _ name: String, label: String? = nil, readsAgent: Bool = true, readsAgentQuery: Bool = false,
        dialect: Dialect = .standard
    ) {
        (self.name, self.label, self.dialect) = (name, label ?? name.lowercased(), dialect)
        (self.readsAgent, self.readsAgentQuery) = (readsAgent, readsAgentQuery)
    }
}

/// The conventions of an API. An adapter uses those of the product that it emulates.
package struct Dialect: Sendable {
    package var strictness = Strictness.strict
    /// The status of a validation error.
    package var invalidStatus: UInt16 = 400
    package var errorBody: @Sendable (NodeError) -> JSONValue = { $0.json }
    /// The shape of `errorBody`, if it does not extend that of `NodeError`.
    package var errorSchema: Schema?
    /// Whether this API's streams are opened by a browser's `EventSource`. Such a stream accepts a ticket instead of a
    /// header, and gets a retry instruction instead of a 503, after which a browser would give up (HTML standard,
    /// section 9.2.3).
    package var streamsToBrowsers = true
    /// Whether the credential is an API key that may also name an agent and a task (`ModelKey`).
    package var readsModelKey = false
    /// The name of this API, if it issues tokens that are valid nowhere else (`Rights.audience`).
    package var audience: String?

    package init() {}

    package static let standard = Dialect()

    /// The response for an error.
    package func response(to error: NodeError) -> (head: Reply, body: [UInt8]) {
        let status = error.status == 400 ? invalidStatus : error.status
        return (Reply(status: status, retrySeconds: error.retrySeconds), errorBody(error).encoded())
    }
}

/// The description of one route. It drives routing and the checks before the handler, and `/openapi.json` is generated
/// from it.
package struct Operation: Sendable {
    package struct Parameter: Sendable {
        package let name: String
        package let place: RequestParameters.Place
        package let schema: Schema
        package var isRequired = false
        package let about: String

        /// Whether it takes several values, either comma-separated or by repeating the name.
        package var isList: Bool { if case .array = schema { true } else { false } }
    }

    package static let json = "application/json"

    package struct Body: Sendable {
        package let schema: Schema
        package var isRequired = true
        package var mediaType = Operation.json
        /// Media types that are accepted besides `mediaType`.
        package var otherTypes: [String] = []
        /// Whether the route checks the media type itself. It must then prevent cross-site forgery by requiring a header.
        package var acceptsAnyType = false
    }

    /// One documented status. `Reference.swift` adds the errors that all routes of a kind have.
    package struct Status: Sendable {
        package let code: Int
        package let about: String
        /// Nil if the response has no body.
        package var schema: Schema?
        package var mediaType = Operation.json

        /// Another form of the response with the status 200.
        package static func alternative(_ mediaType: String, _ about: String) -> Status {
            Status(code: 200, about: about, schema: .text(), mediaType: mediaType)
        }

        /// A response without a body.
        package static func empty(_ code: Int, _ about: String) -> Status { Status(code: code, about: about) }

        static func error(_ code: Int, _ about: String) -> Status {
            Status(code: code, about: about, schema: NodeError.jsonType.schema(.response))
        }
    }

    /// Whether and why a request is safe to retry. This determines whether the route accepts the header
    /// `Idempotency-Key`.
    package enum Idempotency: Sendable {
        /// A repeated request takes effect again.
        case none
        /// A repeated request changes nothing more, as with `GET`, `PUT` and `DELETE` (RFC 9110, section 9.2.2).
        case inherent
        /// The request creates something, and the handler recognizes a repeated one by the `id` in its body.
        case byID
    }

    /// The direction in which the server streams a blob for a route. The handler decides, and never sees the bytes.
    package enum Transfer: Sendable { case upload, download }

    package let method: Method
    /// The path template. `{name}` matches one non-empty segment, and `{name...}` one or more segments including their
    /// slashes.
    package internal(set) var path: String
    package internal(set) var tag: Tag
    /// A one-line description, without a full stop.
    package let summary: String
    package let about: String
    package let needs: [Need]
    package let traits: RequestTraits
    /// Nil only for a `GET`.
    package let audit: Audit?
    package var parameters: [Parameter]
    package var body: Body?
    /// The JSON body of the example in the API reference. By default it is generated from the required fields.
    package var exampleBody: String?
    /// An optional query parameter that the example includes, for a route that needs one of several.
    package var exampleParameter: String?
    package var statuses: [Status]
    package var idempotency: Idempotency
    /// Additional response headers, as names in `Reference.headers`. Those common to all routes of its kind need not be
    /// listed.
    package var headers: [String] = []
    /// The body size limit, if it is higher than the default.
    package var maximumBodyBytes: Int?
    /// The type of the value that the server attaches to each request, such as measurements or random bytes.
    package var attachment: (any Sendable.Type)?
    package var transfer: Transfer?

    /// The service whose index this list route reads, if that is not the route's own service. A request waits until
    /// that service has indexed all earlier writes.
    package var listSource: ServiceType?
    /// For a stream of an adapter: returns the exchange that runs for as long as the stream is open.
    package var companion: (@Sendable (RequestParameters) -> Exchange?)?

    /// Describes a route, deriving its parameters and schemas from the input and output types.
    ///
    /// - Parameter needs: The grants that the caller needs. A name like `"{id}"` refers to a path or query parameter.
    /// - Parameter traits: By default a `GET` is a read, a list or a stream, depending on `Output`, and other methods
    ///   are writes. A `DELETE` also works at the memory limit.
    /// - Parameter statuses: Descriptions by status code. Successes have `Output` as their body, and errors
    ///   `NodeError`. If no success is listed, the route has 200, or 204 if `Output` is `NoContent`.
    /// - Parameter audit: Required for all methods but `GET`. No node starts if a route lacks it.
    package init<Input, Output: JSONRepresentable>(
        _ method: Method, _ path: String, _ summary: String, about: String = "", tag: Tag, needs: [Need],
        traits: RequestTraits? = nil, statuses: KeyValuePairs<Int, String> = [:], audit: Audit? = nil,
        input: RequestLayout<Input>,
        output: Output.Type
    ) {
        (self.method, self.path, self.tag, self.summary, self.about) = (method, path, tag, summary, about)
        precondition(
            method == .get || audit != nil, "\(method.rawValue) \(path) must declare `audit:`, an event or an exemption"
        )
        self.audit = audit
        idempotency = method == .post ? .none : .inherent
        parameters = input.parameters.map { place, field in
            Parameter(
                name: field.name, place: place, schema: field.schema, isRequired: field.isRequired, about: field.about)
        }
        body = input.body.map {
            Body(schema: tag.dialect.strictness == .strict ? $0.schema : $0.schema.opened, isRequired: $0.isRequired)
        }
        let (schema, isEmpty) = (Output.jsonType.schema(.response), Output.self == NoContent.self)
        let mediaType = (Output.self as? any TextBody.Type)?.mediaType ?? "application/json"
        var all = statuses.map { (code: $0.key, about: $0.value) }
        if !all.contains(where: { $0.code < 400 }) {
            all.append(isEmpty ? (204, "Success, without a body.") : (200, "Success."))
        }
        self.statuses = all.map { code, about in
            guard code < 400 else { return .error(code, about) }
            return Status(
                code: code, about: about, schema: isEmpty || code == 204 || code == 304 ? nil : schema,
                mediaType: mediaType)
        }
        var reading = Output.self == EventStream.self ? RequestTraits.stream : .read
        if case .array = schema { reading = .list }
        (self.traits, self.needs) = (traits ?? (method == .get ? reading : method == .delete ? .end : .write), needs)
        for name in needs.compactMap(\.parameter) {
            precondition(parameters.contains { $0.name == name }, "\(path) needs a grant for the unknown {\(name)}")
        }
    }

    /// Describes a route whose `Input` has the default layout for its method.
    package init<Input: JSONRecord, Output: JSONRepresentable>(
        _ method: Method, _ path: String, _ summary: String, about: String = "", tag: Tag, needs: [Need] = [],
        traits: RequestTraits? = nil, statuses: KeyValuePairs<Int, String> = [:], audit: Audit? = nil,
        input: Input.Type = NoInput.self,
        output: Output.Type
    ) {
        self.init(
            method, path, summary, about: about, tag: tag, needs: needs, traits: traits, statuses: statuses,
            audit: audit, input: RequestLayout<Input>(method, path), output: output)
    }

    /// The parameter names in a path template, in order.
    package static func names(in path: String) -> [String] {
        path.split(separator: "/").filter { $0.first == "{" }.map {
            String($0.dropFirst().prefix { !"}.".contains($0) })
        }
    }

    /// Whether `If-Match` and `If-None-Match` work on this route (RFC 9110, section 13.1).
    package var takesConditions: Bool { parameters.contains { $0.name == "If-None-Match" } }
}

extension RequestLayout {
    package convenience init(_ method: Method, _ path: String) {
        self.init(pathNames: Operation.names(in: path), hasBody: method != .get && method != .delete)
    }
}
