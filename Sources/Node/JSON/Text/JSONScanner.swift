/// The position and cause of a JSON syntax error.
public struct JSONError: Error, Equatable {
    /// Offset of the offending byte in the bytes that were scanned.
    public let offset: Int
    /// A short description of the problem, such as "a trailing comma".
    public let reason: StaticString

    /// Creates an error for the byte at `offset`.
    public init(offset: Int, reason: StaticString) {
        (self.offset, self.reason) = (offset, reason)
    }

    /// A duplicate key. It is an error because parsers disagree on which value wins.
    public static func twice(_ key: JSONScanner.Value) -> JSONError { twice(at: key.range.lowerBound) }

    @usableFromInline static func twice(at offset: Int) -> JSONError {
        JSONError(offset: offset, reason: "a duplicate field")
    }

    /// Compares the reasons as text, because `StaticString` is not `Equatable`.
    public static func == (a: Self, b: Self) -> Bool { a.offset == b.offset && "\(a.reason)" == "\(b.reason)" }
}

/// Validates JSON in place (RFC 8259) and reports the byte ranges of values; nothing is copied or built.
///
/// The span is passed with every call and the scanner holds only offsets. Strict: no comments, no trailing commas,
/// valid UTF-8, no lone surrogates, numbers that a double can hold, at most 128 levels of arrays and objects, and short
/// runs of `CombiningMarks`.
public struct JSONScanner {
    /// The maximum nesting depth of arrays and objects in a client's JSON.
    public static let maximumDepth = 128
    /// The maximum nesting depth of stored JSON. It is higher because nodes wrap a client's values in events and
    /// documents.
    public static let maximumStoredDepth = 192

    /// The type of a JSON value, with the two booleans as separate cases.
    public enum Kind: UInt8, Equatable, Sendable { case object, array, string, number, true_, false_, null }

    /// A value in the scanned bytes. Its offsets have 32 bits, because parsing one event holds a dozen values and no
    /// body reaches 4 GiB.
    public struct Value: Equatable, Sendable {
        @usableFromInline let start: UInt32
        @usableFromInline let end: UInt32
        /// The value's JSON type.
        public let kind: Kind
        /// For a string: whether it has escapes, so that its bytes differ from its text. For other values: whether it
        /// has insignificant white space.
        public let isLoose: Bool

        /// Creates a value. `range` includes its quotes or brackets.
        @inlinable public init(kind: Kind, range: Range<Int>, isLoose: Bool) {
            start = UInt32(truncatingIfNeeded: range.lowerBound)
            end = UInt32(truncatingIfNeeded: range.upperBound)
            self.kind = kind
            self.isLoose = isLoose
        }

        /// The whole value, including quotes and brackets.
        @inlinable public var range: Range<Int> { Range(uncheckedBounds: (Int(start), Int(end))) }
        /// For a string: the text between the quotes. It never traps, and is empty for a one-digit number.
        @inlinable public var inner: Range<Int> {
            Range(uncheckedBounds: (Int(start) &+ 1, max(Int(start) &+ 1, Int(end) &- 1)))
        }
    }

    /// Offset of the next byte.
    public var at: Int
    @usableFromInline let end: Int
    /// The number of open arrays and objects. It starts below zero for stored JSON, which may be deeper.
    @usableFromInline var depth = 0
    /// Bytes of white space skipped so far.
    public var skipped = 0

    /// Creates a scanner for a range that has already been validated.
    @inlinable public init(_ range: Range<Int>) {
        at = range.lowerBound
        end = range.upperBound
        depth = Self.maximumDepth - Self.maximumStoredDepth
    }

    /// A scanner for all of the bytes. Pass `isStored` if a node wrote them.
    @inlinable public init(_ bytes: RawSpan, isStored: Bool = false) {
        self.init(0..<bytes.byteCount)
        if !isStored { depth = 0 }
    }

    /// A scanner for bytes that will be embedded in a client's JSON, inside of `levels` arrays or objects.
    package init(_ bytes: RawSpan, embeddedAt levels: Int) {
        self.init(bytes)
        depth = levels
    }

    // MARK: - Values

    /// Scans the one value that the bytes must hold.
    public mutating func document(_ bytes: RawSpan) throws(JSONError) -> Value {
        let value = try self.value(bytes)
        try finish(bytes)
        return value
    }

