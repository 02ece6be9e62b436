import JSON

/// A JSON value that may contain `{{expressions}}`. A string that is a single expression becomes its value. Inside a
/// longer string, the value is converted to text.
indirect enum Template: Sendable {
    case constant(JSONValue)
    case value(Expression)
    case text([Piece])
    case array([Template])
    case object([(key: String, value: Template)])

    enum Piece: Sendable {
        case plain(String)
        case value(Expression)
    }

    init(_ value: JSONValue) throws(NodeError) {
        switch value {
        case .null, .bool, .number: self = .constant(value)
        case .string(let text): self = try Self.read(text)
        case .array(let elements): self = .array(try elements.map(Template.init))
        case .object(let fields):
            self = .object(try fields.map { (field) throws(NodeError) in try Self.field(field.key, field.value) })
        }
    }

    /// References are checked when a client sends them, so a template must not make one out of a string.
    private static func field(_ key: String, _ value: JSONValue) throws(NodeError) -> (key: String, value: Template) {
        let template = try Template(value)
        if key == "$blob", value.string != nil, template.constant == nil {
            throw .invalid("an expression cannot compute $blob; pass the whole reference, as in \"{{input.file}}\"")
        }
        return (key, template)
    }

    private static func read(_ text: String) throws(NodeError) -> Template {
        let bytes = Array(text.utf8)
        var pieces: [Piece] = []
        var (start, at) = (0, 0)
        func plain(_ range: Range<Int>) -> Piece { .plain(String(decoding: bytes[range], as: UTF8.self)) }
        while at + 1 < bytes.count {
            guard bytes[at] == UInt8(ascii: "{"), bytes[at + 1] == UInt8(ascii: "{") else {
                at += 1
                continue
            }
            var end = at + 2
            while end + 1 < bytes.count, !(bytes[end] == UInt8(ascii: "}") && bytes[end + 1] == UInt8(ascii: "}")) {
                end += 1
            }
            guard end + 1 < bytes.count else { throw .invalid("\"\(text.shown)\": {{ has no }}") }
            if start < at { pieces.append(plain(start..<at)) }
            pieces.append(.value(try Expression(String(decoding: bytes[at + 2..<end], as: UTF8.self))))
            (start, at) = (end + 2, end + 2)
        }
        if pieces.isEmpty { return .constant(.string(text)) }
        if start < bytes.count { pieces.append(plain(start..<bytes.count)) }
        if pieces.count == 1, case .value(let expression) = pieces[0] { return .value(expression) }
        return .text(pieces)
    }

    /// Refuses a text in which an expression is not a string or a number. That would make a name such as `orders.null`.
    func checkIsName(in scope: Scope) throws(NodeError) {
        guard case .text(let pieces) = self else { return }
        for case .value(let expression) in pieces {
            let value = try expression.value(in: scope)
            guard value.string == nil, value.double == nil else { continue }
            throw .evaluation("expected a string or a number inside a name or id, found \(value.phrase)")
        }
    }

    /// The text outside the expressions.
    var literalText: String {
        guard case .text(let pieces) = self else { return constant ?? "" }
        return pieces.map { if case .plain(let text) = $0 { text } else { "" } }.joined()
    }

    /// The text, if the template is one without expressions.
    var constant: String? { if case .constant(.string(let text)) = self { text } else { nil } }

    /// - Throws: 422 if the value would have more than `limit` bytes, or if the scope's fuel is exhausted. Both are
    ///   found before the memory is used.
    func render(in scope: Scope, limit: Int = Fuel.maximumBytes) throws(NodeError) -> JSONValue {
        var left = limit
        let value = try render(scope, textBytes: &left)
        try scope.fuel.measure(value, limit: limit)
        return value
    }

    /// `textBytes` is the number of bytes that joined texts may still take.
    private func render(_ scope: Scope, textBytes left: inout Int) throws(NodeError) -> JSONValue {
        try scope.fuel.spend()
        switch self {
        case .constant(let value): return value
        case .value(let expression): return try expression.value(in: scope)
        case .text(let pieces):
            let values = try pieces.map { (piece) throws(NodeError) -> JSONValue in
                switch piece {
                case .plain(let text): .string(text)
                case .value(let expression): try expression.value(in: scope)
                }
            }
            let punctuation = 2 * values.count + 2
            left -= try scope.fuel.measure(.array(values), limit: max(0, left) + punctuation) - punctuation
            if values.contains(where: \.hasBlobReference) {
                throw .insideBlob("an expression in the text \"\(literalText.shown)\"")
            }
            let text = values.map(\.plain).joined()
            return .string(CombiningMarks.streamSafe(text) ?? text)
        case .array(let elements):
            return .array(
                try elements.map { (element) throws(NodeError) in try element.render(scope, textBytes: &left) })
        case .object(let fields):
            var values: [(key: String, value: JSONValue)] = []
            for (key, field) in fields { values.append((key, try field.render(scope, textBytes: &left))) }
            return .object(values)
        }
    }

    /// The names that its expressions use.
    var names: Set<String> {
        switch self {
        case .constant: []
        case .value(let expression): expression.names
        case .text(let pieces):
            pieces.reduce(into: []) { if case .value(let expression) = $1 { $0.formUnion(expression.names) } }
        case .array(let elements): elements.reduce(into: []) { $0.formUnion($1.names) }
        case .object(let members): members.reduce(into: []) { $0.formUnion($1.value.names) }
        }
    }
}

extension JSONValue {
    /// The template that renders as this value, even if its strings contain `{{`.
    package var asConstantTemplate: JSONValue {
        switch self {
        case .null, .bool, .number: self
        case .string(let text) where (try? Template(self))?.constant == text: self
        case .string(let text):
            .string(
                text.utf8.split(separator: UInt8(ascii: "{"), omittingEmptySubsequences: false)
                    .map { String(decoding: $0, as: UTF8.self) }.joined(separator: "{{'{'}}"))
        case .array(let elements): .array(elements.map(\.asConstantTemplate))
        case .object(let fields): .object(fields.map { ($0.key, $0.value.asConstantTemplate) })
        }
    }
}
