import CRDT

/// The id of an agent, task, chat or any other thing that clients name.
///
/// Two names are equal only if their UTF-8 bytes are, and they sort by these bytes. `String` equates the composed and
/// the decomposed spelling of `rené`, while documents, grants and peers keep the two apart. An id that is compared or
/// hashed as a `String` would let one such agent receive the work of the other.
@usableFromInline package struct Name: Hashable, Comparable, Sendable {
    /// The maximum length of a client-chosen name, in bytes.
    package static let maximumBytes = JSONText.maximumNameBytes

    @usableFromInline package let text: String

    @usableFromInline package init(_ text: String) { self.text = text }

    /// Invalid UTF-8 is repaired with U+FFFD.
    @inlinable package init(bytes: some Collection<UInt8>) { self.init(String(decoding: bytes, as: UTF8.self)) }

    /// Reads the canonical JSON text that events store; nil if it is malformed.
    package init?(canonical bytes: RawSpan) {
        guard let text = JSONText.text(canonical: bytes) else { return nil }
        self.text = text
    }

    package var bytes: [UInt8] { text.utf8.span.bytes.array }

    /// The name as it appears between the quotes of canonical JSON, which is how events and their index store it.
    package var canonical: [UInt8] { JSONText.canonical(text) }

    package var isEmpty: Bool { text.isEmpty }

    /// The name truncated to 64 characters, for error messages.
    package var shown: String { text.shown }

    @usableFromInline package static func == (a: Self, b: Self) -> Bool { a.text.isSame(as: b.text) }

    @usableFromInline package static func < (a: Self, b: Self) -> Bool {
        a.text.utf8.span.bytes.precedes(b.text.utf8.span.bytes)
    }

    @usableFromInline package func hash(into hasher: inout Hasher) {
        text.utf8.span.bytes.withUnsafeBytes { hasher.combine(bytes: $0) }
        // Hash a terminator, so that the names ("ab", "c") and ("a", "bc") hash differently. 0xFF never occurs in
        // UTF-8.
        hasher.combine(0xff as UInt8)
    }
}

extension Name: ExpressibleByStringInterpolation, CustomStringConvertible {
    @usableFromInline package init(stringLiteral text: String) { self.text = text }

    /// The whole name. Use `shown` in error messages.
    @usableFromInline package var description: String { text }
}

extension String {
    /// Whether two strings have the same bytes. `==` also equates different spellings of a character.
    @inlinable package func isSame(as other: String) -> Bool {
        utf8.count == other.utf8.count && starts(withBytesOf: other)
    }

    /// Whether the string starts with the bytes of another.
    @usableFromInline package func starts(withBytesOf prefix: String) -> Bool {
        utf8.span.bytes.starts(with: prefix.utf8.span.bytes)
    }

    /// The rest of the string after a prefix, or nil if it does not start with these bytes. `hasPrefix` compares
    /// characters, and fails if a combining mark follows the prefix.
    package func dropping(prefix: String) -> String? {
        starts(withBytesOf: prefix) ? dropping(bytes: prefix.utf8.count) : nil
    }

    /// The rest of the string after its first `count` bytes.
    package func dropping(bytes count: Int) -> String { utf8.span.bytes.extracting(droppingFirst: count).string }

    /// The first 64 characters, for error messages. The scalars are limited too, since a character can have any number.
    package var shown: String { String(Substring(unicodeScalars.prefix(256)).prefix(64)) }
}
