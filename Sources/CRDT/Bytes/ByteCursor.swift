/// An error in decoding untrusted bytes. Decoders check every length before they allocate memory for it.
public enum DecodeError: Error, Equatable, Sendable {
    /// The input ends in the middle of a field.
    case truncated
    /// A length or a count exceeds `limit`.
    case tooLong(limit: Int)
    /// A varint exceeds 64 bits or is not in its shortest form.
    case badInteger
    /// The named field has an invalid or unknown value.
    case badValue(field: StaticString)
    /// A checksum does not match the data.
    case badChecksum

    /// Compares the cases and their associated values. `StaticString` is not `Equatable`, so this compares
    /// descriptions.
    public static func == (a: Self, b: Self) -> Bool { a.description == b.description }
}

extension DecodeError: CustomStringConvertible {
    /// A lower-case phrase for logs and error messages.
    public var description: String {
        switch self {
        case .truncated: "the input ends in the middle of a field"
        case .tooLong(let limit): "a length exceeds the limit of \(limit)"
        case .badInteger: "a variable-length integer is malformed"
        case .badValue(let field): "the field \(field) has an unknown value"
        case .badChecksum: "the checksum does not match"
        }
    }
}

/// A bounds-checked reader for binary formats.
///
/// The cursor stores only offsets, and the caller passes the same bytes to every call. Decoding therefore copies
/// nothing, and the cursor can be stored although a `RawSpan` cannot. Every method throws ``DecodeError/truncated`` if
/// the input ends too early.
///
/// Fixed-width integers are little-endian. Varints are unsigned LEB128: seven bits per byte, least significant first.
/// The `append` methods that this module adds to `[UInt8]` write the same formats.
public struct ByteCursor: Sendable {
    /// The offset of the next byte to read.
    public var offset: Int
    /// The offset after the last readable byte.
    public let end: Int

    /// Creates a cursor over `range`, which must lie within the bytes passed to later calls.
    @inlinable public init(_ range: Range<Int>) {
        offset = range.lowerBound
        end = range.upperBound
    }

    /// Creates a cursor over all of `bytes`.
    @inlinable public init(_ bytes: RawSpan) { self.init(0..<bytes.byteCount) }

    /// The number of unread bytes.
    @inlinable public var remaining: Int { end - offset }

    /// Skips `count` bytes and returns their range.
    @inlinable public mutating func take(_ count: Int) throws(DecodeError) -> Range<Int> {
        guard count >= 0, count <= end - offset else { throw .truncated }
        defer { offset += count }
        return offset..<offset + count
    }

    /// Reads one byte.
    @inlinable public mutating func u8(_ bytes: RawSpan) throws(DecodeError) -> UInt8 {
        guard offset < end else { throw .truncated }
        defer { offset += 1 }
        return bytes.unsafeLoad(fromByteOffset: offset, as: UInt8.self)
    }

    /// Reads a little-endian 16-bit integer.
    @inlinable public mutating func u16(_ bytes: RawSpan) throws(DecodeError) -> UInt16 {
        UInt16(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: try take(2).lowerBound, as: UInt16.self))
    }

    /// Reads a little-endian 32-bit integer.
    @inlinable public mutating func u32(_ bytes: RawSpan) throws(DecodeError) -> UInt32 {
        UInt32(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: try take(4).lowerBound, as: UInt32.self))
    }

    /// Reads a little-endian 64-bit integer.
    @inlinable public mutating func u64(_ bytes: RawSpan) throws(DecodeError) -> UInt64 {
        UInt64(littleEndian: bytes.unsafeLoadUnaligned(fromByteOffset: try take(8).lowerBound, as: UInt64.self))
    }

    /// Reads a varint. Throws ``DecodeError/badInteger`` if it exceeds 64 bits or is not in its shortest form.
    @inlinable public mutating func varint(_ bytes: RawSpan) throws(DecodeError) -> UInt64 {
        var value: UInt64 = 0
        var shift: UInt64 = 0
        while true {
            let byte = try u8(bytes)
            if shift == 63, byte > 1 { throw .badInteger }
            value |= UInt64(byte & 0x7f) << shift
            if byte & 0x80 == 0 {
                if byte == 0, shift > 0 { throw .badInteger }
                return value
            }
            shift += 7
            if shift > 63 { throw .badInteger }
        }
    }

    /// Reads a varint that is a length or a count. Throws ``DecodeError/tooLong(limit:)`` if it exceeds `limit`.
    @inlinable public mutating func count(_ bytes: RawSpan, limit: Int) throws(DecodeError) -> Int {
        let value = try varint(bytes)
        guard value <= UInt64(limit) else { throw .tooLong(limit: limit) }
        return Int(value)
    }

    /// Reads a replica id, stored as a little-endian 64-bit integer.
    @inlinable public mutating func replica(_ bytes: RawSpan) throws(DecodeError) -> ReplicaID {
        ReplicaID(try u64(bytes))
    }

    /// Reads a varint length of at most `limit`, skips that many bytes, and returns their range.
    @inlinable public mutating func block(_ bytes: RawSpan, limit: Int) throws(DecodeError) -> Range<Int> {
        try take(try count(bytes, limit: limit))
    }

    /// Reads a varint length of at most `limit` and that many bytes of text. Throws ``DecodeError/badValue(field:)`` if
    /// the text is not valid UTF-8.
    public mutating func text(_ bytes: RawSpan, limit: Int) throws(DecodeError) -> String {
        let range = try block(bytes, limit: limit)
        let text = bytes.extracting(range).withUnsafeBytes { String(validating: $0, as: UTF8.self) }
        guard let text else { throw .badValue(field: "text") }
        return text
    }
}
