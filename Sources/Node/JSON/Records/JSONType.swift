import CRDT

/// How unknown fields are treated when a value is decoded. Types and limits are always checked.
@usableFromInline package enum Strictness: Sendable {
    /// For requests and configuration files: an unknown field is an error.
    case strict
    /// For the protocols of other products, whose own servers ignore unknown fields.
    case ignoringUnknownFields
    /// For stored values, which a later version may have written: unknown fields are ignored, and
    /// `JSONRecord.validate` is not called.
    case stored
}

/// The reader, validator, writer and schema for values of one Swift type.
///
/// This module has two layers. `JSONScanner` and `JSONText` work on bytes in place, and serve the hot path of events.
/// Everything else declares its JSON shape once, as a `JSONType` or as the fields of a `JSONRecord`, and gets parsing,
/// validation, encoding and the API reference from that declaration.
///
/// Types are built from the static members below and adapted with `converting`. Other modules cannot supply a schema of
/// their own, so the schema matches the reader's checks.
///
/// The readers and writers of arrays and optionals are inlinable, so that they are specialized where they are declared.
/// Otherwise they look up the metadata of `[Element]` or `Wrapped?` for each value.
@usableFromInline package struct JSONType<Value: Sendable>: Sendable {
    package internal(set) var schema: @Sendable (Schema.Direction) -> Schema
    /// Completes "expected …" in an error message.
    var expected: String
    @usableFromInline var reader: @Sendable (JSONValue, Strictness) throws(NodeError) -> Value
    @usableFromInline var writer: @Sendable (Value, inout [UInt8]) -> Void
    /// Converts the text of a path segment, query parameter or header.
    var fromText: @Sendable (String) -> JSONValue = { .string($0) }
    /// Whether null is a value of this type. Otherwise a field that is null counts as missing.
    @usableFromInline var acceptsNull = false
    /// Whether a field with this value is left out.
    @usableFromInline var isAbsent: (@Sendable (Value) -> Bool)?

    /// True only for a value that is written as null. It saves writing one for a field that omits it.
    @usableFromInline var isNull: (@Sendable (Value) -> Bool)?

    /// Decodes and validates a value. Throws 400 with the path of the invalid field.
    package func read(_ json: JSONValue, _ strictness: Strictness = .strict) throws(NodeError) -> Value {
        try reader(json, strictness)
    }

    /// Reads a value that a node has stored. `location` names it in the error message.
    ///
    /// - Throws: `NodeError.unreadable`. Callers must not treat that as an absent value.
    package func read(stored bytes: [UInt8], at location: @autoclosure () -> String) throws(NodeError) -> Value {
        guard let json = try? JSONValue(bytes) else { throw .unreadable(location(), "it is not JSON") }
        do { return try reader(json, .stored) } catch { throw .unreadable(location(), error.problem) }
    }

    package func write(_ value: Value, into out: inout [UInt8]) { writer(value, &out) }

    package func encoded(_ value: Value) -> [UInt8] {
        var out: [UInt8] = []
        out.reserveCapacity(56)
        writer(value, &out)
        return out
    }

    /// A type with the same JSON shape for another Swift type. `read` may refuse more values with `NodeError.invalid`.
    package func converting<Other>(
        read: @escaping @Sendable (Value) throws -> Other, write: @escaping @Sendable (Other) -> Value
    ) -> JSONType<Other> {
        JSONType<Other>(
            schema: schema, expected: expected,
            reader: { [reader] (json, strictness) throws(NodeError) in
                let value = try reader(json, strictness)
                do { return try read(value) } catch { throw NodeError(error) }
            }, writer: { [writer] in writer(write($0), &$1) }, fromText: fromText, acceptsNull: acceptsNull)
    }

    /// Like `converting(read:write:)`, for a conversion that returns nil for invalid values. `expected` completes
    /// "expected …" in the error message.
    package func converting<Other>(
        expecting expected: String, read: @escaping @Sendable (Value) -> Other?,
        write: @escaping @Sendable (Other) -> Value
    ) -> JSONType<Other> {
        let (reader, writer) = (reader, writer)
        var type = JSONType<Other>(schema(.request), expected, write: { writer(write($0), &$1) }) { json in
            do throws(NodeError) { return read(try reader(json, .strict)) } catch { return nil }
        }
        (type.schema, type.fromText) = (schema, fromText)
        return type
    }

    /// The same type, listed under a name in the API reference.
    package func named(_ name: String) -> Self {
        var type = self
        type.schema = { direction in .named(name) { schema(direction) } }
        return type
    }
}

