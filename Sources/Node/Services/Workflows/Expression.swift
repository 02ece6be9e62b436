import JSON

/// A condition or a value in a workflow: a subset of CEL, the Common Expression Language (cel-spec, "Syntax").
///
/// There are literals, lists, members and elements, `! && || == != < <= > >= in`, `size()` and `has()`. Beyond CEL, what does not
/// exist is null, so that a step which was skipped breaks no condition, and any value can be a condition: null, false, 0 and what is
/// empty are false.
struct Expression: Equatable, Sendable {
    enum Comparison: String, Sendable {
        case equal = "==", unequal = "!=", less = "<", atMost = "<=", more = ">", atLeast = ">=", within = "in"
    }

    private indirect enum Node: Equatable, Sendable {
        case literal(JSONValue)
        case list([Node])
        case name(String)
        case member(Node, String)
        case element(Node, Node)
        case not(Node)
        case all([Node])
        case any([Node])
        case compare(Comparison, Node, Node)
        case size(Node)
        case has(Node)
    }

    private let root: Node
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
        names = parser.names
    }

    private static let maximumBytes = 4_096

    // MARK: - Evaluating

    /// The value, null for what does not exist. It may share memory with other values: measure it before using it whole.
    ///
    /// - Throws: 422 if the scope's budget is exhausted.
    func value(in scope: Scope) throws(NodeError) -> JSONValue { try Self.value(root, scope) }

    private static func value(_ node: Node, _ scope: Scope) throws(NodeError) -> JSONValue {
        let budget = scope.budget
        func value(_ node: Node) throws(NodeError) -> JSONValue {
            let value = try Self.value(node, scope)
            // Using a number parses its text, which may be long.
            if case .number(let text) = value { try budget.spend(bytes: 8 * text.utf8.count) }
            return value
        }
        func member(_ name: String, of base: JSONValue) throws(NodeError) -> JSONValue? {
            guard case .object(let fields) = base else { return nil }
            try budget.spend(steps: fields.count / 4, bytes: fields.count * name.utf8.count / 4)
            return base.member(name)
        }
        try budget.spend()
        switch node {
        case .literal(let value): return value
        case .list(let nodes): return .array(try nodes.map(value))
        case .name(let name):
            let value = scope.value(name) ?? .null
            if case .object(let fields) = value { try budget.spend(steps: fields.count / 4) }
            return value
        case .member(let base, let name): return try member(name, of: value(base)) ?? .null
        case .element(let base, let index):
            let (base, index) = (try value(base), try value(index))
            if let name = index.string { return try member(name, of: base) ?? .null }
            guard let elements = base.elements, let at = index.double.flatMap({ Int(exactly: $0) }),
                elements.indices.contains(at)
            else { return .null }
            return elements[at]
        case .not(let node): return .bool(try !value(node).isTrue)
        case .all(let nodes):
            for node in nodes where try !value(node).isTrue { return .bool(false) }
            return .bool(true)
        case .any(let nodes):
            for node in nodes where try value(node).isTrue { return .bool(true) }
            return .bool(false)
        case .compare(let comparison, let left, let right):
            let (left, right) = (try value(left), try value(right))
            if comparison == .within, let name = left.string, case .object = right {
                return .bool(try member(name, of: right) != nil)
            }
            // Comparing takes about three times as long as walking: objects are sorted, and numbers parsed.
            let before = budget.used
            if left != .null, right != .null {
                try budget.measure(left, limit: .max)
                try budget.measure(right, limit: .max)
            }
            try budget.spend(steps: 3 * (budget.used - before))
            if comparison == .within, let count = right.elements?.count {
                try budget.spend(steps: count, bytes: left.double == nil ? 0 : count * left.plain.utf8.count)
            }
            return .bool(compare(comparison, left, right))
        case .size(let node):
            let value = try value(node)
            try budget.spend(bytes: 4 * (value.string?.utf8.count ?? 0))
            return .number(value.size)
        case .has(let node): return .bool(try value(node) != .null)
        }
    }

    private static func compare(_ comparison: Comparison, _ left: JSONValue, _ right: JSONValue) -> Bool {
        // Values that cannot be compared are neither more nor less.
        func isLess(_ a: JSONValue, _ b: JSONValue) -> Bool? {
            if let a = a.double, let b = b.double { return a < b }
            guard let a = a.string, let b = b.string else { return nil }
            return Name(a) < Name(b)
        }
        return switch comparison {
        case .equal: left.means(right)
        case .unequal: !left.means(right)
        case .within: right.elements?.contains { $0.means(left) } ?? false
        case .less: isLess(left, right) == true
        case .more: isLess(right, left) == true
        case .atMost: isLess(right, left) == false
        case .atLeast: isLess(left, right) == false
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

        /// Takes a symbol if it comes next.
        private mutating func take(_ symbol: String) -> Bool {
            skipSpace()
            let symbol = symbol.utf8
            guard at < text.count, text[at] == symbol.first, text[at...].starts(with: symbol) else { return false }
            // `in` is a word, and `input` another.
            if text[at] >= 0x61, at + symbol.count < text.count, text[at + symbol.count].isInName { return false }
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
            var node = try primary()
            let outer = depth
            defer { depth = outer }
            while true {
                depth += 1
                guard depth <= 2 * Self.maximumDepth else { throw problem("more than \(Self.maximumDepth) levels") }
                if take(".") {
                    node = .member(node, try word())
                } else if take("[") {
                    node = .element(node, try enclosed(until: "]"))
                } else {
                    return node
                }
            }
        }

        private mutating func word() throws(Problem) -> String {
            skipSpace()
            let start = at
            while at < text.count, text[at].isInName { at += 1 }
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
            let name = try word()
            switch name {
            case "true": return .literal(.bool(true))
            case "false": return .literal(.bool(false))
            case "null": return .literal(.null)
            case "size" where take("("), "has" where take("("):
                let node = try enclosed(until: ")")
                return name == "size" ? .size(node) : .has(node)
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
                    found.append(text[at] == UInt8(ascii: "n") ? 0x0a : text[at] == UInt8(ascii: "t") ? 0x09 : text[at])
                } else {
                    found.append(text[at])
                }
                at += 1
            }
            guard at < text.count else { throw problem("the text does not end") }
            at += 1
            return String(decoding: found, as: UTF8.self)
        }
    }
}

extension UInt8 {
    var isDigit: Bool { (0x30...0x39).contains(self) }
    /// Whether it is an ASCII letter, a digit or `_`.
    var isInName: Bool { (0x61...0x7a).contains(self | 0x20) || isDigit || self == UInt8(ascii: "_") }
}

extension JSONValue {
    /// Whether it holds as a condition.
    var isTrue: Bool {
        switch self {
        case .null: false
        case .bool(let value): value
        case .number: double != 0
        case .string(let text): !text.isEmpty
        case .array(let elements): !elements.isEmpty
        case .object(let members): !members.isEmpty
        }
    }

    /// How many members, elements or characters it has.
    fileprivate var size: Int {
        switch self {
        case .array(let elements): elements.count
        case .object(let members): members.count
        case .string(let text): text.unicodeScalars.count
        case .null, .bool, .number: 0
        }
    }

    /// A member by the bytes of its name.
    func member(_ name: String) -> JSONValue? {
        guard case .object(let members) = self else { return nil }
        return members.last { $0.key.isSame(as: name) }?.value
    }
}
