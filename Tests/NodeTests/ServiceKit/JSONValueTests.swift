import JSON
import Testing

private func parse(_ text: String) throws(JSONValue.Malformed) -> JSONValue { try JSONValue(Array(text.utf8)) }
private func again(_ value: JSONValue) -> String { String(decoding: value.encoded(), as: UTF8.self) }

@Suite("JSON as a tree")
struct JSONValueTests {
    @Test("A value is written as it was read: with its order, its numbers, and only necessary escapes")
    func roundTrip() throws {
        for text in [
            "null", "true", "false", "0", "-0.50e+10", "123456789012345678901234567890", #""""#,
            #""a\"\\\n\t\r\u0001é😀""#, "[]",
            "{}", #"[1,[2,{"b":3,"a":[]}]]"#, #"{"b":1,"a":{"c":null}}"#,
        ] { #expect(again(try parse(text)) == text) }
        #expect(again(try parse(" \t\r\n{ \"a\" : [ 1 , 2 ] } ")) == #"{"a":[1,2]}"#)
        #expect(try parse(#""\/\b\f\u00e9\ud83d\ude00""#).string == "/\u{8}\u{c}é😀")
    }

    @Test("Values are found by key and by kind")
    func access() throws {
        let value = try parse(#"{"a":1.5,"b":"x","c":[true],"a":2}"#)
        #expect(value["a"]?.double == 2, "the last of two counts")
        #expect(value["b"]?.plain == "x" && value["c"]?.plain == "[true]" && value["d"] == nil)
        #expect(value["c"]?.elements == [.bool(true)] && value["b"]?["x"] == nil && value["b"]?.double == nil)
    }

    /// Text, and the byte at which it stops being JSON.
    static let malformed: [(String, Int)] = [
        ("", 0), ("  ", 2), ("nul", 0), ("01", 0), ("1.", 2), ("-", 1), ("1e", 2), ("+1", 0), (".5", 0), ("1 2", 2),
        ("[1", 2),
        ("[1,]", 3), ("[1 2]", 3), ("{", 1), ("{a:1}", 1), (#"{"a" 1}"#, 5), (#"{"a":1,}"#, 7), (#""a"#, 2),
        ("\"a\nb\"", 2),
        (#""\x""#, 1), (#""\u12g4""#, 5), (#""\ud800""#, 1), (#""\ud800\u0041""#, 1), (#""\udc00""#, 1),
        ("\u{feff}1", 0),
        ("[1]]", 3), ("'a'", 0),
    ]

    @Test("Malformed text is refused with the position of the error", arguments: malformed.indices)
    func refused(_ index: Int) {
        let (text, offset) = Self.malformed[index]
        do throws(JSONValue.Malformed) {
            Issue.record("\(text) was read as \(again(try parse(text)))")
        } catch {
            #expect(error.offset == offset, "\(text): \(error)")
        }
    }

    @Test("Every incomplete text is malformed")
    func cut() throws {
        let whole = Array(#"{"a":[1.5e3,"x\u00e9\ud83d\ude00",true,null],"b":{"c":"é"}}"#.utf8)
        _ = try JSONValue(whole)
        for end in 0..<whole.count {
            #expect(throws: JSONValue.Malformed.self) { try JSONValue(Array(whole[..<end])) }
        }
    }

    @Test("Nesting up to 192 levels is accepted; deeper nesting and invalid UTF-8 are refused")
    func bounds() throws {
        let nested = { (depth: Int) in String(repeating: "[", count: depth) + String(repeating: "]", count: depth) }
        _ = try parse(nested(192))
        #expect(throws: JSONValue.Malformed.self) { try parse(nested(194)) }
        #expect(throws: JSONValue.Malformed.self) { try parse(String(repeating: "[", count: 1_000_000)) }
        #expect(throws: JSONValue.Malformed.self) { try JSONValue([0x22, 0xc3, 0x28, 0x22]) }
    }

    @Test(
        "A run of more than 64 combining marks is refused, and never written",
        arguments: ["\u{301}", "\u{f73}", "\u{1d165}"])
    func combiningMarks(mark: String) throws {
        let escaped = mark.utf16.map { "\\u" + ("000" + String($0, radix: 16)).suffix(4) }.joined()
        for form in [mark, escaped] {
            let run = String(repeating: form, count: 64)
            _ = try parse("\"a" + run + "é" + run + "b" + run + "\\n" + run + "\"")
            #expect(throws: JSONValue.Malformed.self) { try parse("\"a" + run + mark + "\"") }
        }
        let written = JSONValue.string(String(repeating: mark, count: 200)).encoded()
        #expect(try JSONValue(written).string?.unicodeScalars.count == 203)
    }
}
