import JSON

/// A condition or a value in a workflow: a subset of CEL, the Common Expression Language (cel-spec, "Syntax").
///
/// There are literals, lists, fields and elements, `! && || == != < <= > >= in`, `size()` and `has()`. An unknown field
/// or a wrong type is an error, so that a misspelt guard cannot pass. That includes `==` and `in` between different
/// types, which CEL's type checker refuses. Null can be compared with anything.
///
/// `a?.b` and `a[?i]` are null if there is no such field or element, and so is the rest of their path. `truthy()` is
/// not in CEL: it is false for null, false, 0 and empty values.
///
/// A reference to a blob can be passed on and compared with null, and a file's reference shows its name, size and media
/// type. Any use that depends on the contents is an error, even with `?.` and `has()`.
struct Expression: Equatable, Sendable {
    enum Comparison: String, Sendable {
        case equal = "==", unequal = "!=", less = "<", atMost = "<=", more = ">", atLeast = ">=", within = "in"
    }

    private indirect enum Node: Equatable, Sendable {
        case literal(JSONValue)
        case list([Node])
        case name(String)
        /// Selects a field or an element. `path` is the source text of the base, for error messages.
        case select(Node, Node, isOptional: Bool, path: String)
        case not(Node)
        case all([Node])
        case any([Node])
        case compare(Comparison, Node, Node)
        case size(Node)
        case has(Node, Node, isOptional: Bool, path: String)
        case truthy(Node)
    }

    private let root: Node
    private let text: String
    /// The names that it uses: `input`, `item` and steps.
    let names: Set<String>

    init(_ text: String) throws(NodeError) {
        guard text.utf8.count <= Self.maximumBytes else {
            throw .invalid("an expression has at most \(Self.maximumBytes) bytes")
        }
        var parser = Parser(text: Array(text.utf8))
        do throws(Problem) {
            root = try parser.whole()
        } catch {
            throw .invalid("\"\(text.shown)\": \(error.reason) at byte \(error.offset)")
        }
        (self.text, names) = (text, parser.names)
    }

    private static let maximumBytes = 4_096

    // MARK: - Evaluating

    /// The value may share memory with other values: measure it before using it whole.
    ///
    /// - Throws: 400 for an unknown field or a wrong type, and 422 if the scope's fuel is exhausted.
    func value(in scope: Scope) throws(NodeError) -> JSONValue {
        do { return try Self.value(root, scope) } catch {
            guard error.status == 400 else { throw error }
            throw .evaluation("\(text.shown): \(error.message)")
        }
    }

    /// The value of a condition, which must be true or false.
    func holds(in scope: Scope) throws(NodeError) -> Bool {
        let value = try value(in: scope)
        guard case .bool(let holds) = value else {
            throw .evaluation("\(text.shown): expected true or false, found \(value.phrase)")
        }
        return holds
    }

    private static func value(_ node: Node, _ scope: Scope) throws(NodeError) -> JSONValue {
        let fuel = scope.fuel
        func value(_ node: Node) throws(NodeError) -> JSONValue { try operand(node, scope) }
        try fuel.spend()
        switch node {
        case .literal(let value): return value
        case .list(let nodes): return .array(try nodes.map(value))
        case .name(let name):
            guard let value = scope.value(name) else { throw .evaluation("\(name) is not defined here") }
            if case .object(let fields) = value { try fuel.spend(steps: fields.count / 4) }
            return value
        case .select(let base, let key, let isOptional, let path):
            let (key, found) = try select(key, of: base, isOptional: isOptional, path, in: scope)
            if let found { return found }
            guard !isOptional else { return .null }
            throw .evaluation(
                key.string == nil
                    ? "\(path) has no element \(key.plain.shown); use [?…] if it is optional"
                    : "\(path) has no field \(key.plain.shown); use has() or ?. if it is optional")
        case .has(let base, let key, let isOptional, let path):
            return .bool(try select(key, of: base, isOptional: isOptional, path, in: scope).found != nil)
        case .not(let node): return .bool(try !boolean(value(node), for: "!"))
        case .all(let nodes): return .bool(try !contains(false, nodes, for: "&&", scope))
        case .any(let nodes): return .bool(try contains(true, nodes, for: "||", scope))
        case .compare(let comparison, let left, let right):
            let (left, right) = (try value(left), try value(right))
            if comparison == .within, case .object = right {
                return .bool(try select(left, of: right, isOptional: false, "the right side of in", fuel) != nil)
            }
            // Comparing takes about three times as long as walking: objects are sorted, and numbers parsed.
            let before = fuel.used
            if left != .null, right != .null {
                try fuel.measure(left, limit: .max)
                try fuel.measure(right, limit: .max)
                if left.hasBlobReference || right.hasBlobReference {
                    throw .insideBlob("an operand of \(comparison.rawValue)")
                }
            }
            try fuel.spend(steps: 3 * (fuel.used - before))
            if comparison == .within, let count = right.elements?.count {
                try fuel.spend(steps: count, bytes: left.double == nil ? 0 : count * left.plain.utf8.count)
            }
            guard let holds = compare(comparison, left, right) else {
                throw .evaluation("\(comparison.rawValue) cannot compare \(left.phrase) with \(right.phrase)")
            }
            return .bool(holds)
        case .size(let node):
            let value = try value(node)
            try fuel.spend(bytes: 4 * (value.string?.utf8.count ?? 0))
            if case .object(let fields) = value { try fuel.spend(steps: fields.count / 4) }
            if value.isBlobReference { throw .insideBlob("the argument of size()") }
            guard let size = value.size else {
                throw .evaluation("size() needs a string, an array or an object, not \(value.phrase)")
            }
            return .number(size)
        case .truthy(let node):
            let value = try value(node)
            return .bool(
                value != .null && value != .bool(false) && value.double != 0 && value != ""
                    && (value.string != nil || value.size != 0))
        }
    }

