import CRDT
import Gossip
import Soak
import Testing
@testable import Events
@testable import Graph

@testable import Chats
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import Queues
@testable import ServiceKit

@Suite("The parsed view of an event")
struct EventViewTests {
    /// A random JSON string, with varying escapes.
    private static func text(_ rng: inout SeededRandom) -> String {
        let pieces = [
            "a", "ü", "😀", #"\u0061"#, #"\""#, #"\\"#, #"\n"#, #"\ud83d\ude00"#, #"\u0000"#, "/", #"\/"#, " ", "{", "]",
            ":", "0",
        ]
        return (0...rng.below(6)).map { _ in pieces[Int(rng.below(UInt64(pieces.count)))] }.joined()
    }

    private static func value(_ rng: inout SeededRandom, depth: Int = 0) -> String {
        let space = rng.below(3) == 0 ? " " : ""
        switch rng.below(depth > 3 ? 4 : 6) {
        case 0: return "\"\(text(&rng))\""
        case 1: return ["0", "-1.50", "2e3", "0.1", "12345678901234567"][Int(rng.below(5))]
        case 2: return "null"
        case 3: return "true"
        case 4:
            return "[\(space)"
                + (0..<rng.below(3)).map { _ in value(&rng, depth: depth + 1) }.joined(separator: "\(space),") + "]"
        default:
            return "{"
                + (0..<rng.below(3)).map { "\"k\($0)\(text(&rng))\"\(space):\(value(&rng, depth: depth + 1))" }
                .joined(separator: ",\(space)") + "\(space)}"
        }
    }

    private static func event(_ rng: inout SeededRandom) -> String {
        let type = SEMPType.allCases[Int(rng.below(5))]
        var payload = ["\"value\":\(rng.below(2) == 0 ? "-" : "")0.\(rng.below(1_000))"]
        if rng.below(2) == 0 { payload.append("\"pattern\":\"\(text(&rng))\"") }
        if rng.below(2) == 0 { payload.append("\"action\" : \"\(text(&rng))\"") }
        if rng.below(3) == 0 { payload.append("\"\(rng.below(2) == 0 ? "α" : "alpha")\":1.\(rng.below(10))") }
        payload.append("\"more\":\(value(&rng))")
        var members = [
            "\"type\":\"\(type.word)\"", "\"scope\":\"\(text(&rng))\"", "\"trace_id\":\"\(text(&rng))\"",
            "\"agent_id\":\"\(text(&rng))\"",
            "\"payload\":{\(payload.shuffled(using: &rng).joined(separator: " , "))}",
        ]
        if rng.below(2) == 0 {
            members.append("\"parent_ids\" : [\"\(text(&rng))\", \"\(id(Int(rng.below(99))))\"]")
        }
        if rng.below(2) == 0 { members.append("\"timestamp\":\(value(&rng))") }
        for i in 0..<rng.below(4) { members.append("\"x\(i)\(text(&rng))\":\(value(&rng))") }
        return "{" + members.shuffled(using: &rng).joined(separator: ",\n") + "}"
    }

    @Test(
        "is the same when the event is written and when it is read back",
        arguments: 1...Soak.share(1, of: 4) as ClosedRange<UInt64>)
    func rendered(seed: UInt64) throws {
        var rng = SeededRandom(seed: seed)
        for _ in 0..<1_000 {
            let body = Array(Self.event(&rng).utf8)
            let draft = try SEMPDraft(SEMPFields(body.span.bytes), body.span.bytes)
            let signals =
                (draft.pattern.map { [JSONText.canonical($0, body.span.bytes)] } ?? [])
                + (rng.below(2) == 0 ? [Array("more \\\"text".utf8)] : [])
            let stamp = HybridTimestamp(milliseconds: rng.below(1 << 42), counter: 7, replica: ReplicaID(rng.next()))
            let acceptance = Acceptance(
                stamp: stamp, sequence: 1 + rng.below(1_000),
                opening: Acceptance.Opening(stamp, wallMs: stamp.milliseconds, origin: JSONText.canonical("n\"0")),
                signals: signals)
            var out: [UInt8] = []
            let view = draft.render(
                body.span.bytes, id: UUID(random: rng.next(), rng.next()), accepted: acceptance, into: &out)
            let json = String(decoding: out, as: UTF8.self)
            #expect(EventView(out.span.bytes) == view, "\(json)")
            #expect(json.utf8.count == out.count, "it is valid UTF-8")
            var touched: [[UInt8]] = []
            view.eachPattern(out.span.bytes) { touched.append($0.withUnsafeBytes { Array($0) }) }
            #expect(touched == signals)

            // Posting the event from the response again must yield the client's original fields.
            let again = try SEMPDraft(SEMPFields(out.span.bytes), out.span.bytes)
            var second: [UInt8] = []
            _ = again.render(out.span.bytes, id: view.id, accepted: acceptance, into: &second)
            #expect(second == out)
        }
    }