    /// Checks that nothing but white space is left.
    @inlinable public mutating func finish(_ bytes: RawSpan) throws(JSONError) {
        skipSpace(bytes)
        guard at == end else { throw JSONError(offset: at, reason: "nothing but white space may follow the value") }
    }

    /// Scans the next value whole.
    @inlinable @inline(__always) public mutating func value(_ bytes: RawSpan) throws(JSONError) -> Value {
        // Many encoders write one space after a colon. Skipping it here keeps their strings on the fast path.
        skipBlank(bytes)
        if let string = plainString(bytes) { return string }
        return try anyValue(bytes)
    }

    @usableFromInline mutating func anyValue(_ bytes: RawSpan) throws(JSONError) -> Value {
        skipSpace(bytes)
        guard at < end else { throw JSONError(offset: at, reason: "the text ends where a value should be") }
        let (start, before) = (at, skipped)
        switch byte(bytes) {
        case UInt8(ascii: "{"):
            try enterObject(bytes)
            while let _ = try nextKey(bytes) { try skipValue(bytes) }
            return Value(kind: .object, range: Range(uncheckedBounds: (start, at)), isLoose: skipped > before)
        case UInt8(ascii: "["):
            try enterArray(bytes)
            while try nextElement(bytes) { try skipValue(bytes) }
            return Value(kind: .array, range: Range(uncheckedBounds: (start, at)), isLoose: skipped > before)
        case UInt8(ascii: "\""): return try anyString(bytes)
        case UInt8(ascii: "t"): return try word("true", .true_, bytes)
        case UInt8(ascii: "f"): return try word("false", .false_, bytes)
        case UInt8(ascii: "n"): return try word("null", .null, bytes)
        case UInt8(ascii: "-"), UInt8(ascii: "0")...UInt8(ascii: "9"): return try number(bytes)
        default: throw JSONError(offset: at, reason: "expected a value")
        }
    }

    /// Like `value`, inside an object or array. Numbers are the densest input, so they are scanned without a call.
    @_transparent private mutating func skipValue(_ bytes: RawSpan) throws(JSONError) {
        skipBlank(bytes)
        guard plainString(bytes) == nil else { return }
        _ = at < end && isDigit(bytes) ? try number(bytes) : try anyValue(bytes)
    }

    /// The kind of the next value, without moving past it.
    @inlinable public mutating func peek(_ bytes: RawSpan) throws(JSONError) -> Kind {
        skipSpace(bytes)
        guard at < end else { throw JSONError(offset: at, reason: "the text ends where a value should be") }
        switch byte(bytes) {
        case UInt8(ascii: "\""): return .string
        case UInt8(ascii: "{"): return .object
        case UInt8(ascii: "["): return .array
        case UInt8(ascii: "t"): return .true_
        case UInt8(ascii: "f"): return .false_
        case UInt8(ascii: "n"): return .null
        case UInt8(ascii: "-"), UInt8(ascii: "0")...UInt8(ascii: "9"): return .number
        default: throw JSONError(offset: at, reason: "expected a value")
        }
    }

    /// Scans a body that must be a single object; `visit` must scan each field's value.
    @inlinable @inline(__always)
    public static func oneObject(
        _ bytes: RawSpan, _ subject: StaticString, isStored: Bool = false,
        _ visit: (inout JSONScanner, _ key: Value) throws(JSONError) -> Void
    ) throws(NodeError) {
        try oneObject(
            bytes, subject, isStored: isStored,
            scannedBy: { (scanner) throws(JSONError) in _ = try scanner.object(bytes, visit) })
    }

    /// Like the overload with `visit`, but `scan` must scan the whole object itself.
    @inlinable @inline(__always)
    public static func oneObject(
        _ bytes: RawSpan, _ subject: StaticString, isStored: Bool = false,
        scannedBy scan: (inout JSONScanner) throws(JSONError) -> Void
    ) throws(NodeError) {
        var kind = Kind.object
        do throws(JSONError) {
            var scanner = JSONScanner(bytes, isStored: isStored)
            kind = try scanner.peek(bytes)
            if kind == .object {
                try scan(&scanner)
                try scanner.finish(bytes)
            } else {
                _ = try scanner.document(bytes)
            }
        } catch {
            throw .invalid(error, in: bytes)
        }
        guard kind == .object else { throw .invalid("\(subject) must be one JSON object, not \(kind.phrase)") }
    }

    // MARK: - Objects and arrays, step by step

