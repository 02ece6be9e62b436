/// Compares the names and validates the values of fields in scanned objects.
extension JSONText {
    /// The maximum number of unknown fields in an object.
    package static let maximumExtras = 256

    /// Whether a scanned string equals `word`.
    ///
    /// With a constant word, this compiles to one or two comparisons.
    @inlinable @inline(__always) public static func matches(
        _ string: JSONScanner.Value, _ word: StaticString, _ bytes: RawSpan
    ) -> Bool {
        guard !string.isLoose else { return means(string, word, bytes) }
        return string.inner.count == word.utf8CodeUnitCount && has(word, at: string.inner.lowerBound, bytes)
    }

    /// Whether `word` appears at an offset. The caller must ensure that the bytes are long enough.
    @inlinable @inline(__always) static func has(_ word: StaticString, at start: Int, _ bytes: RawSpan) -> Bool {
        let count = word.utf8CodeUnitCount
        func isSame<T: BitwiseCopyable & FixedWidthInteger>(_ type: T.Type, at offset: Int) -> Bool {
            bytes.unsafeLoadUnaligned(fromUncheckedByteOffset: start &+ offset, as: type)
                == UnsafeRawPointer(word.utf8Start).loadUnaligned(fromByteOffset: offset, as: type)
        }
        // Compare eight bytes at a time. The final comparison ends at the word's last byte, so it may overlap the
        // previous one.
        var at = 0
        while at + 8 < count {
            guard isSame(UInt64.self, at: at) else { return false }
            at += 8
        }
        if count >= 8 { return isSame(UInt64.self, at: count - 8) }
        if count >= 4 { return isSame(UInt32.self, at: 0) && isSame(UInt32.self, at: count - 4) }
        if count >= 2 { return isSame(UInt16.self, at: 0) && isSame(UInt16.self, at: count - 2) }
        return count == 0 || isSame(UInt8.self, at: 0)
    }

    /// `matches` for a string with escapes.
    @usableFromInline static func means(_ string: JSONScanner.Value, _ word: StaticString, _ bytes: RawSpan)
        -> Bool
    {
        // Skip unescaping a string that is too long to match: each byte of `word` takes at most six bytes (`\u00XX`).
        string.inner.count <= 6 * word.utf8CodeUnitCount && text(string, bytes) == "\(word)"
    }

    /// Throws if two fields have the same name. Takes time linear in the length of the names.
    @usableFromInline package static func checkDistinct(
        _ fields: [(key: JSONScanner.Value, value: JSONScanner.Value)], _ bytes: RawSpan
    ) throws(JSONError) {
        // Comparing a few plain names in pairs is cheaper than building a set.
        guard fields.count > 16 || fields.contains(where: { $0.key.isLoose }) else {
            for i in fields.indices {
                let key = fields[i].key
                for earlier in 0..<i where isSame(fields[earlier].key.range, key.range, bytes) {
                    throw JSONError.twice(key)
                }
            }
            return
        }
        var names: Set<[UInt8]> = []
        for (key, _) in fields where !names.insert(canonical(key, bytes)).inserted { throw JSONError.twice(key) }
    }

    private static func isSame(_ a: Range<Int>, _ b: Range<Int>, _ bytes: RawSpan) -> Bool {
        a.count == b.count && bytes.withUnsafeBytes { $0[a].elementsEqual($0[b]) }
    }

    // MARK: - Values

    /// Requires a field to be a non-empty string of at most 1,024 bytes.
    @inlinable @inline(__always) public static func nonEmpty(_ value: JSONScanner.Value?, _ field: StaticString)
        throws(NodeError) -> JSONScanner.Value
    {
        guard let value, value.kind == .string, (1...maximumNameBytes).contains(value.inner.count) else {
            throw refusal(ofName: value, field)
        }
        return value
    }

    /// The maximum length of a name in a request, in bytes.
    @inlinable public static var maximumNameBytes: Int { 1_024 }

    @usableFromInline static func refusal(ofName value: JSONScanner.Value?, _ field: StaticString) -> NodeError {
        guard let value else { return .invalid(field: field, "required, a non-empty string") }
        guard value.kind == .string else {
            return .invalid(field: field, "expected a non-empty string, found \(value.kind.phrase)")
        }
        guard !value.inner.isEmpty else { return .invalid(field: field, "must not be empty") }
        return .invalid(field: field, "longer than \(maximumNameBytes) bytes; put long texts into the payload")
    }

    /// Reads an optional field that must be a UUID.
    package static func id(_ value: JSONScanner.Value?, _ bytes: RawSpan) throws(NodeError) -> UUID? {
        guard let value else { return nil }
        guard value.kind == .string, let id = UUID(bytes.extracting(value.inner)) else {
            throw .invalid(
                field: "id",
                "expected a UUID such as 0190b5e2-7c1a-4d3e-9f00-1234567890ab; leave it out to have one generated")
        }
        return id
    }
}

extension JSONScanner.Kind {
    /// The kind in words, for messages.
    @usableFromInline package var phrase: String {
        switch self {
        case .object: "an object"
        case .array: "an array"
        case .string: "a string"
        case .number: "a number"
        case .true_, .false_: "a boolean"
        case .null: "null"
        }
    }
}
