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

    private init?(_ header: String) {
        guard let text = Self.normalized(header) else { return nil }
        self.init(
            trace: String(decoding: text[Self.traceRange], as: UTF8.self),
            span: String(decoding: text[Self.spanRange], as: UTF8.self), isSampled: text.last == UInt8(ascii: "1"))
    }

    private static var traceRange: Range<Int> { 3..<35 }
    private static var spanRange: Range<Int> { 36..<52 }
    private static var textBytes: Int { 55 }

    /// The bytes of `text` for a header; nil if it is invalid. Each event that has the header passes here.
    static func normalized(_ header: String) -> [UInt8]? {
        var text = Array(header.utf8)
        guard text.count >= textBytes else { return nil }
        let (dash, zero) = (UInt8(ascii: "-"), UInt8(ascii: "0"))
        func isNumber(_ range: Range<Int>) -> Bool {
            range.allSatisfy { text[$0] &- zero < 10 || text[$0] &- UInt8(ascii: "a") < 6 }
        }
        func isAll(_ digit: UInt8, _ range: Range<Int>) -> Bool { range.allSatisfy { text[$0] == digit } }
        guard text[2] == dash, text[traceRange.upperBound] == dash, text[spanRange.upperBound] == dash,
            isNumber(0..<2), isNumber(traceRange), isNumber(spanRange), isNumber(textBytes - 2..<textBytes),
            !isAll(UInt8(ascii: "f"), 0..<2), !isAll(zero, traceRange), !isAll(zero, spanRange),
            let flags = JSONScanner.digit(text[textBytes - 1])
        else { return nil }
        if text.count > textBytes {
            // A later version may add fields.
            guard !isAll(zero, 0..<2), text[textBytes] == dash else { return nil }
            text.removeLast(text.count - textBytes)
        }
        (text[0], text[1], text[textBytes - 2], text[textBytes - 1]) = (zero, zero, zero, zero + UInt8(flags & 1))
        return text
    }

    package var text: String { "00-\(trace)-\(span)-\(isSampled ? "01" : "00")" }

    package static let jsonType = JSONType<String>.text.converting(
        expecting: "00-<32 hex digits>-<16 hex digits>-<2 hex digits>, as in W3C Trace Context",
        read: { TraceContext($0) }, write: { $0.text })
}
