/// The error for a refused request: a stable code, a message that says what to do next, and the field at fault.
public struct NodeError: Error, Equatable, Sendable {
    package let code: ErrorCode
    package private(set) var reason: ErrorReason?
    /// The length of the advice at the end of `message`, in bytes. Only an error with a `reason` records it.
    private var adviceBytes: UInt32 = 0
    package private(set) var message: String
    /// The name of a parameter or header, or the path of a field in the body, such as `steps[2].id`.
    package let field: String?
    /// The seconds to wait before a retry, for the header `Retry-After`.
    package let retrySeconds: Int?
    /// The id to use instead of the one in the request.
    package let newID: Name?

    package init(
        _ code: ErrorCode, _ message: String, field: String? = nil, retrySeconds: Int? = nil, newID: Name? = nil
    ) {
        (self.code, self.message, self.field, self.retrySeconds) = (code, message, field, retrySeconds)
        self.newID = newID
    }

    /// Recovers the `NodeError` that a closure has thrown, because Swift does not infer typed throws for closures. Any
    /// other error becomes an internal error.
    package init(_ error: any Error) { self = error as? NodeError ?? NodeError(.internalError, "\(error)") }

    /// Returns the error with a reason. Its message becomes the `cause`, and is followed by `advice`.
    package func because(_ reason: ErrorReason, advice: String? = nil) -> NodeError {
        let ending = advice.map { "; " + $0 } ?? ""
        var error = self
        (error.reason, error.message, error.adviceBytes) = (reason, message + ending, UInt32(ending.utf8.count))
        return error
    }

    /// The message without its advice; nil for an error without a `reason`.
    package var cause: String? {
        reason == nil ? nil : String(decoding: message.utf8.dropLast(Int(adviceBytes)), as: UTF8.self)
    }

    package var category: ErrorCode.Category { code.category }
    package var status: UInt16 { code.status }

    /// Appends the JSON fields to an unfinished object that has a field already.
    package func appendFields(to out: inout [UInt8]) { out += [UInt8(ascii: ",")] + encoded().dropFirst().dropLast() }

    /// The message without the prefix of validation errors.
    package var problem: String { message.dropping(prefix: Self.validationPrefix) ?? message }

    /// Returns the error with `location`, the enclosing field or array index, prepended to its path.
    @usableFromInline package func located(at location: String) -> NodeError {
        let separator = field == nil ? ": " : problem.hasPrefix("[") ? "" : "."
        let prefix = message.hasPrefix(Self.validationPrefix) ? Self.validationPrefix : ""
        var error = NodeError(
            code, prefix + location + separator + problem, field: location + (field.map { separator + $0 } ?? ""))
        (error.reason, error.adviceBytes) = (reason, adviceBytes)
        return error
    }
}

extension NodeError: JSONView {
    package static let schemaName: String? = "Error"
    package static let fields: [JSONField<Self>] = [
        .computed("code", \.code, .choice, "The kind of error. It is stable, so programs can rely on it."),
        .computed("message", \.message, .text, "The problem and how to fix it. The wording may change."),
        .computed("reason", \.reason, .optional(.choice), "A stable name for a problem that the user can fix.")
            .omittingNull,
        .computed("cause", \.cause, .optional(.text), "With `reason`: the message without its advice.").omittingNull,
        .computed("field", \.field, .optional(.text), "The field, parameter or header at fault.").omittingNull,
        .computed("new_id", \.newID, .optional(.anyName), "With `chat_renamed`: the chat's new id.").omittingNull,
    ]
}

// MARK: - Invalid input

extension NodeError {
    private static let validationPrefix = "Validation error: "

    /// A validation error without a field. Callers can add one with `located(at:)`.
    @usableFromInline package static func invalid(_ message: String) -> NodeError {
        NodeError(.invalidRequest, validationPrefix + message)
    }

    /// A field of the body or a header is invalid.
    package static func invalid(field: some CustomStringConvertible, _ message: String) -> NodeError {
        invalid(message).located(at: field.description)
    }

    /// A query parameter is invalid.
    package static func badQuery(_ name: String, _ message: String, code: ErrorCode = .invalidRequest) -> NodeError {
        NodeError(code, "\(validationPrefix)query parameter \(name): \(message)", field: name)
    }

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
        let place = "byte \(error.offset) (line \(line), column \(column))"
        return NodeError(.invalidJSON, "\(validationPrefix)invalid JSON at \(place): \(error.reason)")
    }

    package static func expected(_ expected: String, found: JSONValue) -> NodeError {
        .invalid("expected \(expected), found \(found.phrase)")
    }

    package static func unknown(field: String, known: [String]) -> NodeError {
        let hint = known.isEmpty ? "no fields are expected" : "the known ones are \(known.joined(separator: ", "))"
        return NodeError(.unknownField, "\(validationPrefix)unknown field; \(hint)").located(at: field.shown)
    }

    static func duplicate(field: String) -> NodeError { .invalid(field: field.shown, "appears twice; send it once") }
}

// MARK: - Other common errors

extension NodeError {
    package static func forbidden(_ message: String) -> NodeError { NodeError(.forbidden, message) }

    /// The resource does not exist on this node.
    package static func notFound(_ message: String) -> NodeError { NodeError(.notFound, message) }

    /// The request conflicts with the current state.
    package static func conflict(_ message: String) -> NodeError { NodeError(.conflict, message) }

    /// The requested position is older than the retained history.
    package static func gone(_ message: String) -> NodeError { NodeError(.gone, message) }

    /// This node cannot handle the request now; another one may.
    package static func unavailable(_ message: String) -> NodeError { NodeError(.unavailable, message) }

    package static var catchingUp: NodeError {
        NodeError(.catchingUp, "this node is catching up with its peers; retry in a moment, or at another node")
    }

    /// A stored value does not have its declared shape, which means a bug or an incompatible version.
    package static func unreadable(_ location: String, _ problem: String) -> NodeError {
        NodeError(.unreadableValue, "cannot read the stored value \(location.shown): \(problem); please report this")
    }
}
