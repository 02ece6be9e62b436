import CRDT
import JSON
import Testing

@testable import Engine

@Suite("The references in a client's JSON")
struct ReferenceScanTests {
    private let digest = "sha256:" + String(repeating: "0123456789abcdef", count: 4)

    private func digests(_ text: String) throws -> [String] {
        let bytes = Array(text.utf8)
        return try ReferenceScan.digests(in: bytes.span.bytes).map(\.description)
    }

    @Test("A reference is found at every offset")
    func offsets() throws {
        for space in (0..<70).map({ String(repeating: " ", count: $0) }) {
            #expect(try digests(#"\#(space){"$blob":"\#(digest)"}"#) == [digest])
            #expect(throws: NodeError.self) { try digests(#"\#(space){"\u0024blob":"\#(digest)"}"#) }
        }
    }

    @Test("An escape of any character of the key or the digest is refused")
    func escapes() {
        let text = Array(#"{"$blob":"\#(digest)"}"#.utf8)
        for at in [2..<7, 10..<81].joined() {
            var escaped = text
            escaped.replaceSubrange(at...at, with: #"\u00\#(String(text[at], radix: 16, uppercase: true))"#.utf8)
            #expect(throws: NodeError.self) { try digests(String(decoding: escaped, as: UTF8.self)) }
        }
    }

    @Test("Other escapes are accepted")
    func otherEscapes() throws {
        #expect(try digests(#"{"$blob":"\#(digest)","name":"\u0024\u0061"}"#) == [digest])
        #expect(try digests(#"{"\\u0024blob":"\#(digest)"}"#) == [])
        #expect(try digests(#"["{\u0022\u0024blob\u0022:\u0022\#(digest)\u0022}"]"#) == [])
        for end in [#"\"#, #"\u00"#, #"\u0024"#] { #expect(try digests("$" + end) == []) }
    }
}
