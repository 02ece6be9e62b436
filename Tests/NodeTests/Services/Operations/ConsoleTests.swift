import CRDT
import Gossip
import JSON
import Testing

@testable import Console
@testable import Work

@Suite("The console's requests")
struct ConsoleTests {
    @Test("A cluster view crosses a link unchanged, and a frame of a later version is ignored")
    func frames() throws {
        let view = NodeView(read: 300, states: [(ReplicaID(1), .alive), (ReplicaID(2), .dead)])
        for frame in [ViewFrame.ask(about: [ReplicaID(7)]), .view(view)] {
            var bytes: [UInt8] = []
            frame.encode(into: &bytes)
            #expect(try ViewFrame(bytes.span.bytes) == frame)
            for end in 0..<bytes.count {
                #expect(throws: DecodeError.self) { try ViewFrame(Array(bytes[..<end]).span.bytes) }
            }
        }
        #expect(try ViewFrame([9, 1].span.bytes) == nil)
        var odd: [UInt8] = []
        ViewFrame.view(view).encode(into: &odd)
        odd[odd.count - 1] = 99
        #expect(throws: DecodeError.self) { try ViewFrame(odd.span.bytes) }
    }

    @Test("Every module that the page imports is served")
    func modules() {
        let imported = ConsolePage.modules.values.flatMap { source in
            String(decoding: source, as: UTF8.self).matches(of: /from "([^"]+)";/).map { String($0.1) }
        }
        #expect(Set(imported + ["./main.js"]) == Set(ConsolePage.modules.keys.map { "./\($0)" }))
    }
}

@Suite("Traces")
struct TraceTests {
    private func event(_ id: String, at ms: UInt64, below parents: [String] = []) throws -> TracedEvent {
        let parents = parents.map { JSONValue.string($0) }
        let event = JSONValue.object([
            ("id", .string(id)), ("type", .string("test")), ("scope", .string("a")), ("agent_id", .string("ada")),
            ("parent_ids", .array(parents)), ("payload", .number(1)),
        ])
        return try #require(TracedEvent(event, atMs: ms))
    }

    @Test("An event is nested under its first earlier parent, and its duration includes its descendants")
    func tree() throws {
        let events = [
            try event("a", at: 1_000, below: ["c"]), try event("b", at: 1_500, below: ["gone", "a"]),
            try event("c", at: 3_000, below: ["b"]),
        ]
        let root = try #require(TraceTree("t", events).json["root_node"])
        #expect(root["id"] == .string("a") && root["duration_ms"] == .number(2_000))
        let child = try #require(root["children"]?.elements?.first)
        #expect(child["id"] == .string("b") && child["children"]?.elements?.first?["id"] == .string("c"))
    }

    @Test("Several events without a parent get the trace as their root, and a long chain can still be parsed")
    func roots() throws {
        let two = TraceTree("t", [try event("a", at: 1), try event("b", at: 2)]).json
        #expect(two["root_node"]?["type"] == .string("trace") && two["root_node"]?["children"]?.elements?.count == 2)
        let chain = try (0..<1_000).map { try event("\($0)", at: UInt64($0), below: ["\(max($0, 1) - 1)"]) }
        #expect((try? JSONValue(TraceTree("t", chain).encoded())) != nil)
    }

    @Test("For OpenTelemetry, ids are hexadecimal digits and parents are named")
    func otlp() throws {
        let trace = "0190b5e2-7c1a-4d3e-9f00-000000000008"
        let tree = TraceTree(trace, [try event("a", at: 1), try event("b", at: 2, below: ["a"])])
        let spans = try #require(
            tree.resourceSpans.first?["scopeSpans"]?.elements?.first?["spans"]?.elements)
        #expect(spans.map { $0["traceId"] } == Array(repeating: .string("0190b5e27c1a4d3e9f00000000000008"), count: 2))
        #expect(spans[1]["parentSpanId"] == spans[0]["spanId"] && spans[0]["parentSpanId"] == .string(""))
        #expect(spans[1]["startTimeUnixNano"] == .string("2000000"))
    }
}