    /// Scans an object that `peek` has seen; `visit` must scan each field's value.
    @inlinable @inline(__always)
    public mutating func object(
        _ bytes: RawSpan, _ visit: (inout JSONScanner, _ key: Value) throws(JSONError) -> Void
    ) throws(JSONError) -> Value {
        let (start, before) = (at, skipped)
        try enterObject(bytes)
        while let key = try nextKey(bytes) { try visit(&self, key) }
        return Value(kind: .object, range: start..<at, isLoose: skipped > before)
    }

    /// Scans an array that `peek` has seen; `visit` must scan each element.
    @inlinable @inline(__always)
    public mutating func array(
        _ bytes: RawSpan, _ visit: (inout JSONScanner) throws(JSONError) -> Void
    ) throws(JSONError) -> Value {
        let (start, before) = (at, skipped)
        try enterArray(bytes)
        while try nextElement(bytes) { try visit(&self) }
        return Value(kind: .array, range: start..<at, isLoose: skipped > before)
    }

    /// Calls `body` with each string of an array that was scanned before.
    @inlinable public static func eachString(in array: Range<Int>, _ bytes: RawSpan, _ body: (Value) -> Void) {
        var scanner = JSONScanner(array)
        _ = try? scanner.array(bytes) { (scanner) throws(JSONError) in
            let value = try scanner.value(bytes)
            if value.kind == .string { body(value) }
        }
    }

    /// Consumes the opening brace of an object that `peek` has seen.
    @inlinable public mutating func enterObject(_ bytes: RawSpan) throws(JSONError) {
        try enter()
        isFirst = true
    }

    /// Consumes the opening bracket of an array that `peek` has seen.
    @inlinable public mutating func enterArray(_ bytes: RawSpan) throws(JSONError) {
        try enter()
        isFirst = true
    }

    /// Consumes the next field's key and colon; nil at the end of the object.
    @inlinable @inline(__always) public mutating func nextKey(_ bytes: RawSpan) throws(JSONError) -> Value? {
        if leaveObject(bytes) { return nil }
        // Fast path: most keys have no escapes, and no white space except one space before them.
        guard isFirst || has(",", at: at, bytes) else { return try anyKey(bytes) }
        let next = isFirst ? at : at &+ 1
        let start = has(" ", at: next, bytes) ? next &+ 1 : next
        guard let colon = plainStringEnd(from: start, bytes), has(":", at: colon, bytes) else {
            return try anyKey(bytes)
        }
        (at, isFirst, skipped) = (colon &+ 1, false, skipped &+ start &- next)
        return Value(kind: .string, range: Range(uncheckedBounds: (start, colon)), isLoose: false)
    }

    /// Consumes the closing brace of an object if it is the next byte, and returns whether it was.
    @inlinable @inline(__always) mutating func leaveObject(_ bytes: RawSpan) -> Bool {
        guard has("}", at: at, bytes) else { return false }
        leave()
        return true
    }

    /// Consumes the next key and colon if the key is `word`, and returns the key's offset. Otherwise returns nil and
    /// does not move. Matches only the plain form: no escapes, and no white space except one space before the key.
    ///
    /// With a constant word, this compiles to a few comparisons.
    @inlinable @inline(__always) public mutating func skip(key word: StaticString, _ bytes: RawSpan) -> Int? {
        func has(_ letter: Unicode.Scalar, at offset: Int) -> Bool {
            bytes.unsafeLoad(fromUncheckedByteOffset: offset, as: UInt8.self) == UInt8(ascii: letter)
        }
        // The 5 extra bytes are a comma, a space, two quotes and a colon.
        guard at &+ word.utf8CodeUnitCount &+ 5 <= end, isFirst || has(",", at: at) else { return nil }
        var start = isFirst ? at : at &+ 1
        let hasBlank = has(" ", at: start)
        if hasBlank { start &+= 1 }
        let colon = start &+ word.utf8CodeUnitCount &+ 2
        guard JSONText.has(word, at: start &+ 1, bytes), has("\"", at: start), has("\"", at: colon &- 1),
            has(":", at: colon)
        else { return nil }
        if hasBlank { skipped &+= 1 }
        (at, isFirst) = (colon &+ 1, false)
        return start
    }

    @usableFromInline mutating func anyKey(_ bytes: RawSpan) throws(JSONError) -> Value? {
        guard try step(UInt8(ascii: "}"), "expected ',' or '}' after a field", bytes) else { return nil }
        guard at < end, byte(bytes) == UInt8(ascii: "\"") else {
            throw JSONError(offset: at, reason: "expected a key in double quotes")
        }
        let key = try string(bytes)
        skipSpace(bytes)
        guard at < end, byte(bytes) == UInt8(ascii: ":") else {
            throw JSONError(offset: at, reason: "expected ':' after a key")
        }
        at &+= 1
        return key
    }

