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
        let bytes = name.bytes
        let (id, tag) = Self.split(bytes.span.bytes)
        self.init(id.count == bytes.count ? name : Name(bytes: bytes[id]), tag: tag)
    }

    /// The key of the chat's documents. It leaves out the tag zero.
    package var name: Name { tag == 0 ? id : taggedName }

    package var taggedName: Name {
        var bytes = id.bytes + [Self.separator]
        bytes.append(hex: tag, digits: Self.digits)
        return Name(bytes: bytes)
    }

    /// The range of the id in a name, which may be canonical JSON text, and the tag.
    package static func split(_ name: RawSpan) -> (id: Range<Int>, tag: UInt64) {
        let (end, untagged) = (name.byteCount - digits - 1, (0..<name.byteCount, UInt64(0)))
        guard end > 0, name.unsafeLoad(fromByteOffset: end, as: UInt8.self) == separator else { return untagged }
        let text = String(decoding: name.extracting((end + 1)...).array, as: UTF8.self)
        guard text.allSatisfy({ $0.isHexDigit && !$0.isUppercase }), let tag = UInt64(text, radix: 16) else {
            return untagged
        }
        return (0..<end, tag)
    }
}