extension JSONType {
    /// Creates a scalar type. `read` returns nil for a value of another type or outside the limits.
    @inline(__always) init(
        _ schema: Schema, _ expected: String, write: @escaping @Sendable (Value, inout [UInt8]) -> Void,
        read: @escaping @Sendable (JSONValue) -> Value?
    ) {
        self.init(
            schema: { _ in schema }, expected: expected,
            reader: { (json, _) throws(NodeError) in
                guard let value = read(json) else { throw .expected(expected, found: json) }
                return value
            }, writer: write)
    }

    fileprivate func readingText(_ convert: @escaping @Sendable (String) -> JSONValue) -> Self {
        var type = self
        type.fromText = convert
        return type
    }
}

// MARK: - Strings

extension JSONType<String> {
    package static let text = text(bytes: 0...Int.max)

    /// A string of 1 to 1,024 bytes that is not an id, such as a reason or a label.
    package static let shortText = text(bytes: 1...Name.maximumBytes)

    /// A string whose length is within `bytes`. `format` and `pattern` appear only in the schema; enforce them with
    /// `converting`.
    package static func text(bytes: ClosedRange<Int>, format: String? = nil, pattern: String? = nil) -> Self {
        let expected =
            switch (bytes.lowerBound, bytes.upperBound) {
            case (0, .max): "a string"
            case (1, .max): "a non-empty string"
            default: "a string of \(bytes.lowerBound) to \(bytes.upperBound) bytes"
            }
        let schema = Schema.text(format: format, length: bytes == 0...Int.max ? nil : bytes, pattern: pattern)
        return Self(schema, expected, write: { $1.append(json: $0) }) {
            $0.string.flatMap { bytes.contains($0.utf8.count) ? $0 : nil }
        }
    }

    package static func oneOf(_ words: [String]) -> Self {
        Self(.text(choices: words), "one of \(words.joined(separator: ", "))", write: { $1.append(json: $0) }) { json in
            words.first { json.string?.isSame(as: $0) == true }
        }
    }
}

extension JSONType<Name> {
    /// A name of 1 to 1,024 bytes.
    package static let name = name(bytes: 1...Name.maximumBytes)

    /// A name of any length, for values that are only looked up or displayed. Looking up an overlong name then finds
    /// nothing, instead of failing validation.
    package static let anyName = name(bytes: 0...Int.max)

    package static func name(bytes: ClosedRange<Int>, pattern: String? = nil) -> Self {
        JSONType<String>.text(bytes: bytes, pattern: pattern).converting(read: { Name($0) }, write: { $0.text })
    }
}

extension JSONType where Value: CaseIterable & RawRepresentable<String> {
    /// One of the cases of an enum, by its raw value.
    package static var choice: Self {
        JSONType<String>.oneOf(Value.allCases.map(\.rawValue))
            .converting(read: { Value(rawValue: $0)! }, write: { $0.rawValue })
    }
}

extension JSONType<UUID> {
    package static let uuid = JSONType<String>.text(bytes: 0...Int.max, format: "uuid")
        .converting(expecting: "a UUID", read: { UUID($0) }, write: { $0.text })
}

extension JSONType<ReplicaID> {
    /// The id of a node or of one of its logs.
    package static let replica = JSONType<String>.text(bytes: 0...Int.max, pattern: "^[0-9a-f]{16}$")
        .converting(expecting: "16 hexadecimal digits", read: { ReplicaID(text: $0) }, write: { $0.description })
}

extension JSONType<HybridTimestamp> {
    package static let stamp = JSONType<String>.text(bytes: 0...Int.max, pattern: "^[0-9a-f]{16}-[0-9a-f]{16}$")
        .converting(expecting: "a stamp", read: { HybridTimestamp(text: $0) }, write: { $0.description })
}

// MARK: - Numbers

extension JSONType where Value: FixedWidthInteger {
    package static var count: Self { .integer(0...Int.max) }

