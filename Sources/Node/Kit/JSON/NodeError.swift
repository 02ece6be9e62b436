/// Why a request is refused: a status and a text that says what to do.
public struct NodeError: Error, Equatable, Sendable {
    /// HTTP status.
    package let status: UInt16
    /// What is wrong and what to do.
    package let message: String

    /// When a request that came too soon may come again.
    package let retrySeconds: Int?

    package init(status: UInt16, message: String, retrySeconds: Int? = nil) {
        (self.status, self.message, self.retrySeconds) = (status, message, retrySeconds)
    }

    /// The body or a field of it is not what it should be.
    @usableFromInline package static func invalid(_ message: String) -> NodeError {
        NodeError(status: 400, message: "Validation error: \(message)")
    }
    /// A field of a JSON body is not what it should be.
    package static func invalid(field: StaticString, _ message: String) -> NodeError {
        .invalid("\(field): \(message)")
    }
    /// A part of the query is not what it should be.
    package static func badQuery(_ name: String, _ message: String) -> NodeError {
        NodeError(status: 400, message: "Validation error: query parameter \(name): \(message)")
    }
    /// What the path names is not here.
    package static func notFound(_ message: String) -> NodeError { NodeError(status: 404, message: message) }
    /// The request contradicts what is here.
    package static func conflict(_ message: String) -> NodeError { NodeError(status: 409, message: message) }

    /// This node has not read what its peers have.
    package static var catchingUp: NodeError {
        NodeError(
            status: 503, message: "this node is reading what its peers have; ask another node, or again in a moment")
    }
    /// The same as Soorma's services say it: what they cannot make sense of is 422 there.
    package var asSoorma: NodeError { status == 400 ? NodeError(status: 422, message: message) : self }

    /// The moment asked for lies before what is kept.
    package static func gone(_ message: String) -> NodeError { NodeError(status: 410, message: message) }

    /// A text that is not JSON, with the place.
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
    /// The same refusal, with the location of what it is about in a list.
    package func located(at location: String) -> NodeError {
        let prefix = NodeError.invalid("").message
        guard message.hasPrefix(prefix) else { return NodeError(status: status, message: "\(location): \(message)") }
        let rest = message.dropFirst(prefix.count)
        // What is wrong begins with the name of a member, unless it is about the whole.
        let isWhole = ["expected ", "invalid JSON "].contains { rest.hasPrefix($0) }
        return .invalid("\(location)\(isWhole ? ": " : ".")\(rest)")
    }
}