    private static func operand(_ node: Node, _ scope: Scope) throws(NodeError) -> JSONValue {
        let value = try value(node, scope)
        // Using a number parses its text, which may be long.
        if case .number(let text) = value { try scope.fuel.spend(bytes: 8 * text.utf8.count) }
        return value
    }

    /// Evaluates both sides of a selection, and applies it.
    private static func select(
        _ key: Node, of base: Node, isOptional: Bool, _ path: String, in scope: Scope
    ) throws(NodeError) -> (key: JSONValue, found: JSONValue?) {
        let (value, key) = (try operand(base, scope), try operand(key, scope))
        if let found = try select(key, of: value, isOptional: isOptional, path, scope.fuel) { return (key, found) }
        // A step also has the fields of its output. If that is in a blob, the field is unknown, not missing.
        guard case .name(let name) = base, !Step.ownNames.contains(name), let output = value.member("output"),
            output.isBlobReference
        else { return (key, nil) }
        return (key, try select(key, of: output, isOptional: isOptional, "\(path).output", scope.fuel))
    }

    /// The fields of a reference that describe its file.
    private static let fileFields: [JSONValue] = ["name", "size", "media_type"]

    /// A field of an object or an element of an array; nil if there is none.
    private static func select(
        _ key: JSONValue, of base: JSONValue, isOptional: Bool, _ path: String, _ fuel: Fuel
    ) throws(NodeError) -> JSONValue? {
        if case .object(let fields) = base { try fuel.spend(steps: fields.count / 4) }
        if base.isBlobReference, base.isMovedValue || !fileFields.contains(key) { throw .insideBlob(path) }
        switch (base, key) {
        case (.object(let fields), .string(let name)):
            try fuel.spend(steps: 0, bytes: fields.count * name.utf8.count / 4)
            return base.member(name)
        case (.array(let elements), .number) where key.wholeNumber != nil:
            return key.wholeNumber.flatMap { elements.indices.contains($0) ? elements[$0] : nil }
        default:
            guard !isOptional else { return nil }
            throw .evaluation(
                "\(path) is \(base.phrase), which has no \(key.string == nil ? "element" : "field") \(key.plain.shown)")
        }
    }

    private static func boolean(_ value: JSONValue, for symbol: String) throws(NodeError) -> Bool {
        guard case .bool(let holds) = value else {
            throw .evaluation("\(symbol) needs true or false, not \(value.phrase)")
        }
        return holds
    }

    /// Evaluates from left to right until a node has the wanted value. Unlike in CEL, a later operand cannot hide an
    /// error.
    private static func contains(_ wanted: Bool, _ nodes: [Node], for symbol: String, _ scope: Scope) throws(NodeError)
        -> Bool
    {
        for node in nodes where try boolean(value(node, scope), for: symbol) == wanted { return true }
        return false
    }

