import JSON
import Testing

@Suite("Payload schemas")
struct PayloadSchemaTests {
    private static func value(_ text: String) throws -> JSONValue { try JSONValue(Array(text.utf8)) }

    @Test(
        arguments: [
            (#"{"type":"integer"}"#, "3.0", nil), (#"{"type":"integer"}"#, "3.5", "must be integer"),
            (#"{"type":["string","null"]}"#, "1", "must be string or null"),
            (#"{"enum":[1,"a",{"b":[2]}]}"#, #"{"b":[2.0]}"#, nil), (#"{"const":1}"#, "2", "must be 1"),
            (#"{"properties":{"a":{"minimum":2}}}"#, #"{"a":1,"b":0}"#, "a must satisfy minimum 2"),
            (#"{"required":["a","b"]}"#, #"{"a":1}"#, "b is required"),
            (#"{"properties":{"a":true},"additionalProperties":false}"#, #"{"a":1,"b":0}"#, "b is not allowed"),
            (#"{"items":{"maxLength":2}}"#, #"["ab","é","abc"]"#, "[2] is longer than 2"),
            (#"{"prefixItems":[{"type":"null"}],"items":{"type":"string"}}"#, #"[null,"a",1]"#, "[2] must be string"),
            (#"{"uniqueItems":true}"#, "[1,2,1]", "has a duplicate element"),
            (#"{"oneOf":[{"minimum":1},{"maximum":5}]}"#, "3", "exactly one"),
            (#"{"not":{"type":"string"}}"#, "\"a\"", "must not match"),
            (#"{"not":{"required":["a"]}}"#, #"{"$blob":"sha256:0","encoding":"json"}"#, "it is stored in a blob"),
            (#"{"required":["a"]}"#, #"{"a":{"$blob":"sha256:0","encoding":"json"}}"#, nil),
            (#"{"required":["$blob"]}"#, #"{"$blob":"sha256:0"}"#, nil),
            (
                ##"{"$defs":{"n":{"properties":{"next":{"$ref":"#/$defs/n"}},"required":["id"]}},"$ref":"#/$defs/n"}"##,
                #"{"id":1,"next":{"id":2,"next":{}}}"#, "next.next.id is required"
            ),
        ] as [(String, String, String?)])
    func checks(schema: String, value: String, problem: String?) throws {
        let found = try PayloadSchema(Self.value(schema)).problem(in: Self.value(value), within: Meter())
        #expect(problem.map { found?.contains($0) ?? false } ?? (found == nil), "\(found ?? "fits")")
    }

    @Test("A schema that nodes cannot fully check is refused")
    func unknown() throws {
        for schema in [#"{"items":{"pattern":"x+"}}"#, #"{"$ref":"other.json"}"#, #"{"type":"text"}"#, "3"] {
            #expect(throws: NodeError.self) { try PayloadSchema(Self.value(schema)) }
        }
    }

    @Test("A validation that would never end or take too long is refused")
    func endless() throws {
        let loop = try PayloadSchema(Self.value(##"{"$ref":"#"}"##))
        #expect(throws: NodeError.self) { try loop.problem(in: .null, within: Meter()) }
        let negated = try PayloadSchema(
            Self.value(##"{"$defs":{"a":{"$ref":"#/$defs/a"}},"not":{"$ref":"#/$defs/a"}}"##))
        #expect(throws: NodeError.self) { try negated.problem(in: .null, within: Meter()) }
        let words = (0..<5_000).map { "\"word \($0)\"" }.joined(separator: ",")
        let many = try PayloadSchema(Self.value("{\"items\":{\"enum\":[\(words)]}}"))
        let list = try Self.value("[" + Array(repeating: "\"word 4999\"", count: 5_000).joined(separator: ",") + "]")
        #expect(throws: NodeError.self) { try many.problem(in: list, within: Meter()) }
    }
}
