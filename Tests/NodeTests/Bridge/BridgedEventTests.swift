import JSON
import Testing

@testable import Bridge

@Suite("Events that cross a bridge")
struct BridgedEventTests {
    private static func value(_ text: String) throws -> JSONValue { try JSONValue(Array(text.utf8)) }

    @Test("are the same on every path, and never loop back")
    func ways() throws {
        let event = try Self.value(
            #"{"id":"i","topic":"t","data":{"seq":1},"timestamp":"then","origin":"n1","replica":"r","seq":7,"stamp":"s"}"#
        )
        let shared = try #require(BridgedEvent.make(of: event, from: "a", to: "b"))
        let wanted = #"{"id":"i","topic":"t","data":{"seq":1},"cell":{"name":"a","timestamp":"then"}}"#
        #expect(shared == (try Self.value(wanted)))
        // Add the fields that a node of cluster b adds when it stores the event.
        guard case .object(let members) = shared else { return }
        let stored = JSONValue.object(members + [("timestamp", "later"), ("origin", "n2"), ("seq", .number(3))])
        #expect(BridgedEvent.make(of: stored, from: "b", to: "c") == BridgedEvent.make(of: event, from: "a", to: "c"))
        #expect(BridgedEvent.make(of: stored, from: "b", to: "a") == nil)
    }

    @Test("mark the blobs that could not be copied, also inside a moved value")
    func missingBlobs() {
        let (kept, lost) = (
            "sha256:" + String(repeating: "a", count: 64), "sha256:" + String(repeating: "b", count: 64)
        )
        let event: JSONValue = ["data": ["$blob": .string(kept), "contains": [["$blob": .string(lost), "name": "a"]]]]
        #expect(event.referencedBlobs.map(\.digest) == [kept, lost])
        let marker: JSONValue = ["missing_blob": .string(lost), "reason": "gone", "name": "a"]
        let wanted: JSONValue = ["data": ["$blob": .string(kept), "contains": [marker]]]
        #expect(BridgedEvent.markingMissing([lost: "gone"], in: event) == wanted)
    }

    @Test("must match the bridge's own filter")
    func filtering() throws {
        let filter = BridgeFilter(topics: ["jobs.>", "a.*.c"], scopes: ["ui"])
        for text in [#"{"topic":"jobs.a.b"}"#, #"{"topic":"a.b.c"}"#, #"{"scope":"ui","topic":"pay"}"#] {
            let event = try Self.value(text)
            #expect(filter.includes(event), "\(text)")
        }
        for text in [
            #"{"topic":"jobs"}"#, #"{"topic":"a.b.c.d"}"#, #"{"topic":"ui"}"#, #"{"scope":"jobs.a"}"#,
            #"{"topic":"jobs.a","scope":"pay"}"#, #"{"topic":7}"#, "{}",
        ] {
            let event = try Self.value(text)
            #expect(!filter.includes(event), "\(text)")
        }
    }

    @Test("of a routing scope cross only if the filter names that scope")
    func routingScopes() throws {
        let event = try Self.value(#"{"scope":"paths.sums"}"#)
        #expect(!BridgeFilter(topics: [], scopes: [">", "*.sums"]).includes(event))
        #expect(BridgeFilter(topics: [], scopes: ["paths.>"]).includes(event))
    }
}
