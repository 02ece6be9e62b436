/// The error for a refused request: an HTTP status and an actionable message.
public struct NodeError: Error, Equatable, Sendable {
    package let status: UInt16
    package let message: String

    /// The seconds to wait before a retry, for the header `Retry-After`.
    package let retrySeconds: Int?

    package init(status: UInt16, message: String, retrySeconds: Int? = nil) {
        (self.status, self.message, self.retrySeconds) = (status, message, retrySeconds)
    }

    /// The body or one of its fields is invalid.
    @usableFromInline package static func invalid(_ message: String) -> NodeError {
        NodeError(status: 400, message: "Validation error: \(message)")
    }
    /// A field of a JSON body is invalid.
    package static func invalid(field: StaticString, _ message: String) -> NodeError {
        .invalid("\(field): \(message)")
    }
    /// A query parameter is invalid.
    package static func badQuery(_ name: String, _ message: String) -> NodeError {
        NodeError(status: 400, message: "Validation error: query parameter \(name): \(message)")
    }
    /// The resource does not exist on this node.
    package static func notFound(_ message: String) -> NodeError { NodeError(status: 404, message: message) }
    /// The request conflicts with the current state.
    package static func conflict(_ message: String) -> NodeError { NodeError(status: 409, message: message) }

    /// This node has not caught up with its peers.
    package static var catchingUp: NodeError {
        NodeError(
            status: 503, message: "this node is reading what its peers have; ask another node, or again in a moment")
    }
    /// The requested position is older than the retained history.
    package static func gone(_ message: String) -> NodeError { NodeError(status: 410, message: message) }

    /// Malformed JSON, with the position of the error.
    @usableFromInline package static func invalid(_ error: JSONError, in bytes: RawSpan) -> NodeError {
        var (line, column) = (1, 1)
        for i in 0..<min(error.offset, bytes.byteCount) {
            if bytes.unsafeLoad(fromByteOffset: i, as: UInt8.self) == 0x0a {
                (line, column) = (line + 1, 1)
            } else {
                column += 1
            }
        }
        return .invalid("invalid JSON at byte \(error.offset) (line \(line), column \(column)): \(error.reason)")
    }
}

extension NodeError {
    private static let validationPrefix = NodeError.invalid("").message

    /// The error that a closure has thrown. Swift does not infer the error type of a closure.
    package init(_ error: any Error) { self = error as? NodeError ?? NodeError(status: 500, message: "\(error)") }

    /// The caller may not do this.
    package static func forbidden(_ message: String) -> NodeError { NodeError(status: 403, message: message) }

    /// This node cannot handle the request now; another one may.
    package static func unavailable(_ message: String) -> NodeError { NodeError(status: 503, message: message) }

    package static func expected(_ expected: String, found: JSONValue) -> NodeError {
        .invalid("expected \(expected), found \(found.phrase)")
    }

    package static func unknown(field: String, known: [String]) -> NodeError {
        let hint = known.isEmpty ? "no fields are expected" : "the known ones are \(known.joined(separator: ", "))"
        return .invalid("\(field.shown): unknown field; \(hint)")
    }

    static func duplicate(field: String) -> NodeError { .invalid("\(field.shown): appears twice; send it once") }

    /// A stored value does not have its declared shape, which means a bug or an incompatible version.
    package static func unreadable(_ location: String, _ problem: String) -> NodeError {
        NodeError(status: 500, message: "\(unreadablePrefix)\(location.shown): \(problem); please report this")
    }

    private static let unreadablePrefix = "cannot read the stored value "

    package var isUnreadableValue: Bool { status == 500 && message.hasPrefix(Self.unreadablePrefix) }

    /// The body of the response.
    package var json: JSONValue { ["message": .string(message)] }

    /// The message without the prefix of validation errors.
    package var problem: String { message.dropping(prefix: Self.validationPrefix) ?? message }

    /// The same error, with the path of the field or element that contains the value at fault.
    package func located(at location: String) -> NodeError {
        guard let rest = message.dropping(prefix: Self.validationPrefix) else {
            return NodeError(status: status, message: "\(location): \(message)")
        }
        let startsWithPath = rest.utf8.prefix { $0 != UInt8(ascii: " ") }.last == UInt8(ascii: ":")
        return .invalid(location + (startsWithPath ? rest.hasPrefix("[") ? "" : "." : ": ") + rest)
    }
}
