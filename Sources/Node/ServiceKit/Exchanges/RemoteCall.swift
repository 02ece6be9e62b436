import JSON

/// A request or notification of JSON-RPC 2.0.
package struct RemoteCall: Sendable {
    /// Nil for a notification, which gets no response.
    package let id: JSONValue?
    package let method: String
    package let params: JSONValue

    package enum Fault: Int, Error {
        case parse = -32_700
        case request = -32_600
    }

    package init(_ bytes: [UInt8]) throws(Fault) {
        guard let value = try? JSONValue(bytes) else { throw .parse }
        guard case .object = value, value["jsonrpc"]?.string == "2.0", let method = value["method"]?.string else {
            throw .request
        }
        switch value["id"] {
        case nil, .string, .number: break
        default: throw .request
        }
        (id, self.method, params) = (value["id"], method, value["params"] ?? .object([]))
    }

    package func result(_ value: JSONValue) -> JSONValue {
        ["jsonrpc": "2.0", "id": id ?? .null, "result": value]
    }

    package static func error(_ id: JSONValue?, _ code: Int, _ message: String, data: JSONValue? = nil) -> JSONValue {
        let error = JSONValue.members(["code": .number(code), "message": .string(message), "data": data])
        return ["jsonrpc": "2.0", "id": id ?? .null, "error": error]
    }

    /// The error response for a request that cannot be parsed.
    package static func refusal(_ fault: Fault) -> JSONValue {
        let message =
            fault == .parse
            ? "the body is not JSON"
            : "expected one JSON-RPC 2.0 request: {\"jsonrpc\":\"2.0\",\"id\":1,\"method\":…}"
        return error(nil, fault.rawValue, message)
    }
}

extension RemoteCall {
    /// The shape of a request, for the API reference.
    private struct Envelope: JSONRecord {
        var version = "", method = ""
        var id: JSONValue?, params: JSONValue?
        var others: [(key: Name, value: JSONValue)] = []

        static let fields: [JSONField<Self>] = [
            .required("jsonrpc", \.version, .oneOf(["2.0"])), .required("method", \.method, .text),
            .field("id", \.id, .optional(.json)), .field("params", \.params, .optional(.json)), .rest(\.others),
        ]
    }

    private struct Result: JSONView {
        let id: JSONValue, result: JSONValue?, error: JSONValue?

        static let fields: [JSONField<Self>] = [
            .computed("jsonrpc", { _ in "2.0" }, .text), .computed("id", \.id, .json),
            .computed("result", \.result, .optional(.json)),
            .computed("error", \.error, .optional(.object)).omittingNull,
        ]
    }

    /// Describes a route that takes one request of JSON-RPC 2.0. `Input` has the parameters of its path.
    package static func operation<Input: JSONRecord>(
        _ path: String, _ summary: String, about: String, tag: Tag, input: Input.Type
    ) -> Operation {
        var operation = Operation(
            .post, path, summary, about: about, tag: tag, needs: [],
            statuses: [200: "The response, or an event stream that ends with it."], audit: .exempt(.delegated),
            input: RequestLayout<Input>(.post, path),
            output: Result.self)
        operation.accept(Envelope.self)
        operation.statuses.append(Operation.Status(code: 202, about: "The request was a notification."))
        operation.respond(400, "The request violates the protocol.", JSONValue.self)
        operation.respond(404, "There is no such method.", JSONValue.self)
        return operation
    }
}
