import JSON

extension JSONValue: ExpressibleByIntegerLiteral, ExpressibleByFloatLiteral, ExpressibleByBooleanLiteral {
    /// Creates a JSON number from an integer literal.
    public init(integerLiteral value: Int) { self.init(value) }
    /// Creates a JSON number from a floating-point literal.
    public init(floatLiteral value: Double) { self.init(value) }
    /// Creates JSON `true` or `false` from a literal.
    public init(booleanLiteral value: Bool) { self = .bool(value) }

    /// Creates a JSON number with the integer's exact digits.
    public init(_ value: Int) { self = .number("\(value)") }

    /// Infinity and NaN become `.null`, since JSON cannot represent them.
    public init(_ value: Double) { self = value.isFinite ? .number("\(value)") : .null }
}

extension JSONValue: CustomStringConvertible {
    /// The value as compact JSON.
    public var description: String { String(decoding: encoded(), as: UTF8.self) }
}

extension Duration {
    /// The duration in whole milliseconds, for the API's `_ms` fields.
    var wholeMilliseconds: Int { Int(self / .milliseconds(1)) }
}
