/// The id of an agent, task, chat or any other thing that clients name.
///
/// Two names are equal only if their UTF-8 bytes are, and they sort by these bytes. `String` equates the composed and
/// the decomposed spelling of `rené`, while documents, grants and peers keep the two apart. An id that is compared or
/// hashed as a `String` would let one such agent receive the work of the other.
package struct Name: Hashable, Comparable, Sendable {
    /// The maximum length of a client-chosen name, in bytes.
    package static let maximumBytes = JSONText.maximumNameBytes

    package let text: String

    package init(_ text: String) { self.text = text }

    /// Invalid UTF-8 is repaired with U+FFFD.
    package init(bytes: some Collection<UInt8>) { text = String(decoding: bytes, as: UTF8.self) }

    /// Reads the canonical JSON text that events store; nil if it is malformed.
    package init?(canonical bytes: RawSpan) {
        guard let text = JSONText.text(canonical: bytes) else { return nil }
        self.text = text
    }

    package var bytes: [UInt8] { Array(text.utf8) }

    /// The name as it appears between the quotes of canonical JSON, which is how events and their index store it.
    package var canonical: [UInt8] { JSONText.canonical(text) }

    package var isEmpty: Bool { text.isEmpty }

    /// The name truncated to 64 characters, for error messages.
    package var shown: String { text.shown }

    package static func == (a: Self, b: Self) -> Bool { a.text.isSame(as: b.text) }

    package static func < (a: Self, b: Self) -> Bool {
        // Iterating over the `utf8` views is slow for names with a long common prefix.
        var (left, right) = (a.text, b.text)
        return left.withUTF8 { bytes in right.withUTF8 { bytes.lexicographicallyPrecedes($0) } }
    }

    package func hash(into hasher: inout Hasher) {
        var text = text
        text.withUTF8 { hasher.combine(bytes: UnsafeRawBufferPointer($0)) }
        // Hash a terminator, so that the names ("ab", "c") and ("a", "bc") hash differently. 0xFF never occurs in
        // UTF-8.
        hasher.combine(0xff as UInt8)
    }
}

extension Name: ExpressibleByStringInterpolation, CustomStringConvertible {
    package init(stringLiteral text: String) { self.text = text }

    /// The whole name. Use `shown` in error messages.
    package var description: String { text }
}

extension String {
    /// Whether two strings have the same bytes. `==` also equates different spellings of a character.
    package func isSame(as other: String) -> Bool {
        guard utf8.count == other.utf8.count else { return false }
        // Iterating over the `utf8` views takes about a microsecond for a UUID.
        var (mine, theirs) = (self, other)
        return mine.withUTF8 { bytes in theirs.withUTF8 { bytes.elementsEqual($0) } }
    }

    /// The rest of the string after a prefix, or nil if it does not start with these bytes. `hasPrefix` compares
    /// characters, and fails if a combining mark follows the prefix.
    package func dropping(prefix: String) -> String? {
        utf8.starts(with: prefix.utf8) ? dropping(bytes: prefix.utf8.count) : nil
    }

    /// The rest of the string after its first `count` bytes.
    package func dropping(bytes count: Int) -> String { String(decoding: utf8.dropFirst(count), as: UTF8.self) }

    /// The first 64 characters, for error messages. The scalars are limited too, since a character can have any number.
    package var shown: String { String(Substring(unicodeScalars.prefix(256)).prefix(64)) }
}
