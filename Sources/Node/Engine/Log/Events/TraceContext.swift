import CRDT
import JSON

/// A position in a distributed trace: the header `traceparent` of W3C Trace Context, section 3.2.
package struct TraceContext: Equatable, JSONRepresentable {
    /// 32 and 16 lowercase hexadecimal digits.
    package let trace: String, span: String
    package let isSampled: Bool

    package init(trace: String, span: String, isSampled: Bool) {
        (self.trace, self.span, self.isSampled) = (trace, span, isSampled)
    }

    private init?(_ text: String) {
        let words = text.utf8.split(separator: UInt8(ascii: "-"), omittingEmptySubsequences: false).map {
            String(decoding: $0, as: UTF8.self)
        }
        // A later version may add fields.
        guard words.prefix(4).map(\.utf8.count) == [2, 32, 16, 2], words[0] != "ff",
            words[0] != "00" || words.count == 4,
            words.prefix(4).joined().utf8.allSatisfy("0123456789abcdef".utf8.contains),
            words[1...2].allSatisfy({ $0.contains { $0 != "0" } }), let flags = UInt8(words[3], radix: 16)
        else { return nil }
        self.init(trace: words[1], span: words[2], isSampled: flags & 1 == 1)
    }

    package var text: String { "00-\(trace)-\(span)-\(isSampled ? "01" : "00")" }

    package static let jsonType = JSONType<String>.text.converting(
        expecting: "00-<32 hex digits>-<16 hex digits>-<2 hex digits>, as in W3C Trace Context",
        read: { TraceContext($0) }, write: { $0.text })
}

extension JSONField {
    package static func traceparent(_ path: Path<TraceContext?>) -> Self {
        field("traceparent", path, .optional(.record), "The caller's W3C trace context, which agents receive.").inHeader
            .inputOnly
    }

    /// The field of an event or a chat message that keeps the header.
    package static func storedTraceparent(_ trace: @escaping @Sendable (Record) -> String?) -> Self {
        computed("traceparent", trace, .optional(.text), "The W3C trace context of the request that has sent it.")
            .omittingNull
    }
}