    package static var integer: Self { .integer(Int.min...Int.max) }

    /// An integer within a range. A body may spell 1000 as `1000.0` or `1e3`, as JSON Schema allows; a query takes
    /// digits only.
    package static func integer(_ range: ClosedRange<Int>) -> Self {
        let (least, most) = (range.lowerBound, range.upperBound)
        let limits = least == .min ? "" : most == .max ? " of at least \(least)" : " from \(least) to \(most)"
        precondition(Value.bitWidth <= 64, "no integer in JSON has more than 64 bits")
        @Sendable func write(_ value: Value, into out: inout [UInt8]) {
            let bits = UInt64(truncatingIfNeeded: value)
            if Value.isSigned { out.append(json: Int(truncatingIfNeeded: bits)) } else { out.append(json: bits) }
        }
        return Self(.integer(least == .min ? nil : range), "a whole number" + limits, write: write) {
            guard case .number(let text) = $0, let number = Int(text) ?? Double(text).flatMap({ Int(exactly: $0) })
            else { return nil }
            return range.contains(number) ? Value(exactly: number) : nil
        }.readingText { Int($0) == nil ? .string($0) : JSONValue(numberOrText: $0) }
    }
}

extension JSONType<Double> {
    package static let number = number(nil)

    package static func number(_ range: ClosedRange<Double>?) -> Self {
        let limits = range.map { " from \($0.lowerBound) to \($0.upperBound)" } ?? ""
        return Self(.number(range), "a number" + limits, write: { $1.append(json: $0.isFinite ? $0 : 0) }) {
            $0.double.flatMap { $0.isFinite && range?.contains($0) ?? true ? $0 : nil }
        }.readingText(JSONValue.init(numberOrText:))
    }
}

extension JSONType<UInt64> {
    /// Milliseconds since the Unix epoch. It is written as RFC 3339, and read as that or as a number.
    package static let time: Self = {
        let (text, limit) = (Schema.text(format: "date-time"), 1 << 47 - 1)
        let expected = "a time like 2026-01-31T12:00:00Z, or milliseconds since 1970"
        var type = Self(text, expected, write: { $1.append(time: min($0, UInt64(limit))) }) { json in
            json.string.flatMap { ISOTime.milliseconds($0) } ?? json.whole.flatMap { $0 <= limit ? $0 : nil }
        }
        type.schema = { $0 == .request ? .anyOf([text, .integer(0...limit)]) : text }
        return type.readingText(JSONValue.init(numberOrText:))
    }()
}

extension JSONType<Bool> {
    /// A boolean. A query also accepts `1`, `0`, and Python's `True` and `False`.
    package static let bool = Self(.boolean, "true or false", write: { $1.append(constant: $0 ? "true" : "false") }) {
        if case .bool(let value) = $0 { value } else { nil }
    }.readingText { text in
        switch text.lowercased() {
        case "true", "1": .bool(true)
        case "false", "0": .bool(false)
        case "": .null
        default: .string(text)
        }
    }
}

// MARK: - Free-form data

extension JSONType<JSONValue> {
    /// Any value, including null.
    package static let json: Self = {
        var type = Self(.any, "a JSON value", write: { $0.write(into: &$1) }, read: { $0 })
        type.acceptsNull = true
        return type
    }()

    /// An object with any fields.
    package static let object = Self(.object([], isOpen: true), "an object", write: { $0.write(into: &$1) }) {
        if case .object = $0 { $0 } else { nil }
    }
}

// MARK: - Types with parts

extension JSONType {
    /// An array. In a query, its elements are separated by commas.
    @inlinable package static func list<Element>(
        of element: JSONType<Element>, count: ClosedRange<Int> = 0...Int.max
    ) -> Self where Value == [Element] {
        let (reader, writer) = (element.reader, element.writer)
        return list(of: element, count: count) { (all, strictness) throws(NodeError) in
            var values: [Element] = []
            values.reserveCapacity(all.count)
            for index in all.indices {
                do throws(NodeError) { values.append(try reader(all[index], strictness)) } catch {
                    throw error.located(at: "[\(index)]")
                }
            }
            return values
        } write: { values, out in
            out.append(UInt8(ascii: "["))
            for index in 0..<values.count {
                if index > 0 { out.append(UInt8(ascii: ",")) }
                writer(values[index], &out)
            }
            out.append(UInt8(ascii: "]"))
        }
    }

