import JSON

/// A request or notification of JSON-RPC 2.0, which MCP and A2A speak.
struct RemoteCall: Sendable {
    /// Nil for a notification, which gets no answer.
    let id: JSONValue?
    let method: String
    let params: JSONValue

    enum Fault: Int, Error {
        case parse = -32_700
        case request = -32_600
        case method = -32_601
        case params = -32_602
        case other = -32_603
    }

    init(_ bytes: [UInt8]) throws(Fault) {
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

    func result(_ value: JSONValue) -> JSONValue {
        ["jsonrpc": "2.0", "id": id ?? .null, "result": value]
    }

    static func error(_ id: JSONValue?, _ code: Int, _ message: String, data: JSONValue? = nil) -> JSONValue {
        let error: [(key: String, value: JSONValue)] = [("code", .number("\(code)")), ("message", .string(message))]
        return [
            "jsonrpc": "2.0", "id": id ?? .null,
            "error": .object(error + (data.map { [(key: "data", value: $0)] } ?? [])),
        ]
    }

    /// What is told to a client whose request cannot be read.
    static func refusal(_ fault: Fault) -> JSONValue {
        let message =
            fault == .parse
            ? "the body is no JSON"
            : "expected one request of JSON-RPC 2.0: {\"jsonrpc\":\"2.0\",\"id\":1,\"method\":…}"
        return error(nil, fault.rawValue, message)
    }
}

extension JSONValue {
    /// This value without members that are null.
    static func members(_ members: KeyValuePairs<String, JSONValue?>) -> JSONValue {
        .object(members.compactMap { key, value in value.map { (key, $0) } })
    }

    /// A number that counts something; nil for anything else.
    var wholeNumber: Int? { double.flatMap { Int(exactly: $0) } }
}