    /// Moves to the next element; false at the array's end.
    @inlinable @inline(__always) public mutating func nextElement(_ bytes: RawSpan) throws(JSONError) -> Bool {
        try step(UInt8(ascii: "]"), "expected ',' or ']' after an element", bytes)
    }

    /// Whether the next element is the first after an opening bracket, and so needs no comma.
    @usableFromInline var isFirst = false

    /// Whether no further array or object can be entered.
    public var isAtMaximumDepth: Bool { depth >= Self.maximumDepth }

    @inlinable mutating func enter() throws(JSONError) {
        guard depth < Self.maximumDepth else {
            throw JSONError(offset: at, reason: "more than 128 levels of arrays and objects")
        }
        depth += 1
        at &+= 1
    }

    @inlinable @inline(__always) mutating func leave() { (at, depth, isFirst) = (at &+ 1, depth &- 1, false) }

    @inlinable @inline(__always) mutating func step(
        _ close: UInt8, _ expected: StaticString, _ bytes: RawSpan
    ) throws(JSONError) -> Bool {
        skipSpace(bytes)
        guard at < end else { throw JSONError(offset: at, reason: "the text ends inside an object or array") }
        if byte(bytes) == close {
            leave()
            return false
        }
        if !isFirst {
            guard byte(bytes) == UInt8(ascii: ",") else { throw JSONError(offset: at, reason: expected) }
            at &+= 1
            skipSpace(bytes)
            if at < end, byte(bytes) == close { throw JSONError(offset: at, reason: "a trailing comma") }
        }
        isFirst = false
        return true
    }

    // MARK: - Strings

    /// The offset after the string that begins at `start`, if it is ASCII without escapes; nil for everything else.
    @inlinable @inline(__always) func plainStringEnd(from start: Int, _ bytes: RawSpan) -> Int? {
        guard has("\"", at: start, bytes) else { return nil }
        let last = plainEnd(from: start &+ 1, bytes)
        return has("\"", at: last, bytes) ? last &+ 1 : nil
    }

    /// Consumes the next value if it is such a string.
    @inlinable @inline(__always) mutating func plainString(_ bytes: RawSpan) -> Value? {
        guard let next = plainStringEnd(from: at, bytes) else { return nil }
        defer { at = next }
        return Value(kind: .string, range: Range(uncheckedBounds: (at, next)), isLoose: false)
    }

    /// The offset of the next quote, backslash, control character or byte beyond ASCII; `end` if there is none.
    @inlinable @inline(__always) func plainEnd(from start: Int, _ bytes: RawSpan) -> Int {
        var at = start
        while at &+ 16 <= end {
            // Flipping bit 1 exchanges the quote and the space, so that one comparison finds quotes and control
            // characters. It also finds non-ASCII bytes, which are negative.
            let block = bytes.unsafeLoadUnaligned(fromUncheckedByteOffset: at, as: SIMD16<Int8>.self)
            let marks = (block ^ Self.block(of: 0x02) .< Self.block(of: 0x21)) .| (block .== Self.block(of: 0x5c))
            let found = unsafeBitCast(marks, to: (x: UInt64, y: UInt64).self)
            if found.x != 0 { return at &+ found.x.littleEndian.trailingZeroBitCount &>> 3 }
            if found.y != 0 { return at &+ 8 &+ found.y.littleEndian.trailingZeroBitCount &>> 3 }
            at &+= 16
        }
        while at < end {
            let byte = bytes.unsafeLoad(fromUncheckedByteOffset: at, as: Int8.self)
            if byte < 0x20 || byte == 0x22 || byte == 0x5c { break }
            at &+= 1
        }
        return at
    }

    /// Sixteen copies of a byte. With `SIMD16(repeating:)` the compiler emits byte-by-byte comparisons.
    @inlinable @inline(__always) static func block(of byte: UInt64) -> SIMD16<Int8> {
        let eight = byte &* 0x0101_0101_0101_0101
        return unsafeBitCast((eight, eight), to: SIMD16<Int8>.self)
    }

    /// Scans the string at the current offset, which must be its opening quote.
    @inlinable @inline(__always) public mutating func string(_ bytes: RawSpan) throws(JSONError) -> Value {
        if let plain = plainString(bytes) { return plain }
        return try anyString(bytes)
    }

