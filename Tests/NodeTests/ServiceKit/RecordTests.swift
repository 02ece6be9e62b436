import JSON
import Testing

private struct Limits: JSONRecord, Equatable {
    var least = 0, most = 10

    static let fields: [JSONField<Self>] = [.field("least", \.least, .count), .field("most", \.most, .count)]

    func validate() throws(NodeError) { if least > most { throw .invalid(field: "least", "is above most") } }
}

private struct Order: JSONRecord, Equatable {
    var id: Name = ""
    var tags: [Name] = []
    var note: String??
    var limits = Limits()
    var parts: [Limits] = []

    static let fields: [JSONField<Self>] = [
        .required("id", \.id, .name), .field("tags", \.tags, .list(of: .name, count: 0...2)),
        .field("note", \.note, .optional(.nullable(.text))), .inline(\.limits), .field("parts", \.parts, .record),
    ]
}

/// Every field can be left out, and `doubled` is not a stored property.
private struct Sparse: JSONRecord {
    var first: JSONValue?, limits = Limits(), half = 0
    var doubled: Int {
        get { 2 * half }
        set { half = newValue / 2 }
    }

    static let fields: [JSONField<Self>] = [
        .ifSet("first", \.first, .json), .inline(\.limits).omitting(json: "0"),
        .field("doubled", \.doubled, .count).omitting(json: "0"),
    ]
}

private struct Wrapper<Inner: JSONRecord>: JSONRecord {
    var inner = Inner()

    static var fields: [JSONField<Self>] { [.inline(\.inner)] }
}

private func order(_ text: String, _ strictness: Strictness = .strict) throws -> Order {
    try Order(json: JSONValue(Array(text.utf8)), strictness)
}

@Suite("Records")
struct RecordTests {
    @Test(
        "An error names the path of the invalid field",
        arguments: [
            ("{}", "id: required, a string of 1 to 1024 bytes"),
            (#"{"id":null}"#, "id: required, a string of 1 to 1024 bytes"),
            (#"{"id":7}"#, "id: expected a string of 1 to 1024 bytes, found the number 7"),
            (#"{"id":"a","id":"b"}"#, "id: appears twice; send it once"),
            (#"{"id":"a","tag":null}"#, "tag: unknown field; the known ones are id, tags, note, least, most, parts"),
            (#"{"id":"a","tags":["b",""]}"#, #"tags[1]: expected a string of 1 to 1024 bytes, found """#),
            (#"{"id":"a","tags":[1,2,3]}"#, "tags: expected an array of at most 2 values, found an array of 3 values"),
            (#"{"id":"a","least":11}"#, "least: is above most"),
            (
                #"{"id":"a","parts":[{"most":1.5}]}"#,
                "parts[0].most: expected a whole number of at least 0, found the number 1.5"
            ),
            (#"{"id":"a","parts":[{},{"mots":1}]}"#, "parts[1].mots: unknown field; the known ones are least, most"),
        ])
    func errors(text: String, problem: String) {
        #expect(#expect(throws: NodeError.self) { try order(text) }?.problem == problem)
    }

    @Test(
        "A patch distinguishes a missing field from null, also after encoding and decoding",
        arguments: ["", #","note":null"#, #","note":"x""#])
    func patches(note: String) throws {
        let read = try order(#"{"id":"a"\#(note)}"#)
        #expect(read.note == (note.isEmpty ? nil : note.contains("null") ? .some(nil) : "x"))
        #expect(try Order(json: read.json) == read)
    }

    @Test("A stored value may have unknown fields, and one of another shape is an error")
    func stored() throws {
        #expect(try order(#"{"id":"a","later":1,"least":11}"#, .stored).limits.least == 11)
        let error = #expect(throws: NodeError.self) { try Order.jsonType.read(stored: Array("[]".utf8), at: "terms") }
        #expect(error?.code == .unreadableValue)
    }

    @Test(
        "An omitted field leaves no key and no comma, wherever it is",
        arguments: [
            #"{"most":0}"#: "{}", #"{"first":null,"most":0,"doubled":4}"#: #"{"doubled":4}"#,
            #"{"first":[],"least":0}"#: #"{"first":[],"most":10}"#,
        ])
    func omitted(text: String, written: String) throws {
        #expect(try Sparse(json: JSONValue(Array(text.utf8))).encoded() == Array(written.utf8))
        #expect(Sparse(first: .some(.null)).encoded() == Array(#"{"most":10}"#.utf8))
    }

    @Test("Each specialization of a generic record has its own fields")
    func genericRecords() {
        #expect(Wrapper<Limits>().encoded() == Limits().encoded())
        #expect(Wrapper<Order>().encoded() == Order().encoded())
    }

    @Test("Parameters are read from their text, and the body cannot override them")
    func parameters() throws {
        var given = RequestParameters()
        (given.path, given.query) = (["id": "a"], ["tags": "b,c", "most": "3"])
        let read = try RequestLayout<Order>(pathNames: ["id"], hasBody: false).read(given, body: RawSpan(), .strict)
        #expect(read == Order(id: "a", tags: ["b", "c"], limits: Limits(most: 3)))
        let body = Array(#"{"id":"b"}"#.utf8)
        #expect(throws: NodeError.self) {
            try RequestLayout<Order>(pathNames: ["id"], hasBody: true).read(given, body: body.span.bytes, .strict)
        }
    }

    @Test("Names that look alike are different")
    func names() {
        let (composed, decomposed) = (Name("ren\u{e9}"), Name("rene\u{301}"))
        #expect(composed.text == decomposed.text)
        #expect(Set([composed, decomposed]).count == 2)
        #expect(decomposed < composed)
    }
}