    @usableFromInline static func list<Element>(
        of element: JSONType<Element>, count: ClosedRange<Int>,
        read: @escaping @Sendable ([JSONValue], Strictness) throws(NodeError) -> Value,
        write: @escaping @Sendable (Value, inout [UInt8]) -> Void
    ) -> Self {
        let expected =
            switch (count.lowerBound, count.upperBound) {
            case (0, .max): "an array"
            case (0, let most): "an array of at most \(most) values"
            case (let least, .max): "an array of at least \(least) values"
            case (let least, let most): "an array of \(least) to \(most) values"
            }
        return Self(
            schema: { .array(element.schema($0), length: count == 0...Int.max ? nil : count) }, expected: expected,
            reader: { (json, strictness) throws(NodeError) in
                guard let all = json.elements, count.contains(all.count) else { throw .expected(expected, found: json) }
                return try read(all, strictness)
            }, writer: write,
            fromText: { .array($0.utf8.split(separator: 0x2c).map { element.fromText(Name(bytes: $0).text) }) })
    }

    /// An array from which duplicates are removed. The minimum count applies after the removal.
    package static func distinct<Element: Hashable>(_ element: JSONType<Element>, count: ClosedRange<Int>) -> Self
    where Value == [Element] {
        list(of: element, count: count).converting(
            read: { all in
                var seen: Set<Element> = []
                let kept = all.filter { seen.insert($0).inserted }
                guard count.contains(kept.count) else {
                    throw NodeError.invalid("expected at least \(count.lowerBound) different values")
                }
                return kept
            }, write: { $0 })
    }

    /// An object whose values have one type, in the order of the text. A key may not appear twice.
    @inlinable package static func entries<Element>(
        of element: JSONType<Element>, atMost most: Int = .max, keyBytes: ClosedRange<Int>? = nil
    ) -> Self where Value == [(key: Name, value: Element)] {
        let writer = element.writer
        return entries(of: element, atMost: most, keyBytes: keyBytes) { entries, out in
            var object = JSONObjectWriter(&out)
            for (key, value) in entries {
                object.key(key.text, into: &out)
                writer(value, &out)
            }
            object.close(into: &out)
        }
    }

    @usableFromInline static func entries<Element>(
        of element: JSONType<Element>, atMost most: Int, keyBytes: ClosedRange<Int>?,
        write: @escaping @Sendable (Value, inout [UInt8]) -> Void
    ) -> Self where Value == [(key: Name, value: Element)] {
        let expected = most == .max ? "an object" : "an object with at most \(most) fields"
        return Self(
            schema: { .map(element.schema($0), keys: keyBytes) }, expected: expected,
            reader: { (json, strictness) throws(NodeError) in
                guard case .object(let all) = json, all.count <= most else { throw .expected(expected, found: json) }
                // Services store the entries separately, and the pieces of a reference would not keep its blob alive.
                guard !json.isBlobReference else {
                    throw .invalid("this object cannot itself be a reference to a blob; put the reference in a field")
                }
                var seen = Set<Name>(minimumCapacity: all.count)
                return try all.map { (key, value) throws(NodeError) in
                    guard seen.insert(Name(key)).inserted else { throw .duplicate(field: key) }
                    if let keyBytes, !keyBytes.contains(key.utf8.count) {
                        throw .invalid("expected keys of \(keyBytes.lowerBound) to \(keyBytes.upperBound) bytes")
                    }
                    do throws(NodeError) { return (Name(key), try element.reader(value, strictness)) } catch {
                        throw error.located(at: key.shown)
                    }
                }
            }, writer: write)
    }

