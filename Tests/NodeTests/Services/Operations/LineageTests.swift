import CRDT
import Gossip
import JSON
import Testing

@testable import Access
@testable import Engine
@testable import NodeCore
@testable import ServiceKit

@Suite("The parents of tokens")
struct LineageTests {
    /// Targets with implied grants or reserved names, and the segments that matter for them.
    private static let families: [(kind: Grant.Kind, verbs: [Grant.Verb], words: [String])] = [
        (.task, [.read, .use, .write, .define, .start, .work], ["a", "b"]),
        (.context, [.read, .write], ["agent", "a"]),
        (.scope, [.write, .relay], ["paths", "a"]),
        (.cluster, [.read, .write, .manage], ["access", "tokens", "secrets"]),
    ]

    @Test("An intersection allows a name exactly if both sides do, also after forwarding", arguments: 0..<4)
    func intersection(family: Int) throws {
        let (kind, verbs, words) = Self.families[family]
        var random = SeededRandom(seed: UInt64(family))
        func pick<Value>(_ values: [Value]) -> Value { values.randomElement(using: &random)! }
        func randomGrants() throws -> Grants {
            var grants: [Grant] = []
            for _ in 0..<pick([1, 2, 4, 6]) {
                let head = (0..<pick([0, 0, 1, 2])).map { _ in pick(words + ["*"]) }
                let pattern = (head + [pick(words + ["*", ">", ">"])]).joined(separator: ".")
                grants.append(try Grant("\(pick(["", "", "", "", "not "]))\(pick(verbs)) \(kind) \(pattern)"))
            }
            return Grants(grants)
        }
        let pairs = words.flatMap { first in words.map { "\(first).\($0)" } }
        let names = (words + pairs + pairs.map { $0 + ".c" }).map { JSONText.canonical($0) }
        var allowed = 0
        for _ in 0..<1_000 {
            let sides = [try randomGrants(), try randomGrants(), try randomGrants()].prefix(pick([2, 2, 3]))
            var common = sides[0]
            for side in sides.dropFirst() { common = try #require(common.intersection(side)) }
            // A forwarded request carries only the list.
            common = Grants(common.all)
            for verb in verbs {
                for name in names {
                    let expected = sides.allSatisfy { $0.allows(verb, kind, name.span.bytes) }
                    let found = common.allows(verb, kind, name.span.bytes)
                    try #require(
                        found == expected, "\(verb) \(String(decoding: name, as: UTF8.self)) in \(sides.map(\.all))")
                    if found { allowed += 1 }
                }
            }
        }
        #expect(allowed > 100)
    }

    @Test("A token whose parent has not arrived is told to retry, and has ended if the parent stays away for a week")
    func missingParent() {
        var world = NodeWorld()
        let digest = [UInt8](repeating: 7, count: 32)
        func store(_ id: Name, parent: String?) {
            var changes: [DocumentMap.Change] = [
                .create, Token.Field.subject.set(id), .set(field: Token.Field.digest, value: digest),
                Token.Field.roles.set(["agent"]), Token.Field.created.set(NodeWorld.startMs),
            ]
            if let parent {
                changes.append(.set(field: "parent", value: Array(#"{"type":"token","id":"\#(parent)"}"#.utf8)))
            }
            world.put(Token.document(id), changes, at: 0)
        }
        func use(_ id: String) -> TestResponse {
            let credential = Credential(nil, .token(id, digest: digest))
            return world.feed(.request(RequestID(1), .get("/api/access/me"), by: credential), [], to: 0)!
        }
        store("early", parent: "late")
        store("orphan", parent: "deleted")
        #expect(use("early").status == 503 && use("orphan").status == 503)
        store("late", parent: nil)
        #expect(use("early").status == 200)
        world.tick(0, afterMs: 8 * 86_400_000)
        #expect(use("orphan").message.contains("its ancestor deleted no longer exists"))
    }
}
