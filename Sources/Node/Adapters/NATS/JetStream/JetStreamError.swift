import JSON
import Kit

/// An error of the JetStream API. The numbers are those of nats-server (`server/errors.json`, NATS ADR-7).
struct JetStreamError: Error {
    let status: Int
    let number: Int
    let description: String

    init(_ status: Int, _ number: Int, _ description: String) {
        (self.status, self.number, self.description) = (status, number, description)
    }

    /// Translates an error of the `Buckets` routes.
    init(_ response: APIResponse) {
        let message = response.message
        self =
            switch (response.status, response.body["field"]?.string) {
            case (404, _): .streamNotFound
            case (409, _): Self(400, 10_058, message)
            case (412, _): Self(400, 10_071, message)
            case (413, _): Self(400, 10_054, message)
            case (507, _): Self(503, 10_077, message)
            case (503, _): Self(503, 10_008, message)
            case (400, "ttl_ms"): Self(400, 10_166, message)
            case (400, "rollup"): Self(500, 10_111, message)
            default: Self(response.status, 10_003, message)
            }
    }

    static let streamNotFound = Self(404, 10_059, "stream not found")
    static let consumerNotFound = Self(404, 10_014, "consumer not found")
    static let noStreams = Self.badRequest(
        "JetStream streams are not supported, only key-value buckets; use events and queue groups, see /docs")

    static func badRequest(_ description: String) -> Self { Self(400, 10_003, description) }

    var json: JSONValue {
        ["error": ["code": .number(status), "err_code": .number(number), "description": .string(description)]]
    }
}

extension JSONValue {
    private static let numericFields: Set = [
        "opt_start_seq", "idle_heartbeat", "inactive_threshold", "batch", "max_bytes", "expires", "seq", "keep",
        "offset",
    ]

    /// The fields of a JetStream request that change something. Clients written in Go send every field, with a zero value
    /// if it is not set.
    ///
    /// - Parameters:
    ///   - supported: The fields to return.
    ///   - fixed: The fields of which only one value is supported.
    /// - Throws: An error with the code `number` that names any other field.
    func settings(
        _ supported: [String], fixed: [String: JSONValue] = [:], errorNumber number: Int = 10_003
    ) throws(JetStreamError) -> JSONValue {
        guard case .object(let members) = self else { throw JetStreamError(400, 10_025, "invalid JSON") }
        func isZero(_ value: JSONValue) -> Bool {
            if case .object(let inner) = value { return inner.allSatisfy { isZero($0.value) } }
            return [.null, .bool(false), "", [], .number(0)].contains(value)
        }
        // Clients send the largest integer for "no limit".
        let set = members.filter { !isZero($0.value) && fixed[$0.key] != $0.value }.map { key, value in
            (key: key, value: value.double ?? 0 >= 0x1p62 ? .number(1 << 62) : value)
        }
        if let (name, _) = set.first(where: { Self.numericFields.contains($0.key) && $0.value.wholeNumber == nil }) {
            throw JetStreamError(400, number, "\(name): expected a whole number")
        }
        guard let (name, _) = set.first(where: { !supported.contains($0.key) }) else { return .object(set) }
        let hint = fixed[name].map { "only \($0.plain) is" } ?? "leave it out"
        throw JetStreamError(400, number, "\(name.shown) is not supported; \(hint)")
    }
}