    /// Nil if the types cannot be compared.
    private static func compare(_ comparison: Comparison, _ left: JSONValue, _ right: JSONValue) -> Bool? {
        func isLess(_ a: JSONValue, _ b: JSONValue) -> Bool? {
            if case (.number(let a), .number(let b)) = (a, b), let a = Int128(a), let b = Int128(b) { return a < b }
            if let a = a.double, let b = b.double { return a < b }
            guard let a = a.string, let b = b.string else { return nil }
            return Name(a) < Name(b)
        }
        switch comparison {
        case .equal, .unequal: return left.isComparable(with: right) ? left.means(right) == (comparison == .equal) : nil
        case .within:
            guard let elements = right.elements,
                elements.allSatisfy({ $0 == .null })
                    || elements.contains(where: { $0 != .null && left.isComparable(with: $0) })
            else {
                return nil
            }
            return elements.contains { $0.means(left) }
        case .less: return isLess(left, right)
        case .more: return isLess(right, left)
        case .atMost: return isLess(right, left).map(!)
        case .atLeast: return isLess(left, right).map(!)
        }
    }

    // MARK: - Reading

    private struct Problem: Error {
        let reason: String
        let offset: Int
    }

    private struct Parser {
        let text: [UInt8]
        var at = 0
        var depth = 0
        var names: Set<String> = []

        private static let maximumDepth = 64

        mutating func whole() throws(Problem) -> Node {
            let node = try any()
            skipSpace()
            guard at == text.count else { throw problem("expected an operator or the end") }
            return node
        }

        private func problem(_ reason: String) -> Problem { Problem(reason: reason, offset: at) }

        private mutating func skipSpace() { while at < text.count, text[at] <= 0x20 { at += 1 } }

        /// Consumes a symbol if it comes next.
        private mutating func take(_ symbol: String) -> Bool {
            skipSpace()
            let symbol = symbol.utf8
            guard at < text.count, text[at] == symbol.first, text[at...].starts(with: symbol) else { return false }
            // `in` must not match the start of `input`.
            if text[at].isInName, at + symbol.count < text.count, text[at + symbol.count].isInName { return false }
            at += symbol.count
            return true
        }

        private mutating func any() throws(Problem) -> Node {
            depth += 1
            defer { depth -= 1 }
            guard depth <= Self.maximumDepth else { throw problem("more than \(Self.maximumDepth) levels") }
            var nodes = [try all()]
            while take("||") { nodes.append(try all()) }
            return nodes.count == 1 ? nodes[0] : .any(nodes)
        }

        private mutating func enclosed(until end: String) throws(Problem) -> Node {
            let node = try any()
            guard take(end) else { throw problem("expected \(end)") }
            return node
        }

        private mutating func all() throws(Problem) -> Node {
            var nodes = [try comparison()]
            while take("&&") { nodes.append(try comparison()) }
            return nodes.count == 1 ? nodes[0] : .all(nodes)
        }

        private mutating func comparison() throws(Problem) -> Node {
            let left = try unary()
            for comparison in [Comparison.equal, .unequal, .atMost, .atLeast, .less, .more, .within]
            where take(comparison.rawValue) {
                return .compare(comparison, left, try unary())
            }
            return left
        }

        private mutating func unary() throws(Problem) -> Node {
            var negations = 0
            while take("!") { negations += 1 }
            let node = try postfix()
            return negations == 0 ? node : negations % 2 == 1 ? .not(node) : .not(.not(node))
        }

        private mutating func postfix() throws(Problem) -> Node {
            skipSpace()
            let start = at
            var (node, isOptional) = (try primary(), false)
            let outer = depth
            defer { depth = outer }
            while true {
                depth += 1
                guard depth <= 2 * Self.maximumDepth else { throw problem("more than \(Self.maximumDepth) levels") }
                let end = at
                func path() -> String { String(decoding: text[start..<end].prefix(128), as: UTF8.self) }
                // CEL spells it `.?`, and most other languages `?.`.
                let isOptionalField = take("?.") || take(".?")
                if isOptionalField || take(".") {
                    isOptional = isOptional || isOptionalField
                    node = .select(node, .literal(.string(try word())), isOptional: isOptional, path: path())
                } else if take("[") {
                    isOptional = take("?") || isOptional
                    node = .select(node, try enclosed(until: "]"), isOptional: isOptional, path: path())
                } else {
                    return node
                }
            }
        }

