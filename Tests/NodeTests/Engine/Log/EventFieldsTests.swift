import CRDT
import Foundation
import Gossip
import Testing

@testable import Engine
@testable import JSON

@Suite("The scan of a client's event")
struct EventFieldsTests {
    private static func object(_ members: [String]) -> [UInt8] { Array("{\(members.joined(separator: ","))}".utf8) }

    /// The fields as a plain scan of the object finds them, or its error.
    private static func plainScan(_ text: [UInt8]) -> Result<[String: JSONScanner.Value], NodeError> {
        var fields: [String: JSONScanner.Value] = [:]
        return Result { () throws(NodeError) in
            try JSONScanner.oneObject(text.span.bytes, "an event") { (scanner, key) throws(JSONError) in
                let value = try scanner.value(text.span.bytes)
                guard fields.updateValue(value, forKey: JSONText.text(key, text.span.bytes)) == nil else {
                    throw JSONError.twice(key)
                }
            }
            return fields
        }
    }

    private static func named(_ fields: BusFields, _ text: [UInt8]) -> [String: JSONScanner.Value] {
        var found: [String: JSONScanner.Value] = [:]
        for name in BusField.allCases { found["\(name.word)"] = fields[name] }
        for (key, value) in fields.extras { found[JSONText.text(key, text.span.bytes)] = value }
        return found
    }

    @Test("finds the kind and all fields in any order, also if the first keys suggest the other kind")
    func kinds() throws {
        let members = [
            #""topic":"a""#, #""scope":"s""#, #" "data": {}"#, #""agent_id":"ada""#, #""t\u0079pe" :"t""#,
            #""payload":{"value":1}"#, #""source":"ada""#, #""mine":[1]"#,
        ]
        var rng = SeededRandom(seed: 3)
        for _ in 0..<500 {
            let text = Self.object(Array(members.shuffled(using: &rng).prefix(Int(rng.below(9)))))
            let expected = try Self.plainScan(text).get()
            var fields = EventFields()
            try fields.read(text.span.bytes)
            let isBus = fields.isBus
            var found = isBus ? Self.named(fields.bus, text) : [:]
            if !isBus {
                for name in SEMPFields.Name.allCases { found["\(name.word)"] = fields.semp[name] }
                for (key, value) in fields.semp.extras { found[JSONText.text(key, text.span.bytes)] = value }
            }
            #expect(isBus == (expected["topic"] != nil && expected["scope"] == nil))
            #expect(found == expected, "\(String(decoding: text, as: UTF8.self))")
        }
    }

    @Test("does not apply the rules of a SEMP payload to a bus event")
    func foreignPayload() throws {
        let text = Self.object([#""agent_id":"a""#, #""payload":{"value":1,"value":2}"#, #""topic":"a""#])
        var fields = EventFields()
        try fields.read(text.span.bytes)
        let isBus = fields.isBus
        #expect(isBus)
    }

    @Test("of a bus event agrees with a plain scan, for any changed byte, truncation or repeated field")
    func damaged() {
        func compare(_ text: [UInt8]) {
            let found = Result { () throws(NodeError) in Self.named(try BusFields(text.span.bytes), text) }
            #expect(found == Self.plainScan(text), "\(String(decoding: text, as: UTF8.self))")
        }
        let members = BusField.allCases.map { #""\#($0.word)":"x""# }
        for whole in [Self.object(members), Self.object(members.reversed().map { " " + $0 })] {
            for at in whole.indices {
                compare(Array(whole[..<at]))
                for byte in #" ",:}\x"#.utf8 { compare(whole[..<at] + [byte] + whole[(at + 1)...]) }
            }
        }
        for member in members { compare(Self.object(members + [member])) }
    }

    @Test(
        "keeps a valid traceparent in the form of version 0",
        arguments: [
            ("00-T-S-01", "00-T-S-01"), ("00-T-S-fe", "00-T-S-00"), ("00-T-S-0b", "00-T-S-01"),
            ("01-T-S-01-more", "00-T-S-01"), ("00-T-S-01-more", nil), ("01-T-S-011", nil), ("ff-T-S-01", nil),
            ("00-T-S-0A", nil), ("00-T-S-1", nil), ("00-S-T-01", nil), ("00-T-0000000000000000-01", nil),
        ] as [(String, String?)])
    func traceparent(_ header: String, _ expected: String?) {
        func filled(_ text: String) -> String {
            text.replacing("T", with: "4bf92f3577b34da6a3ce929d0e0e4736").replacing("S", with: "00f067aa0ba902b7")
        }
        #expect(TraceContext.normalized(filled(header)) == expected.map { Array(filled($0).utf8) })
    }

    @Test("on /ws includes the event wherever it is in the command, and the confirmation names it")
    func command() {
        var world = NodeWorld(clocksAheadMs: [0])
        world.open(1, at: 0)
        let event = #"{"id":"\#(id(1))","topic":"a","type":"t","source":"s"}"#
        world.sendText(1, #"{"event": \#(event), "ref": [1, 2], "type": "publish"}"#, to: 0)
        // A repeated key replaces the earlier one, and a repeated event is confirmed again.
        world.sendText(1, #"{"type":"publish","event":{"topic":"b"},"event":\#(event),"ack":"mem:1"}"#, to: 0)
        let replies = world.messages(1, at: 0)
        #expect(replies.map { $0["id"] as? String } == [id(1), id(1)])
        #expect(replies.first?["ref"] as? [Int] == [1, 2] && replies.last?["ack"] as? String == "mem:1")
    }
}
