import JSON

extension JSONValue: ExpressibleByIntegerLiteral, ExpressibleByFloatLiteral, ExpressibleByBooleanLiteral {
    public init(integerLiteral value: Int) { self.init(value) }
    public init(floatLiteral value: Double) { self.init(value) }
    public init(booleanLiteral value: Bool) { self = .bool(value) }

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
