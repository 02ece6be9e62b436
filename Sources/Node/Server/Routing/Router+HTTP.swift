import CRDT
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
        let request = request(head, bytes, under: prefix)
        let endpoint: Endpoint
        switch request.route {
        case .success(let found): endpoint = found
        case .failure(let refusal):
            throw Refusal(error: refusal.error, header: refusal.allow.map { ("Allow", $0) }, dialect: refusal.dialect)
        }
        if !Self.isType(type, Self.json) || !endpoint.acceptsJSON { try checkMediaType(head, bytes, endpoint) }
        return (request, endpoint, endpoint.readsAgent ? try head.agent(bytes, request.parameters) : nil)
    }

    /// Requiring JSON prevents cross-site forgery. So does an API key, which a page cannot send without a preflight.
    private func checkMediaType(_ head: HTTPRequestHead, _ bytes: RawSpan, _ endpoint: Endpoint) throws(Refusal) {
        // A request that omits an optional body needs no `Content-Type`.
        guard endpoint.requiresBody || !head.contentType.isEmpty else { return }
        let (operation, type) = (endpoint.operation, bytes.extracting(head.contentType.range))
        let hasModelKey =
            operation.tag.dialect.readsModelKey
            && (head.header("authorization", in: bytes) ?? head.header("x-api-key", in: bytes)) != nil
        guard let body = operation.body, !body.acceptsAnyType, !(endpoint.acceptsJSON && hasModelKey),
            !operation.bodyTypes.contains(where: { Self.isType(type, Array($0.utf8)) })
        else { return }
        let found = head.contentType.isEmpty ? "none" : "\"\(bytes.text(head.contentType.range).prefix(64))\""
        let form = endpoint.acceptsJSON ? "JSON" : "a form"
        let message = "the body must be \(form): send Content-Type: \(body.mediaType) (found \(found))"
        throw Refusal(
            error: NodeError(.unsupportedMediaType, message, field: "Content-Type"), dialect: operation.tag.dialect)
    }

    /// The dialect of a request if it is a model call. The vendors' SDKs show only errors in their own shape.
    func modelDialect(_ head: HTTPRequestHead, _ bytes: RawSpan) -> Dialect? {
        (try? request(head, bytes).route.get()).flatMap {
            $0.operation.tag.dialect.readsModelKey ? $0.operation.tag.dialect : nil
        }
    }

    private func request(_ head: HTTPRequestHead, _ bytes: RawSpan, under prefix: String = "") -> Request {
        let path = bytes.extracting(head.path.range)
        guard prefix.isEmpty || path.starts(with: prefix.utf8.span.bytes) else {
            let whole = Array(prefix.utf8) + path.array
            return request(head, bytes, path: whole.span.bytes)
        }
        return request(head, bytes, path: path)
    }

    private func request(_ head: HTTPRequestHead, _ bytes: RawSpan, path: RawSpan) -> Request {
        let method: Method? =
            switch head.method {
            case .get, .head: .get
            case .post: .post
            case .put: .put
            case .patch: .patch
            case .delete: .delete
            case .options, .other: nil
            }
        return request(
            method, named: bytes.text(head.methodName.range), path: path, query: bytes.extracting(head.query.range),
            contentType: bytes.extracting(head.contentType.range)
        ) { head.values(of: $0, in: bytes) }
    }

    private static let json = Array(Operation.json.utf8)

    /// Whether a `Content-Type` has this name, with any parameters.
    private static func isType(_ type: RawSpan, _ expected: [UInt8]) -> Bool {
        type.isEqual(to: expected)
            || type.withUnsafeBytes { type in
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
