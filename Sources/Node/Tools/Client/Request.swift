import JSON
import Transport

extension Client {
    /// An HTTP request to the cluster.
    public struct Request: Sendable {
        /// The HTTP methods that the API uses.
        public enum Method: String, Sendable {
            case get = "GET", post = "POST", put = "PUT", patch = "PATCH", delete = "DELETE"
        }

        /// Whether a request may be sent again after a node may have received it.
        public enum Retry: Sendable {
            /// Executing the request twice has the same effect as executing it once.
            case idempotent
            /// The client sends a random `Idempotency-Key`, so that any node can recognize a retry. The API reference
            /// shows which routes accept the header.
            case withIdempotencyKey
            /// The request is retried only if it was not sent, or if the node declined to execute it.
            case ifNotExecuted
        }

        /// The HTTP method, which also selects the default of `retry`.
        public var method: Method
        /// The path and query, such as `/api/tasks?status=open`.
        public var path: Path
        /// The JSON body; nil sends none.
        public var body: JSONValue?
        /// A body that is not JSON. `headers` must then name its `Content-Type`.
        package var bytes: [UInt8]?
        /// Like `bytes`, for a body that need not fit into memory.
        var stream: StreamedBody?
        /// When the client may send the request again.
        public var retry: Retry
        /// Additional headers.
        public var headers: [(name: String, value: String)] = []

        /// Creates a request.
        ///
        /// - Parameter retry: By default, `.ifNotExecuted` for `POST` and `.idempotent` for all other methods.
        public init(_ method: Method, _ path: Path, body: JSONValue? = nil, retry: Retry? = nil) {
            (self.method, self.path, self.body) = (method, path, body)
            self.retry = retry ?? (method == .post ? .ifNotExecuted : .idempotent)
        }
    }

    /// The path and query of a request. Interpolated values are percent-encoded, so `"/api/agents/\(name)"` is safe
    /// for any name.
    public struct Path: ExpressibleByStringInterpolation, Sendable, CustomStringConvertible {
        /// Builds a path from a string literal with interpolated values.
        public struct StringInterpolation: StringInterpolationProtocol {
            fileprivate var text = ""

            /// Creates an empty path. The compiler calls this for an interpolated literal.
            public init(literalCapacity: Int, interpolationCount: Int) {}
            /// Appends literal text without encoding it.
            public mutating func appendLiteral(_ literal: String) { text += literal }
            /// Appends a value, percent-encoded so that it stays within one segment or parameter.
            public mutating func appendInterpolation(_ value: some LosslessStringConvertible) {
                text += value.description.percentEncoded
            }
            /// Appends another path, which is already encoded.
            public mutating func appendInterpolation(_ prefix: Path) { text += prefix.description }
        }

        /// The percent-encoded path and query, as they are sent.
        public let description: String

        /// A path that is already percent-encoded.
        public init(encoded text: String) { description = text }
        /// Creates a path from text that is already percent-encoded.
        public init(stringLiteral text: String) { description = text }
        /// Creates a path from a literal whose interpolated values have been percent-encoded.
        public init(stringInterpolation: StringInterpolation) { description = stringInterpolation.text }

        /// Appends the query parameters that are not nil.
        public func query(_ parameters: KeyValuePairs<String, String?>) -> Path {
            parameters.reduce(self) { path, parameter in
                guard let value = parameter.value else { return path }
                return path.description.contains("?")
                    ? "\(path)&\(parameter.key)=\(value)" : "\(path)?\(parameter.key)=\(value)"
            }
        }
    }

    /// A complete HTTP response.
    public struct Response: Sendable {
        /// The node that responded.
        public let node: NodeURL
        /// The HTTP status code.
        public let status: Int
        /// The bytes of the body. Use ``json()`` to parse them.
        public let body: [UInt8]
        /// The header `Hypha-Clock`. Pass it to ``Client/observe(clock:)`` in another process, so that it sees this
        /// request's writes.
        public let clock: String?
        package let clockBehind: String?
        package let clockLost: String?
        /// The header `Hypha-Authority` of `/authority.pem`.
        package let authority: String?
        /// The time at which signals were evaluated, in milliseconds since the Unix epoch.
        package let tick: UInt64?
        /// The next page of a list (RFC 8288).
        package let nextPage: Path?
        private let retryAfter: Duration?
        /// The header `Hypha-Ack`: the number of nodes that have the write.
        let ack: String?

        var hasOneCopy: Bool { ack == "mem:1" }

        init(_ reader: ResponseReader, until deadline: ContinuousClock.Instant) async throws {
            node = reader.connection.node
            status = reader.head.status
            body = try await reader.body(until: deadline)
            ack = reader.header("hypha-ack")
            authority = reader.header("hypha-authority")
            clock = reader.header("hypha-clock")
            clockBehind = reader.header("hypha-clock-behind")
            clockLost = reader.header("hypha-clock-lost")
            retryAfter = reader.header("retry-after").flatMap { Int32($0) }.map { .seconds($0) }
            tick = reader.header("hypha-tick").flatMap { UInt64($0) }
            nextPage = reader.header("link").map { Path(encoded: String($0.dropFirst().prefix { $0 != ">" })) }
        }

        /// Parses the body. A response without content is `.null`.
        public func json() throws -> JSONValue {
            do { return status == 204 ? .null : try JSONValue(body) } catch {
                throw ConnectionError(.invalidResponse, node, "the body is not JSON: \(error)")
            }
        }

        /// The error for a status that is not 2xx. Its body need not be JSON, since it may come from a proxy.
        var error: APIError {
            var error = APIError((try? json()) ?? .string("unexpected response from \(node)"), status: status)
            error.retryAfter = retryAfter
            return error
        }
    }
}