        private mutating func word(of isInWord: (UInt8) -> Bool = \.isInName) throws(Problem) -> String {
            skipSpace()
            let start = at
            while at < text.count, isInWord(text[at]) { at += 1 }
            guard at > start, !text[start].isDigit else { throw problem("expected a name") }
            return String(decoding: text[start..<at], as: UTF8.self)
        }

        private mutating func primary() throws(Problem) -> Node {
            if take("(") { return try enclosed(until: ")") }
            if take("[") {
                var nodes: [Node] = []
                while !take("]") {
                    if !nodes.isEmpty, !take(",") { throw problem("expected , or ]") }
                    nodes.append(try any())
                }
                return .list(nodes)
            }
            skipSpace()
            guard at < text.count else { throw problem("expected a value") }
            if text[at] == UInt8(ascii: "'") || text[at] == UInt8(ascii: "\"") {
                return .literal(.string(try quoted()))
            }
            if text[at] == UInt8(ascii: "-") || text[at].isDigit { return .literal(try number()) }
            let name = try word(of: \.isInStepID)
            switch name {
            case "true": return .literal(.bool(true))
            case "false": return .literal(.bool(false))
            case "null": return .literal(.null)
            case "size" where take("("): return .size(try enclosed(until: ")"))
            case "truthy" where take("("): return .truthy(try enclosed(until: ")"))
            case "has" where take("("):
                guard case .select(let base, let key, let isOptional, let path) = try enclosed(until: ")") else {
                    throw problem("has() needs a field, as in has(input.amount)")
                }
                return .has(base, key, isOptional: isOptional, path: path)
            default:
                names.insert(name)
                return .name(name)
            }
        }

        private mutating func number() throws(Problem) -> JSONValue {
            let start = at
            while at < text.count, "+-.0123456789eE".utf8.contains(text[at]) { at += 1 }
            guard let value = try? JSONValue(Array(text[start..<at])), value.double != nil else {
                throw problem("expected a number")
            }
            return value
        }

        private mutating func quoted() throws(Problem) -> String {
            let quote = text[at]
            at += 1
            var found: [UInt8] = []
            while at < text.count, text[at] != quote {
                if text[at] == UInt8(ascii: "\\"), at + 1 < text.count {
                    at += 1
                    guard #"nt\'""#.utf8.contains(text[at]) else {
                        throw problem(#"expected n, t, \ or a quote after \"#)
                    }
                    found.append(text[at] == UInt8(ascii: "n") ? 0x0a : text[at] == UInt8(ascii: "t") ? 0x09 : text[at])
                } else {
                    found.append(text[at])
                }
                at += 1
            }
            guard at < text.count else { throw problem("the string has no closing quote") }
            at += 1
            return String(decoding: found, as: UTF8.self)
        }
    }
}

extension UInt8 {
    var isDigit: Bool { (0x30...0x39).contains(self) }
    /// Whether it is an ASCII letter, a digit or `_`.
    var isInName: Bool { (0x61...0x7a).contains(self | 0x20) || isDigit || self == UInt8(ascii: "_") }
    /// Expressions have no subtraction, so a hyphen in a step's id is unambiguous.
    var isInStepID: Bool { isInName || self == UInt8(ascii: "-") }
}

extension JSONValue {
    /// Whether both have the same type, or one is null.
    fileprivate func isComparable(with other: JSONValue) -> Bool {
        switch (self, other) {
        case (.null, _), (_, .null), (.bool, .bool), (.number, .number), (.string, .string), (.array, .array),
            (.object, .object):
            true
        default: false
        }
    }

    /// The number of fields, elements or Unicode scalars.
    fileprivate var size: Int? {
        switch self {
        case .array(let elements): elements.count
        case .object(let members): members.count
        case .string(let text): text.unicodeScalars.count
        case .null, .bool, .number: nil
        }
    }

    /// Looks up a field, comparing names by their bytes.
    func member(_ name: String) -> JSONValue? {
        guard case .object(let members) = self else { return nil }
        return members.last { $0.key.isSame(as: name) }?.value
    }
}

extension NodeError {
    /// An expression or its value is wrong. It becomes the error of a step.
    static func evaluation(_ message: String) -> NodeError { NodeError(.invalidRequest, message) }

    static func insideBlob(_ subject: String) -> NodeError {
        .evaluation(
            "\(subject) refers to a blob, and a workflow cannot look inside one; pass it on as a whole value, or let "
                + "an agent return the needed part")
    }
}
