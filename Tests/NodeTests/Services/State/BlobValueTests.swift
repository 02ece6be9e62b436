import Testing

@testable import JSON
@testable import Work

@Suite("Values with references to blobs")
struct BlobValueTests {
    private let moved: JSONValue = ["$blob": "sha256:1", "size": .number(9), "encoding": "json"]
    private let file: JSONValue = ["$blob": "sha256:2", "name": "a.png"]

    private func render(_ template: String) throws -> JSONValue {
        let names: [String: JSONValue] = ["input": ["big": moved, "file": file], "write": ["output": moved]]
        return try Template(.string(template)).render(in: Scope(fuel: Fuel()) { names[$0] })
    }

    @Test("An expression passes a reference on, and reads the name of a file")
    func passing() throws {
        #expect(try render("{{[write.output, input.file]}}") == [moved, file])
        #expect(try render("see {{input.file.name}}") == "see a.png")
        #expect(try render("{{input.big != null && has(input.big)}}") == .bool(true))
    }

    @Test(
        "Every use of a blob's contents is an error",
        arguments: [
            "{{input.big.size}}", "{{input.big?.x}}", "{{input.big[?0]}}", "{{has(input.big.x)}}", "{{write?.x}}",
            "{{size(input.big)}}", "{{'x' in input.big}}", "{{input.big != input}}", "{{input.file.text}}",
            "see {{input.big}}", "see {{input}}",
        ])
    func lookingInside(template: String) {
        #expect { try render(template) } throws: { ($0 as? NodeError)?.message.contains("refers to a blob") == true }
    }

    @Test("A patch replaces a reference whole, and cannot change a part of it")
    func patches() throws {
        let value: JSONValue = ["a": moved]
        #expect(try value.patched(with: ["a": file]) == ["a": file])
        #expect(try value.patched(with: ["b": "new"]) == ["a": moved, "b": "new"])
        #expect(throws: NodeError.self) { try value.patched(with: ["a": ["x": "new"]]) }
    }

    @Test("A description refers to no blob, not even a nested one")
    func descriptions() {
        let value: JSONValue = ["$blob": "sha256:1", "contains": [file]]
        #expect(
            value.describingBlobs == ["digest": "sha256:1", "contains": [["digest": "sha256:2", "name": "a.png"]]])
    }
}
