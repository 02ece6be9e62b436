import CRDT
import JSON

/// Names one creation of a chat: `<id>~<tag>`, where the tag has 16 hexadecimal digits.
///
/// The chat service stores each creation under its key. The engine needs the format because a renamed chat has its key as
/// its id, while grants keep naming the id with which it was created.
package struct ChatKey: Equatable, Sendable {
    private static let separator = UInt8(ascii: "~"), digits = 16

    package let id: Name
    /// Zero for private chats, for generated ids, and for chats from before cluster version 12.
    package let tag: UInt64

    package init(_ id: Name, tag: UInt64) { (self.id, self.tag) = (id, tag) }

    /// A name that does not end with a tag has the tag zero.
    package init(_ name: Name) {
        let (id, tag) = Self.split(name.text.utf8.span.bytes)
        self.init(
            id.count == name.text.utf8.count ? name : Name(name.text.utf8.span.bytes.extracting(id).string), tag: tag)
    }

    /// The key of the chat's documents. It leaves out the tag zero.
    package var name: Name { tag == 0 ? id : taggedName }

    package var taggedName: Name {
        var bytes: [UInt8] = []
        bytes.append(atMost: id.text.utf8.count + 1 + Self.digits) { out in
            out.append(copying: id.text.utf8.span.bytes)
            out.append(Self.separator)
            out.append(exactly: Self.digits) { JSONText.write(hex: tag, digits: Self.digits, to: $0) }
        }
        return Name(bytes: bytes)
    }

    /// Reads lower-case hexadecimal digits, of which there must be at most 16; nil for any other text.
    package static func number(hex text: RawSpan) -> UInt64? {
        var number: UInt64 = 0
        for at in 0..<text.byteCount {
            let byte = text.unsafeLoad(fromByteOffset: at, as: UInt8.self)
            switch byte {
            case UInt8(ascii: "0")...UInt8(ascii: "9"): number = number << 4 | UInt64(byte - UInt8(ascii: "0"))
            case UInt8(ascii: "a")...UInt8(ascii: "f"): number = number << 4 | UInt64(byte - UInt8(ascii: "a") + 10)
            default: return nil
            }
        }
        return number
    }

    /// The range of the id in a name, which may be canonical JSON text, and the tag.
    package static func split(_ name: RawSpan) -> (id: Range<Int>, tag: UInt64) {
        let (end, untagged) = (name.byteCount - digits - 1, (0..<name.byteCount, UInt64(0)))
        guard end > 0, name.unsafeLoad(fromByteOffset: end, as: UInt8.self) == separator else { return untagged }
        return number(hex: name.extracting((end + 1)...)).map { (0..<end, $0) } ?? untagged
    }
}
