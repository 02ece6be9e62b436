import CRDT
import JSON

/// One message of a client on `/ws`: a JSON object, whose members are looked up by name.
package struct SessionMessage {
    private var members: [(key: JSONScanner.Value, value: JSONScanner.Value)] = []
    /// `ref` as it is echoed into the answer.
    package private(set) var ref: [UInt8]?

    /// The most bytes of a `ref`: it is echoed into every answer, so it is kept to a size that no answer suffers from.
    private static let maximumRefBytes = 256
    /// The most members.
    private static let maximumMembers = 64

    /// Nothing said.
    package init() {}

    /// Reads the object that `bytes` must be, as far as it is one: what came before an error can still be looked up.
    package mutating func read(_ bytes: RawSpan) throws(NodeError) {
        do throws(JSONError) { try scan(bytes) } catch { throw .invalid(error, in: bytes) }
    }

    private mutating func scan(_ bytes: RawSpan) throws(JSONError) {
        var scanner = JSONScanner(bytes)
        guard try scanner.peek(bytes) == .object else {
            throw JSONError(offset: 0, reason: "a message must be one JSON object")
        }
        _ = try scanner.object(bytes) { (scanner, key) throws(JSONError) in
            let value = try scanner.value(bytes)
            guard members.count < Self.maximumMembers else {
                throw JSONError(offset: key.range.lowerBound, reason: "a message of more than 64 members")
            }
            members.append((key, value))
            guard JSONText.matches(key, "ref", bytes) else { return }
            guard value.range.count <= Self.maximumRefBytes else {
                throw JSONError(offset: value.range.lowerBound, reason: "a ref of more than 256 bytes")
            }
            var text: [UInt8] = []
            JSONText.compact(value, bytes, into: &text)
            ref = text
        }
        try scanner.finish(bytes)
    }

    /// A member's value; nil if it is not there, or null. Of several with one name the last counts.
    package func value(_ name: StaticString, _ bytes: RawSpan) -> JSONScanner.Value? {
        members.last { JSONText.matches($0.key, name, bytes) }.flatMap { $0.value.kind == .null ? nil : $0.value }
    }

    /// Whether a member is there, be it null.
    package func has(_ name: StaticString, _ bytes: RawSpan) -> Bool {
        members.contains { JSONText.matches($0.key, name, bytes) }
    }

    /// A member that has to be a non-empty string of at most 1,024 bytes, as text.
    package func text(_ name: StaticString, _ bytes: RawSpan) throws(NodeError) -> String? {
        guard let value = value(name, bytes) else { return nil }
        return JSONText.text(try JSONText.nonEmpty(value, name), bytes)
    }

    /// A member that has to be a whole number within bounds.
    package func number(
        _ name: StaticString, _ bounds: ClosedRange<Int>, _ bytes: RawSpan
    ) throws(NodeError) -> Int? {
        guard let value = value(name, bytes) else { return nil }
        let text = bytes.extracting(value.range).withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
        guard value.kind == .number, let number = Int(text), bounds.contains(number) else {
            throw .invalid(
                field: name, "expected a whole number from \(bounds.lowerBound) to \(bounds.upperBound)")
        }
        return number
    }

    /// Whether a member is true; one that is no boolean is refused.
    package func flag(_ name: StaticString, _ bytes: RawSpan) throws(NodeError) -> Bool {
        guard let value = value(name, bytes) else { return false }
        switch value.kind {
        case .true_: return true
        case .false_: return false
        case .object, .array, .string, .number, .null: throw .invalid(field: name, "expected true or false")
        }
    }

    /// Refuses members that a command does not know: a misspelt one must not be ignored.
    package func checkMembers(_ known: [StaticString], _ bytes: RawSpan) throws(NodeError) {
        for member in members
        where !(["type", "ref"] + known).contains(where: { JSONText.matches(member.key, $0, bytes) }) {
            let names = (known + ["ref"]).map { "\($0)" }.joined(separator: ", ")
            throw .invalid("\(JSONText.text(member.key, bytes).prefix(64)): unknown here; expected \(names)")
        }
    }

    /// `filter`, or several as `filters`; without either every SEMP event.
    package func filters(_ bytes: RawSpan) throws(NodeError) -> [Filter] {
        if has("filter", bytes), value("filter", bytes) == nil {
            throw .invalid(field: "filter", "expected an object with scope, types or agents, found null")
        }
        if let filter = value("filter", bytes) { return [try Filter(filter, bytes)] }
        guard let list = value("filters", bytes) else { return [.everySEMPEvent] }
        guard list.kind == .array else {
            throw .invalid(field: "filters", "expected an array of filters, found \(list.kind.phrase)")
        }
        var values: [JSONScanner.Value] = []
        do throws(JSONError) {
            var scanner = JSONScanner(list.range)
            _ = try scanner.array(bytes) { (scanner) throws(JSONError) in values.append(try scanner.value(bytes)) }
        } catch {
            throw .invalid(error, in: bytes)
        }
        guard (1...Sessions.maximumFilters).contains(values.count) else {
            throw .invalid(field: "filters", "expected 1 to \(Sessions.maximumFilters) filters")
        }
        var filters: [Filter] = []
        for value in values { filters.append(try Filter(value, bytes)) }
        return filters
    }
}