    @usableFromInline @inline(never) mutating func anyString(_ bytes: RawSpan) throws(JSONError) -> Value {
        let start = at
        at &+= 1
        var (hasEscapes, marks) = (false, CombiningMarks())
        while true {
            let plain = plainEnd(from: at, bytes)
            if plain > at { (at, marks) = (plain, CombiningMarks()) }
            guard at < end else { throw JSONError(offset: at, reason: "the text ends inside a string") }
            let scalar: UInt32
            switch byte(bytes) {
            case UInt8(ascii: "\""):
                at &+= 1
                return Value(kind: .string, range: start..<at, isLoose: hasEscapes)
            case UInt8(ascii: "\\"):
                hasEscapes = true
                scalar = try escape(bytes)
            case 0..<0x20: throw JSONError(offset: at, reason: "a control character in a string; write it as \\u00XX")
            default: scalar = try sequence(bytes)
            }
            guard marks.admit(scalar) else {
                throw JSONError(offset: plain, reason: "more than 64 combining marks in a row")
            }
        }
    }

    /// Consumes an escape. Returns the scalar of a `\u`, and 0 for the others.
    private mutating func escape(_ bytes: RawSpan) throws(JSONError) -> UInt32 {
        let start = at
        guard at + 1 < end else { throw JSONError(offset: at, reason: "the text ends inside a string") }
        at &+= 1
        switch byte(bytes) {
        case UInt8(ascii: "\""), UInt8(ascii: "\\"), UInt8(ascii: "/"), UInt8(ascii: "b"), UInt8(ascii: "f"),
            UInt8(ascii: "n"), UInt8(ascii: "r"), UInt8(ascii: "t"):
            at &+= 1
            return 0
        case UInt8(ascii: "u"):
            let unit = try hexadecimal(bytes)
            if unit & 0xfc00 == 0xdc00 { throw JSONError(offset: start, reason: "a lone low surrogate") }
            guard unit & 0xfc00 == 0xd800 else { return unit }
            guard at + 1 < end, byte(bytes) == UInt8(ascii: "\\"),
                bytes.unsafeLoad(fromUncheckedByteOffset: at + 1, as: UInt8.self) == UInt8(ascii: "u")
            else { throw JSONError(offset: start, reason: "a lone high surrogate") }
            at &+= 1
            let low = try hexadecimal(bytes)
            guard low & 0xfc00 == 0xdc00 else { throw JSONError(offset: start, reason: "a lone high surrogate") }
            return 0x10000 + (unit & 0x3ff) << 10 + low & 0x3ff
        default: throw JSONError(offset: start, reason: "an unknown escape in a string")
        }
    }

    /// Reads the four digits after `\u`.
    private mutating func hexadecimal(_ bytes: RawSpan) throws(JSONError) -> UInt32 {
        at &+= 1
        var unit: UInt32 = 0
        for _ in 0..<4 {
            guard at < end, let digit = Self.digit(byte(bytes)) else {
                throw JSONError(offset: min(at, end), reason: "expected four hexadecimal digits after \\u")
            }
            unit = unit << 4 | digit
            at &+= 1
        }
        return unit
    }

    /// The value of a hexadecimal digit; nil for any other byte.
    public static func digit(_ byte: UInt8) -> UInt32? {
        switch byte {
        case UInt8(ascii: "0")...UInt8(ascii: "9"): UInt32(byte - UInt8(ascii: "0"))
        case UInt8(ascii: "a")...UInt8(ascii: "f"): UInt32(byte - UInt8(ascii: "a") + 10)
        case UInt8(ascii: "A")...UInt8(ascii: "F"): UInt32(byte - UInt8(ascii: "A") + 10)
        default: nil
        }
    }