    /// Like `entries`, but decoded into a dictionary. It is written sorted by key.
    package static func map<Element>(
        of element: JSONType<Element>, atMost most: Int = .max, keyBytes: ClosedRange<Int>? = nil
    ) -> Self where Value == [Name: Element] {
        let entries = JSONType<[(key: Name, value: Element)]>.entries(of: element, atMost: most, keyBytes: keyBytes)
        // Generic algorithms on tuples look up metadata for each element, so these are plain loops.
        return Self(
            schema: entries.schema, expected: entries.expected,
            reader: { (json, strictness) throws(NodeError) in
                if case .object(let fields) = json, fields.isEmpty { return Value() }
                var all = Value()
                for entry in try entries.reader(json, strictness) { all[entry.key] = entry.value }
                return all
            },
            writer: { all, out in
                var (object, keys) = (JSONObjectWriter(&out), [Name]())
                if !all.isEmpty { for key in all.keys { keys.append(key) } }
                for key in keys.sorted() {
                    object.key(key.text, into: &out)
                    element.writer(all[key]!, &out)
                }
                object.close(into: &out)
            })
    }

    /// An optional field. A missing or null field is read as nil, and nil is written as null.
    ///
    /// If the wrapped type accepts null itself (`json`, `nullable`), only a missing field is read as nil, and nil is
    /// written by omitting the field.
    @inlinable package static func optional<Wrapped>(_ type: JSONType<Wrapped>) -> Self where Value == Wrapped? {
        var optional = nullable(type)
        optional.acceptsNull = type.acceptsNull
        guard type.acceptsNull else { return optional }
        optional.adoptSchema(of: type)
        optional.reader = { [reader = type.reader] (json, strictness) throws(NodeError) in
            .some(try reader(json, strictness))
        }
        optional.isAbsent = { $0 == nil }
        return optional
    }

    @usableFromInline mutating func adoptSchema<Other>(of type: JSONType<Other>) { schema = type.schema }

    /// Null is read as nil. Use `.optional(.nullable(…))` in a patch, where null removes a value and a missing field
    /// keeps it.
    @inlinable package static func nullable<Wrapped>(_ type: JSONType<Wrapped>) -> Self where Value == Wrapped? {
        let (reader, writer) = (type.reader, type.writer)
        var result = nullable(type) { (json, strictness) throws(NodeError) in
            if case .null = json { return nil }
            return try reader(json, strictness)
        } write: { value, out in
            if let value { writer(value, &out) } else { out.append(constant: "null") }
        }
        result.isNull = { $0 == nil }
        return result
    }

    @usableFromInline static func nullable<Wrapped>(
        _ type: JSONType<Wrapped>, read: @escaping @Sendable (JSONValue, Strictness) throws(NodeError) -> Value,
        write: @escaping @Sendable (Value, inout [UInt8]) -> Void
    ) -> Self {
        Self(
            schema: { .nullable(type.schema($0)) }, expected: type.expected, reader: read, writer: write,
            fromText: type.fromText, acceptsNull: true)
    }

    /// A value of one of two types. The first one that can read it is used.
    package static func either<First, Second>(_ first: JSONType<First>, _ second: JSONType<Second>) -> Self
    where Value == Either<First, Second> {
        let expected = first.expected == second.expected ? first.expected : "\(first.expected), or \(second.expected)"
        return Self(
            schema: { .anyOf([first.schema($0), second.schema($0)]) }, expected: expected,
            reader: { (json, strictness) throws(NodeError) in
                var errors: [NodeError] = []
                do throws(NodeError) { return .first(try first.reader(json, strictness)) } catch { errors = [error] }
                do throws(NodeError) { return .second(try second.reader(json, strictness)) } catch {
                    errors.append(error)
                }
                // Neither type can read the value. Prefer an error from inside the value, such as one invalid field, to
                // the less helpful message that it has neither type.
                let mismatches = [first.expected, second.expected].map { NodeError.expected($0, found: json) }
                throw errors.first { !mismatches.contains($0) } ?? .expected(expected, found: json)
            },
            writer: { value, out in
                switch value {
                case .first(let value): first.writer(value, &out)
                case .second(let value): second.writer(value, &out)
                }
            }, fromText: first.fromText)
    }
}

/// A value with one of two shapes.
package enum Either<First: Sendable, Second: Sendable>: Sendable {
    case first(First)
    case second(Second)
}

extension JSONValue {
    /// A number if the text is one in JSON's syntax, and otherwise a string.
    fileprivate init(numberOrText text: String) {
        if case .number? = try? JSONValue(text.utf8.span.bytes) { self = .number(text) } else { self = .string(text) }
    }
}
