import Engine
import JSON
import NodeCore
import ServiceKit
import Transport

/// The reason why the server refuses a request before the core sees it.
struct Refusal: Error {
    let error: NodeError
    /// A header that lists the accepted values, such as `Allow`.
    var header: (name: StaticString, value: String)?
    var dialect = Dialect.standard

    var status: UInt16 { error.status }
    var message: String { error.message }

    var headers: HTTPHeaderLines {
        var lines = HTTPHeaderLines()
        if let (name, value) = header { lines.add(name, value) }
        if status == 401 { lines.add("WWW-Authenticate", "Bearer") }
        if let seconds = error.retrySeconds { lines.add("Retry-After", "\(seconds)") }
        return lines
    }

    /// The status and the body of the response.
    var response: (status: UInt16, body: [UInt8]) {
        let (head, body) = dialect.response(to: error)
        return (head.status, body)
    }
}

extension Refusal {
    init(_ code: ErrorCode, _ message: String, field: String? = nil) {
        self.init(error: NodeError(code, message, field: field))
    }
}

extension Router {
    /// A request with its route, and the agent that it names.
    typealias Destination = (request: Request, endpoint: Endpoint, agent: Name?)

    /// Routes a request, and checks the parts of HTTP that the core does not see. `prefix` is prepended to a
    /// path that lacks it.
    func route(_ head: HTTPRequestHead, _ bytes: RawSpan, under prefix: String) throws(Refusal) -> Destination {
        try head.checkOwnHeaders(bytes)
        try head.checkEncoding(bytes)
        let type = bytes.extracting(head.contentType.range)
        if head.method == .post, prefix.isEmpty, head.query.isEmpty, bytes.equals(head.path.range, "/api/events"),
            head.header("if-match", in: bytes) == nil, head.header("if-none-match", in: bytes) == nil,
            head.header("idempotency-key", in: bytes) == nil, head.header("traceparent", in: bytes) == nil,
            Self.isType(type, Self.json), let endpoint = Request.postEvent.endpoint
        {
            return (.postEvent, endpoint, nil)
        }
        let request = request(head, bytes, under: prefix)
        let endpoint: Endpoint
        do throws(Request.Unroutable) { endpoint = try request.route.get() } catch {
            throw Refusal(
                error: error.error, header: error.allow.map { ("Allow", $0) },
                dialect: error.dialect)
        }
        let operation = endpoint.operation
        // Requiring JSON prevents cross-site forgery. So does an API key, which a page cannot send without a preflight.
        let hasModelKey =
            operation.tag.dialect.readsModelKey
            && (head.header("authorization", in: bytes) ?? head.header("x-api-key", in: bytes)) != nil
        // A request that omits an optional body needs no `Content-Type`.
        if let body = operation.body, body.isRequired || !head.contentType.isEmpty, !body.acceptsAnyType,
            body.mediaType != Operation.json || !(Self.isType(type, Self.json) || hasModelKey),
            !operation.bodyTypes.contains(where: { Self.isType(type, Array($0.utf8)) })
        {
            let found = head.contentType.isEmpty ? "none" : "\"\(bytes.text(head.contentType.range).prefix(64))\""
            let form = body.mediaType == Operation.json ? "JSON" : "a form"
            let message = "the body must be \(form): send Content-Type: \(body.mediaType) (found \(found))"
            throw Refusal(
                error: NodeError(.unsupportedMediaType, message, field: "Content-Type"),
                dialect: operation.tag.dialect)
        }
        return (request, endpoint, operation.tag.readsAgent ? try head.agent(bytes, request.parameters) : nil)
    }

    /// The dialect of a request if it is a model call. The vendors' SDKs show only errors in their own shape.
    func modelDialect(_ head: HTTPRequestHead, _ bytes: RawSpan) -> Dialect? {
        (try? request(head, bytes).route.get()).flatMap {
            $0.operation.tag.dialect.readsModelKey ? $0.operation.tag.dialect : nil
        }
    }

    private func request(_ head: HTTPRequestHead, _ bytes: RawSpan, under prefix: String = "") -> Request {
        let target = bytes.text(head.path.range) + (head.query.isEmpty ? "" : "?" + bytes.text(head.query.range))
        return request(bytes.text(head.methodName.range), target.hasPrefix(prefix) ? target : prefix + target) {
            head.values(of: $0, in: bytes)
        }
    }

    private static let json = Array(Operation.json.utf8)

    /// Whether a `Content-Type` has this name, with any parameters.
    private static func isType(_ type: RawSpan, _ expected: [UInt8]) -> Bool {
        type.withUnsafeBytes { type in
            guard type.count >= expected.count else { return false }
            for i in 0..<expected.count where type[i] | 0x20 != expected[i] | 0x20 { return false }
            return type.count == expected.count || [0x3b, 0x20, 0x09].contains(type[expected.count])
        }
    }
}

extension Request {
    /// Reads the query of a route that the server handles itself.
    func query<Query: JSONRecord>() throws(Refusal) -> Query {
        do throws(NodeError) {
            return try RequestLayout(pathNames: [], hasBody: false).read(parameters, body: RawSpan(), .strict)
        } catch {
            throw Refusal(error: error)
        }
    }
}