    private static let members = [
        #""id":"\#(NodeTests.id(1))""#, #""type":"test""#, #""scope":"s""#, #""trace_id":"t""#, #""agent_id":"a""#,
        #""payload":{}"#,
        #""timestamp":"x""#, #""signals":[]"#,
    ]

    @Test("is nil if a field is missing or invalid")
    func malformed() {
        func view(_ members: [String]) -> EventView? {
            EventView(Array("{\(members.joined(separator: ","))}".utf8).span.bytes)
        }
        #expect(view(Self.members) != nil)
        for i in Self.members.indices where i != 5 {
            var fewer = Self.members
            fewer.remove(at: i)
            #expect(view(fewer) == nil, "without \(Self.members[i])")
        }
        for (i, other) in [
            (0, #""id":7"#), (0, #""id":"x""#), (1, #""type":"joke""#), (1, #""type":1"#), (2, #""scope":{}"#),
            (7, #""signals":{}"#),
            (0, #""id":"\#(id(1))","id":1"#),
        ] {
            var changed = Self.members
            changed[i] = other
            #expect(view(changed) == nil, "\(other)")
        }
        for text in ["", "[]", "{", "7"] { #expect(EventView(Array(text.utf8).span.bytes) == nil) }
    }

    @Test("finds the same fields as an order-independent scan, for any changed byte or truncation")
    func expectedKeys() {
        let stored = SEMPFields.Name.allCases.map { name in
            let values: [SEMPFields.Name: String] = [.parentIDs: #"["p"]"#, .payload: #"{"v":1}"#, .seq: "7"]
            return "\"\(name.word)\":\(values[name] ?? #""x""#)"
        }
        for separator in [",", ", "] {
            let whole = Array("{\(stored.joined(separator: separator))}".utf8)
            for at in whole.indices {
                Self.compareScans(Array(whole[..<at]))
                for byte in #" ",:}\x"#.utf8 { Self.compareScans(whole[..<at] + [byte] + whole[(at + 1)...]) }
            }
        }
        for member in stored {
            let twice = Array("{\(stored.joined(separator: ",")),\(member)}".utf8)
            #expect(throws: NodeError.self) { _ = try SEMPFields(twice.span.bytes) }
        }
    }

    private static func compareScans(_ text: [UInt8]) {
        var (expected, found) = ([String: JSONScanner.Value](), [String: JSONScanner.Value]())
        var (expectedError, foundError) = ("", "")
        do throws(NodeError) {
            var members: [String: JSONScanner.Value] = [:]
            try JSONScanner.oneObject(text.span.bytes, "an event") { (scanner, key) throws(JSONError) in
                members[JSONText.text(key, text.span.bytes)] = try scanner.value(text.span.bytes)
            }
            expected = members
        } catch { expectedError = error.message }
        do throws(NodeError) {
            let fields = try SEMPFields(text.span.bytes)
            for name in SEMPFields.Name.allCases { found["\(name.word)"] = fields[name] }
            for (key, value) in fields.extras { found[JSONText.text(key, text.span.bytes)] = value }
        } catch { foundError = error.message }
        #expect(found == expected && foundError == expectedError, "\(String(decoding: text, as: UTF8.self))")
    }

    @Test("never crashes a node, for any order of the fields")
    func anyOrder() {
        var rng = SeededRandom(seed: 9)
        for _ in 0..<500 {
            let json = "{\(Self.members.shuffled(using: &rng).joined(separator: ","))}"
            guard let view = EventView(Array(json.utf8).span.bytes) else { continue }
            #expect(view.content.upperBound <= json.utf8.count)
        }
    }
}

@Suite("Entries from peers")
struct PeerEntryTests {
    /// A frame with one entry of log 0xbb, as a peer would send it.
    private static func frame(_ kind: EntryKind, sequence: UInt64, body: [UInt8]) -> [UInt8] {
        var entry: [UInt8] = []
        entry.append(kind.rawValue)
        entry.append(littleEndian: NodeWorld.startMs << 16 + sequence)
        entry.append(varint: 0)
        entry += body
        var rest: [UInt8] = [3, 0]
        rest.append(replica: ReplicaID(0xbb))
        rest.append(varint: sequence)
        rest.append(1)
        rest.append(varint: UInt64(entry.count))
        rest += entry
        var frame: [UInt8] = []
        frame.append(littleEndian: UInt32(truncatingIfNeeded: XXH64.hash(rest.span.bytes)))
        return frame + rest
    }

    @Test("that are invalid events or puts, or of an unknown kind, are skipped, and the node continues")
    func malformed() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.checksResponses = false
        let link = world.link(0, 1)
        world.open(1, at: 0)
        let bodies: [(EntryKind, String)] = [
            (.sempEvent, ""), (.sempEvent, "{}"), (.sempEvent, "\u{0}"),
            (
                .sempEvent,
                #"{"timestamp":"x","type":"test","scope":"s","trace_id":"t","agent_id":"a","payload":{},"signals":[],"id":"\#(id(1))"}"#
            ),
            (.put, ""), (.put, "\u{1}"), (.put, "\u{1}n\u{1}\u{9}"), (EntryKind(rawValue: 60), "later"),
            (
                .sempEvent,
                #"{"id":"\#(id(2))","type":"test","scope":"s","trace_id":"t","agent_id":"a","payload":{},"timestamp":"x","signals":["p",7]}"#
            ),
        ]
        for (i, (kind, body)) in bodies.enumerated() {
            world.feed(.linkFrame(link), Self.frame(kind, sequence: UInt64(i + 1), body: Array(body.utf8)), to: 0)
        }
        #expect(
            world.nodes[0].engine.kernel.cluster.log.head(of: ReplicaID(0xbb)) == UInt64(bodies.count),
            "each is kept and handed on")
        #expect(world.nodes[0].engine.kernel.counters.malformedEvents == 4)
        #expect(world.nodes[0].engine.kernel.counters.malformedPuts == 3)
        #expect(world.send(0, .get("/api/events?limit=9")).list.count == 1)
        #expect(world.delivered(1, at: 0) == [id(2)])
        #expect(world.strengths(0) == ["s/p": 0.3])
    }

    @Test(
        "cannot crash the node, however their bytes are changed",
        arguments: 1...Soak.share(1, of: 4) as ClosedRange<UInt64>)
    func mutations(seed: UInt64) {
        var rng = SeededRandom(seed: seed)
        let samples: [(EntryKind, [UInt8])] = [
            (
                .sempEvent,
                Array(
                    #"{"id":"\#(id(1))","type":"reward","scope":"s","trace_id":"t","agent_id":"a","parent_ids":["\#(id(2))"],"payload":{"value":0.5,"α":2},"x":"\u00e9","timestamp":"x","signals":["p","\u0071"]}"#
                        .utf8)
            ),
            (.put, Array("\u{6}node/1\u{3}\u{0}\u{2}\u{1}a\u{1}b\u{3}\u{1}c".utf8)),
        ]
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.checksResponses = false
        let link = world.link(0, 1)
        world.open(1, at: 0)
        for sequence in 1...5_000 as ClosedRange<UInt64> {
            var (kind, body) = samples[Int(rng.below(2))]
            for _ in 0...rng.below(3) where !body.isEmpty {
                let at = Int(rng.below(UInt64(body.count)))
                switch rng.below(4) {
                case 0: body[at] = UInt8(truncatingIfNeeded: rng.next())
                case 1: body.remove(at: at)
                case 2: body.insert(UInt8(truncatingIfNeeded: rng.next()), at: at)
                default: body.removeSubrange(at..<min(body.count, at + Int(rng.below(9))))
                }
            }
            world.feed(.linkFrame(link), Self.frame(kind, sequence: sequence, body: body), to: 0)
        }
        #expect(world.nodes[0].engine.kernel.cluster.log.head(of: ReplicaID(0xbb)) == 5_000)
        #expect(world.nodes[0].engine.kernel.counters.malformedEvents > 100)
        #expect(world.send(0, .get("/api/events?limit=10000")).status == 200)
        #expect(world.send(0, .get("/api/graph/nodes?limit=10000")).status == 200)
    }
}
