import Testing

@testable import JSON

@Suite("Word-at-a-time parsing")
struct WordAtATimeTests {
    @Test("An id is parsed as it would be digit by digit, with any byte at any position")
    func ids() {
        let text = Array("0190b5e2-7C1a-4d3e-9F00-1234567890ab".utf8)
        for at in text.indices {
            for byte in UInt8.min...UInt8.max {
                var changed = text
                changed[at] = byte
                let isValid = text[at] == UInt8(ascii: "-") ? byte == text[at] : JSONScanner.digit(byte) != nil
                let read = UUID(changed.span.bytes)?.text
                #expect(read == (isValid ? String(decoding: changed, as: UTF8.self).lowercased() : nil))
            }
        }
    }

    @Test("The plain part of a string ends at the first special byte, at any position")
    func strings() {
        for at in 0..<35 {
            for byte in UInt8.min...UInt8.max {
                var text = [UInt8](repeating: UInt8(ascii: "a"), count: 35)
                text[at] = byte
                let isPlain = (0x20..<0x80).contains(byte) && byte != 0x22 && byte != 0x5c
                let end = JSONScanner(0..<text.count).plainEnd(from: 0, text.span.bytes)
                #expect(end == (isPlain ? text.count : at))
            }
        }
    }
}
