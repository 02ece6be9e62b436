import JSON
import ServiceKit
import Testing

@Suite("Blobs in the messages of adapters")
struct ExchangeFileTests {
    private let moved: JSONValue = [
        "$blob": .string("sha256:" + String(repeating: "a", count: 64)), "size": .number(1), "encoding": "json",
    ]

    /// Resolves a value at a node that gives the same response for every blob.
    private func resolve(_ value: JSONValue, status: Int = 200, _ content: [UInt8]) -> (value: JSONValue?, reads: Int) {
        var (step, reads) = (ExchangeStep.resolve(value, within: 100_000) { .end($0) }, 0)
        var response = APIResponse(status: status, body: .null, atMs: 0)
        response.bytes = content
        while case .ask(_, let then) = step, reads < 1_000 { (step, reads) = (then([response]), reads + 1) }
        guard case .end(let ending) = step else { return (nil, reads) }
        return (ending.body, reads)
    }

    @Test("Repeated references with a false size cannot exceed the budget")
    func budget() {
        let text = JSONValue.string(String(repeating: "x", count: 40_000))
        let found = resolve(.array(Array(repeating: moved, count: 50)), text.encoded())
        #expect(found.reads == 3 && found.value?.blobReferences.count == 48)
        #expect(found.value?.elements?.first == text)
    }

    @Test("A blob that is missing, not JSON or nested too deeply stays a reference")
    func unreadable() {
        #expect(resolve(moved, status: 404, []).value == moved)
        #expect(resolve(moved, [0xff]).value == moved)
        #expect(resolve(moved, moved.encoded()).reads == BlobReference.maximumDepth)
    }
}