    /// Consumes a UTF-8 sequence (Unicode 15, table 3-7) and returns its scalar.
    private mutating func sequence(_ bytes: RawSpan) throws(JSONError) -> UInt32 {
        func byte(_ i: Int) -> UInt8 { i < end ? bytes.unsafeLoad(fromUncheckedByteOffset: i, as: UInt8.self) : 0 }
        let lead = byte(at)
        let second = byte(at + 1)
        let length: Int
        let isValid: Bool
        switch lead {
        case 0xc2...0xdf: (length, isValid) = (2, second & 0xc0 == 0x80)
        case 0xe0: (length, isValid) = (3, second >= 0xa0 && second <= 0xbf)
        case 0xed: (length, isValid) = (3, second >= 0x80 && second <= 0x9f)
        case 0xe1...0xef: (length, isValid) = (3, second & 0xc0 == 0x80)
        case 0xf0: (length, isValid) = (4, second >= 0x90 && second <= 0xbf)
        case 0xf1...0xf3: (length, isValid) = (4, second & 0xc0 == 0x80)
        case 0xf4: (length, isValid) = (4, second >= 0x80 && second <= 0x8f)
        default: throw JSONError(offset: at, reason: "invalid UTF-8")
        }
        guard isValid, length < 3 || byte(at + 2) & 0xc0 == 0x80, length < 4 || byte(at + 3) & 0xc0 == 0x80 else {
            throw JSONError(offset: at, reason: "invalid UTF-8")
        }
        var scalar = UInt32(lead) & 0x7f >> UInt32(length)
        for offset in 1..<length { scalar = scalar << 6 | UInt32(byte(at + offset) & 0x3f) }
        at += length
        return scalar
    }

    // MARK: - Numbers and words

    @inline(__always) private mutating func number(_ bytes: RawSpan) throws(JSONError) -> Value {
        let start = at
        if byte(bytes) == UInt8(ascii: "-") { at &+= 1 }
        let integer = at
        if at < end, byte(bytes) == UInt8(ascii: "0") {
            at &+= 1
            if at < end, isDigit(bytes) { throw JSONError(offset: start, reason: "a number with a leading zero") }
        } else {
            try digits(bytes)
        }
        var mayOverflow = at - integer > 300
        if at < end, byte(bytes) == UInt8(ascii: ".") {
            at &+= 1
            try digits(bytes)
        }
        if at < end, byte(bytes) | 0x20 == UInt8(ascii: "e") {
            at &+= 1
            if at < end, byte(bytes) == UInt8(ascii: "+") || byte(bytes) == UInt8(ascii: "-") { at &+= 1 }
            let exponent = at
            try digits(bytes)
            if at - exponent > 2 || at - integer > 200 { mayOverflow = true }
        }
        if mayOverflow, !(JSONText.double(bytes, start..<at)?.isFinite ?? false) {
            throw JSONError(offset: start, reason: "a number too large for a double")
        }
        return Value(kind: .number, range: start..<at, isLoose: false)
    }

    @inline(__always) private mutating func digits(_ bytes: RawSpan) throws(JSONError) {
        var next = at
        while next < end, bytes.unsafeLoad(fromUncheckedByteOffset: next, as: UInt8.self) &- UInt8(ascii: "0") < 10 {
            next &+= 1
        }
        guard next > at else { throw JSONError(offset: at, reason: "expected a digit") }
        at = next
    }

    private func isDigit(_ bytes: RawSpan) -> Bool { byte(bytes) &- UInt8(ascii: "0") < 10 }

    @inline(__always)
    private mutating func word(_ word: StaticString, _ kind: Kind, _ bytes: RawSpan) throws(JSONError) -> Value {
        let next = at &+ word.utf8CodeUnitCount
        guard next <= end, JSONText.has(word, at: at, bytes) else {
            throw JSONError(offset: at, reason: "expected a value")
        }
        defer { at = next }
        return Value(kind: kind, range: at..<next, isLoose: false)
    }

    // MARK: - Bytes

    @inlinable @inline(__always) func byte(_ bytes: RawSpan) -> UInt8 {
        bytes.unsafeLoad(fromUncheckedByteOffset: at, as: UInt8.self)
    }

    @inlinable @inline(__always) func has(_ letter: Unicode.Scalar, at offset: Int, _ bytes: RawSpan) -> Bool {
        offset < end && bytes.unsafeLoad(fromUncheckedByteOffset: offset, as: UInt8.self) == UInt8(ascii: letter)
    }

    @inlinable @inline(__always) mutating func skipBlank(_ bytes: RawSpan) {
        if at < end, byte(bytes) == UInt8(ascii: " ") { (at, skipped) = (at &+ 1, skipped &+ 1) }
    }

    @inlinable @inline(__always) mutating func skipSpace(_ bytes: RawSpan) {
        while at < end, byte(bytes) <= 0x20 {
            switch byte(bytes) {
            case 0x20, 0x0a, 0x0d, 0x09:
                at &+= 1
                skipped &+= 1
            default: return
            }
        }
    }
}
