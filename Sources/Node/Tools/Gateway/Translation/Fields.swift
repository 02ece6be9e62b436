import HyphaClient
import JSON
import ModelAPI

/// Reads a JSON object for translation, and drops every field that was not read, unless it offers tools.
///
/// All request translators read through this type, so a field that a vendor adds later is named to the client. New
/// content comes as a new `type`, which the translators refuse. A null is the same as a missing field.
struct Fields {
    /// Collects the dropped hints from all objects of a request.
    final class Log {
        var dropped = DroppedHints()
        /// See `Provider.optionalTools`.
        let optionalTools: [String]

        init(optionalTools: [String] = []) { self.optionalTools = optionalTools }
    }

    private var rest: [(key: String, value: JSONValue)] = []
    /// The object's position in the request, such as `tools[2]`, and the prefix for its hints, such as `tools[].`.
    private let path: String, prefix: String
    private let log: Log

    /// Calls `body` with the fields of `value`.
    static func read<Result>(
        _ value: JSONValue, at path: String = "", prefix: String = "", _ log: Log,
        _ body: (inout Fields) throws -> Result
    ) throws -> Result {
        guard case .object(let all) = value else { throw AttemptFailure(.invalid, "\(path): expected an object") }
        var fields = Fields(rest: all.filter { $0.value != .null }, path: path, prefix: prefix, log: log)
        let result = try body(&fields)
        for (key, value) in fields.rest {
            guard !offersTools(key, value) else { throw fields.unsupported(key) }
            fields.noteDropped(key)
        }
        return result
    }

    /// Whether a field gives the model tools, or holds a field that does, to judge by its name.
    private static func offersTools(_ key: String, _ value: JSONValue) -> Bool {
        let endings = ["tools", "toolsets", "functions", "plugins", "servers", "search_options", "search_parameters"]
        let isTools = endings.contains(where: VendorJSON.folded(key).hasSuffix)
        switch value {
        case .array(let elements): return isTools && !elements.isEmpty
        case .object(let fields): return isTools || key == "extra_body" && fields.contains(where: offersTools)
        case .null, .bool, .number, .string: return false
        }
    }

    /// Whether the gateway's file lets a translation leave out the tools of this type.
    func isOptional(tool type: String) -> Bool { log.optionalTools.contains(where: type.hasPrefix) }

    func noteDropped(_ key: String) { log.dropped.add(prefix + key) }

    /// Drops the whole object, and names it by its type.
    mutating func dropWhole(type: String) {
        rest = []
        noteDropped(type)
    }

    /// Drops a hint. It is not named if it has one of these values, which match the provider's behaviour.
    mutating func drop(_ key: String, unless values: JSONValue...) {
        if let value = take(key), !values.contains(where: value.means) { noteDropped(key) }
    }

    /// Refuses fields that hold content, unless they are empty.
    mutating func refuse(_ keys: String...) throws {
        for key in keys where take(key) ?? [] != [] { throw unsupported(key) }
    }

    private func location(_ key: String) -> String { path.isEmpty ? key : "\(path).\(key)" }

    func unsupported(_ key: String, _ value: JSONValue? = nil) -> AttemptFailure {
        let subject = location(String(key.prefix(64))) + (value.map { ": \($0.phrase)" } ?? "")
        return AttemptFailure(
            .unsupported, "\(subject) has no translation into this provider's API; leave it out, or use another model")
    }

    mutating func take(_ key: String) -> JSONValue? {
        defer { rest.removeAll { $0.key == key } }
        return rest.last { $0.key == key }?.value
    }

    mutating func text(_ key: String) throws -> String? {
        guard let value = take(key) else { return nil }
        guard let text = value.string else { throw AttemptFailure(.invalid, "\(location(key)): expected a string") }
        return text
    }

    mutating func requiredText(_ key: String) throws -> String {
        guard let text = try text(key) else { throw AttemptFailure(.invalid, "\(location(key)): required, a string") }
        return text
    }

    /// Reads a nested object; nil if it is missing.
    mutating func object<Result>(_ key: String, _ body: (inout Fields) throws -> Result) throws -> Result? {
        try take(key).map { try Self.read($0, at: location(key), prefix: "\(prefix)\(key).", log, body) }
    }

    mutating func requiredObject<Result>(_ key: String, _ body: (inout Fields) throws -> Result) throws -> Result {
        guard let result = try object(key, body) else {
            throw AttemptFailure(.invalid, "\(location(key)): required, an object")
        }
        return result
    }

    /// Reads a list of objects. With `string`, a string in its place counts as the one object that this returns.
    mutating func list<Result>(
        _ key: String, string: ((JSONValue) -> JSONValue)? = nil, _ body: (inout Fields) throws -> Result
    ) throws -> [Result] {
        guard let value = take(key) else { return [] }
        guard let elements = value.elements ?? (value.string == nil ? nil : string.map { [$0(value)] }) else {
            throw AttemptFailure(.invalid, "\(location(key)): expected an array")
        }
        let (path, prefix) = (location(key), "\(prefix)\(key)[].")
        return try elements.enumerated().map { try Self.read($1, at: "\(path)[\($0)]", prefix: prefix, log, body) }
    }

    /// Accepts a field only with one of these values, which match the provider's default behaviour.
    mutating func expect(_ key: String, _ values: JSONValue...) throws {
        if let value = take(key), !values.contains(where: value.means) { throw unsupported(key, value) }
    }

    /// Accepts fields that carry no instruction, such as the ids and statuses of earlier output that a client sends back.
    mutating func skip(_ keys: String...) { rest.removeAll { keys.contains($0.key) } }
}

extension JSONValue {
    /// The same object with these fields set, and without those that are nil. Existing fields keep their places.
    func setting(_ changes: KeyValuePairs<String, JSONValue?>) -> JSONValue {
        guard case .object(var fields) = self else { return self }
        for (key, value) in changes {
            if let value, let at = fields.firstIndex(where: { $0.key == key }) {
                fields[at].value = value
            } else {
                fields.removeAll { $0.key == key }
                if let value { fields.append((key, value)) }
            }
        }
        return .object(fields)
    }

    /// The array; nil if it would be empty.
    static func unlessEmpty(_ elements: [JSONValue]) -> JSONValue? { elements.isEmpty ? nil : .array(elements) }

    static func textPart(_ text: JSONValue) -> JSONValue { ["type": "text", "text": text] }
}

/// A `data:` URL in Base64 (RFC 2397).
struct DataURL {
    let mediaType: String, data: String

    init(mediaType: String, data: String) { (self.mediaType, self.data) = (mediaType, data) }

    init?(_ url: String) {
        guard url.hasPrefix("data:"), let comma = url.utf8.prefix(256).firstIndex(of: UInt8(ascii: ",")),
            url[..<comma].hasSuffix(";base64")
        else { return nil }
        mediaType = String(url.dropFirst(5).prefix { $0 != ";" })
        data = String(url[url.utf8.index(after: comma)...])
    }

    var text: JSONValue { .string("data:\(mediaType);base64,\(data)") }
}
