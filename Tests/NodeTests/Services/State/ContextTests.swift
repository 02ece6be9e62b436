import Foundation
import Gossip
import Testing

@testable import Context
@testable import Engine
@testable import Events
@testable import JSON
@testable import NodeCore
@testable import ServiceKit

extension NodeWorld {
    fileprivate mutating func set(
        _ i: Int, _ key: String, _ value: String, in namespace: String = "global", by agent: Name? = "ada"
    ) -> TestResponse {
        send(i, .put("/api/context/\(namespace)/\(key)"), by: agent, #"{"value":\#(value)}"#)
    }

    fileprivate mutating func get(_ i: Int, _ key: String, in namespace: String = "global") -> TestResponse {
        send(i, .get("/api/context/\(namespace)/\(key)"))
    }

    fileprivate mutating func keys(
        _ i: Int, in namespace: String = "global", cursor: String? = nil, limit: Int = 100
    ) -> [String] {
        send(i, .get("/api/context/\(namespace)?values=false", query: ["cursor": cursor, "limit": limit])).list
            .compactMap {
                $0["key"] as? String
            }
    }

    fileprivate mutating func changes(
        _ i: Int, of key: String? = nil, in namespace: String = "global", limit: Int = 100, cursor: String? = nil
    ) -> [[String: Any]] {
        send(i, .get("/api/context/\(namespace)/history", query: ["key": key, "limit": limit, "cursor": cursor])).list
    }
}

@Suite("Shared context")
struct ContextTests {
    private var world = NodeWorld.linked(2)

    /// Advances the clock, so that the next write has a later stamp.
    private mutating func advanceStamp() {
        world.deliver()
        world.now = world.now.advanced(milliseconds: 1)
    }

    @Test("is searched by the words of names and current values, best match first")
    func search() {
        var world = NodeWorld.linked(2)
        _ = world.set(0, "colour-of-sky", "\"blue\"")
        _ = world.set(0, "sea", "{\"looks\":[\"Blue\",\"deep blue\"]}")
        _ = world.set(0, "grass", "\"green\"")
        func find(_ i: Int, _ words: String) -> [String?] {
            let request = Request.get("/api/context/global?limit=10&values=true", query: ["q": words])
            return world.send(i, request).list.map { $0["key"] as? String }
        }
        world.deliver()
        for i in 0..<2 {
            #expect(Set(find(i, "blue")) == ["sea", "colour-of-sky"])
            #expect(find(i, "Sky") == ["colour-of-sky"] && find(i, "green blue grass").first == "grass")
            #expect(find(i, "red").isEmpty)
        }
        _ = world.set(1, "grass", "\"red\"")
        _ = world.send(1, .delete("/api/context/global/sea"), by: "ada")
        world.deliver()
        for i in 0..<2 { #expect(find(i, "red") == ["grass"] && find(i, "deep").isEmpty && find(i, "green").isEmpty) }
    }

    @Test("is set, patched and deleted at any node, and is returned byte for byte")
    mutating func life() {
        let made = world.set(0, "plan é/1", #"{ "a" : 1.50, "b" : [null] }"#)
        #expect(made.status == 201 && !made.stamp.isEmpty && !made.clock.isEmpty)
        let time = made.object["updated_at"] as? String ?? ""
        #expect(
            made.text
                == #"{"key":"plan é/1","value":{"a":1.50,"b":[null]},"agent_id":"ada","updated_at":"\#(time)"}"#)
        advanceStamp()
        #expect(world.get(1, "plan é/1").text == made.text)
        let patch = Request.patch("/api/context/global/\("plan é/1")")
        let patched = world.send(1, patch, by: "bob", #"{"value":{"a":null,"c":{"d":2}}}"#)
        #expect(patched.status == 200 && patched.object["agent_id"] as? String == "bob")
        #expect(patched.text.contains(#""value":{"b":[null],"c":{"d":2}}"#))
        advanceStamp()
        #expect(world.set(0, "plan é/1", "null").status == 200, "null is a value")
        #expect(world.get(0, "plan é/1").text.contains(#""value":null"#))
        advanceStamp()
        let delete = Request.delete("/api/context/global/\("plan é/1")")
        let deleted = world.send(1, delete, by: "bob")
        #expect(deleted.status == 204 && !deleted.stamp.isEmpty)
        advanceStamp()
        for i in 0...1 {
            #expect(world.get(i, "plan é/1").message == "no key plan é/1 in namespace global; create it with PUT")
            #expect(world.send(i, delete).status == 404 && world.send(i, patch, #"{"value":1}"#).status == 404)
            #expect(
                world.send(i, .get("/api/context?limit=9")).text == "[]")
        }
    }

    @Test("keeps the values that two sides set under different keys, and the later value for one key")
    mutating func concurrent() {
        _ = (world.set(0, "left", "1"), world.set(0, "both", #""first""#))
        world.now = world.now.advanced(milliseconds: 1)
        _ = (world.set(1, "right", "2"), world.set(1, "both", #""second""#, by: "bob"))
        world.deliver()
        for i in 0...1 {
            #expect(world.keys(i) == ["both", "left", "right"])
            #expect(world.get(i, "both").object["value"] as? String == "second")
            let told = world.changes(i, of: "both").map { "\($0["old_value"]!) \($0["new_value"]!)" }
            #expect(told == ["<null> second", "<null> first"], "both are in the history")
        }
    }

    @Test("lists namespaces and keys in byte order, page by page")
    mutating func lists() {
        // The first two look alike in Unicode.
        let names = ["e\u{301}", "\u{e9}", "a/b", "a.b", "Z"]
        for name in names { #expect(world.set(0, name, "1").status == 201) }
        for namespace in ["team.alpha", "b"] { _ = world.set(0, "k", #""v""#, in: namespace) }
        world.deliver()
        let sorted = names.sorted { $0.utf8.lexicographicallyPrecedes($1.utf8) }
        #expect(world.keys(1).map { Array($0.utf8) } == sorted.map { Array($0.utf8) })
        let second = world.send(1, .get("/api/context/global?limit=2")).cursor
        #expect(world.keys(1, limit: 2) == ["Z", "a.b"] && world.keys(1, cursor: second, limit: 2).first == "a/b")
        let withValues = world.send(1, .get("/api/context/b?limit=9&values=true")).list
        #expect(withValues.first?["value"] as? String == "v")
        #expect(world.keys(1, in: "nothing.here") == [])
        let listed = world.send(1, .get("/api/context?limit=1", query: ["cursor": Page<Name>.cursor(at: "b")])).list
        #expect(listed.compactMap { $0["namespace"] as? String } == ["global"])
    }

    @Test("lists the keys with a prefix in both directions, page by page", arguments: [1, 3, 50])
    mutating func prefixes(limit: Int) {
        let names = (0..<20).map { "t.\($0 * 7 % 20)" }
        for name in ["t"] + names + ["u"] { _ = world.set(0, name, "1") }
        for (order, expected) in [("asc", names.sorted()), ("desc", names.sorted(by: >))] {
            var (found, cursor) = ([String](), String?.none)
            for _ in stride(from: 0, to: names.count, by: limit) {
                let page = world.send(
                    0, .get("/api/context/global?prefix=t.", query: ["order": order, "limit": limit, "cursor": cursor]))
                found += page.list.compactMap { $0["key"] as? String }
                cursor = page.cursor
            }
            #expect(found == expected && cursor == nil)
        }
    }

    @Test("keeps a write that a deletion by prefix has not seen, even if the deletion is later")
    mutating func deletionByPrefix() {
        for name in ["t.1", "t.2", "u"] { _ = world.set(0, name, "1") }
        advanceStamp()
        _ = world.set(1, "t.2", "2")
        world.now = world.now.advanced(milliseconds: 1)
        #expect(world.send(0, .delete("/api/context/global?prefix=t.")).text == #"{"deleted":2}"#)
        advanceStamp()
        for i in 0...1 { #expect(world.keys(i) == ["t.2", "u"]) }
        #expect(world.changes(1, of: "t.1").first?["action"] as? String == "delete")
        #expect(world.send(1, .delete("/api/context/global/")).status == 404, "an empty key is not the namespace")
        #expect(world.send(1, .delete("/api/context/global")).text == #"{"deleted":2}"#)
        advanceStamp()
        for i in 0...1 { #expect(world.send(i, .get("/api/context")).text == "[]") }
    }

    @Test("omits a large value from its change events")
    mutating func largeValues() {
        let large = "\"\(String(repeating: "x", count: 16 << 10))\""
        for value in ["1", large, "2"] { _ = world.set(0, "k", value) }
        let changes = world.changes(0)
        #expect(changes.map { $0["omitted"] as? [String] } == [["old_value"], ["new_value"], nil])
        #expect(changes[0]["old_value"] is NSNull && changes[0]["new_value"] as? Int == 2)
    }

    @Test("publishes each change on the namespace's topic, for every kind of subscriber")
    mutating func watching() {
        world.begin(.get("/api/stream", query: ["topic": Contexts.topic(of: "team.alpha")]), at: 1, id: 50)
        #expect(world.streams[1] == [50])
        world.open(7, at: 1)
        world.sendText(7, #"{"type":"subscribe","filter":{"topic":"hypha.context.>"}}"#, to: 1)
        _ = world.set(0, "k", #"{"n":1}"#, in: "team.alpha")
        _ = world.set(0, "k", "2", in: "other", by: nil)
        advanceStamp()
        _ = world.send(0, .delete("/api/context/team.alpha/k"), by: "bob")
        world.deliver()
        func events(_ session: UInt64) -> [[String: Any]] {
            world.received[1][SessionID(session), default: []].flatMap { text -> [[String: Any]] in
                let json = text.split(separator: "\ndata: ").last.map(String.init) ?? text
                let object = (try? JSONSerialization.jsonObject(with: Data(json.utf8))) as? [String: Any] ?? [:]
                if object["topic"] != nil { return [object] }
                return (object["data"] as? [String: Any]).map { [$0] } ?? []
            }.filter { $0["topic"] != nil }
        }
        let streamed = events(50)
        #expect(streamed.count == 2 && events(7).count == 3)
        #expect(streamed[0]["type"] as? String == "ContextChanged" && streamed[0]["source"] as? String == "ada")
        #expect(streamed[0]["topic"] as? String == "hypha.context.team.alpha")
        let data = streamed[1]["data"] as? [String: Any] ?? [:]
        #expect(streamed[0]["type"] as? String == "ContextChanged" && data["action"] as? String == "delete")
        #expect(data["key"] as? String == "k" && data["agent_id"] as? String == "bob")
        #expect(data["old_value"] is NSNull && data["new_value"] is NSNull && data["erased"] as? Bool == true)
        #expect(events(7)[1]["source"] as? String == "n0", "nobody in particular: the node speaks for itself")
        let said = world.post(0, #"{"topic":"hypha.context.global","type":"t","source":"eve"}"#)
        #expect(said.status == 400 && said.message.contains("only nodes may publish on system topics"))
    }

    @Test("lists its history newest first, for all keys or for one, page by page")
    mutating func past() {
        for n in 1...5 {
            _ = (world.set(n % 2, "k", "\(n)"), world.set(n % 2, "other", "\(n)"), world.set(0, "k", "0", in: "else"))
            advanceStamp()
        }
        _ = world.send(0, .patch("/api/context/global/k"), #"{"value":{"a":1}}"#)
        advanceStamp()
        for i in 0...1 {
            #expect(world.changes(i).count == 11)
            let all = world.changes(i, of: "k")
            #expect(all.map { $0["action"] as? String } == ["update"] + Array(repeating: "set", count: 5))
            #expect(all.dropFirst().map { $0["new_value"] as? Int } == [5, 4, 3, 2, 1])
            #expect(all.dropFirst().map { $0["old_value"] as? Int } == [4, 3, 2, 1, nil])
            #expect(all[0]["agent_id"] is NSNull && all[1]["agent_id"] as? String == "ada")
            let page = world.changes(i, of: "k", limit: 2)
            #expect(page.map { $0["id"] as? String } == all.prefix(2).map { $0["id"] as? String })
            let next = world.send(i, .get("/api/context/global/history?key=k&limit=2")).cursor
            #expect(world.changes(i, of: "k", limit: 2, cursor: next).map { $0["new_value"] as? Int } == [4, 3])
            #expect(world.changes(i, of: "nothing").isEmpty && world.changes(i, in: "nothing").isEmpty)
        }
        let wrong = world.send(0, .get("/api/context/global/history?limit=1&cursor=x"))
        #expect(wrong.status == 400 && wrong.message.contains("cursor"))
    }

    @Test("records the writer of a change, and refuses one that differs from the caller")
    mutating func writers() {
        let request = Request.put("/api/context/global/k")
        let both = world.send(0, request, by: "ada", #"{"value":1,"agent_id":"ada"}"#)
        #expect(both.object["agent_id"] as? String == "ada")
        #expect(world.send(0, request, #"{"value":1,"agent_id":"eve"}"#).object["agent_id"] as? String == "eve")
        let other = world.send(0, request, by: "ada", #"{"value":2,"agent_id":"eve"}"#)
        #expect(other.status == 403 && other.message.hasPrefix("agent_id is eve, but the request comes from ada"))
        #expect(world.send(0, request, by: "", #"{"value":2}"#).status == 400)
        #expect(
            world.send(0, .delete("/api/context/global/k"), by: Name(String(repeating: "x", count: 1_025))).status
                == 400)
        #expect(world.get(0, "k").object["value"] as? Int == 1 && world.changes(0).count == 2)
    }

    @Test(
        "refuses an invalid request with the reason, and writes nothing",
        arguments: [
            ("global", "k", "3", "the body must be one JSON object, not the number 3"),
            ("global", "k", "{}", "value: required, a JSON value"),
            (
                "global", "k", #"{"value":1,"ttl":3}"#,
                "ttl: unknown field; the known ones are value, agent_id, ttl_ms"
            ),
            ("global", "k", #"{"value":1,"agent_id":3}"#, "agent_id: expected a string of 1 to 1024 bytes"),
            ("a..b", "k", #"{"value":1}"#, "namespace: expected dot-separated segments"),
            ("a.*", "k", #"{"value":1}"#, "namespace: expected dot-separated segments"),
        ])
    mutating func mistakes(namespace: String, key: String, body: String, message: String) {
        let before = world.nodes[0].engine.kernel.cluster.log.end
        let response = world.send(0, .put("/api/context/\(namespace)/\(key)"), by: "ada", body)
        #expect(
            response.status == 400 && response.message.hasPrefix("Validation error: \(message)"), "\(response.message)")
        #expect(world.nodes[0].engine.kernel.cluster.log.end == before)
    }

    @Test(
        "refuses names that no URL can reach, in a batch as well",
        arguments: [
            ("global", "history", 405, "key: history and watch are"),
            ("global", "watch", 405, "key: history and watch are"),
            ("", "k", 404, "namespace: expected"),
        ])
    mutating func unreachable(namespace: String, key: String, status: Int, message: String) {
        let before = world.nodes[0].engine.kernel.cluster.log.end
        #expect(world.set(0, key, "1", in: namespace).status == status)
        let write = #"{"context":{"namespace":"\#(namespace)","key":"\#(key)","value":1}}"#
        let response = world.send(0, .post("/api/batch"), #"{"writes":[\#(write)]}"#)
        #expect(response.status == 400 && response.message.contains(message), "\(response.message)")
        #expect(world.nodes[0].engine.kernel.cluster.log.end == before)
    }

    @Test("writes nothing beyond its limits")
    mutating func bounds() {
        func text(_ count: Int) -> String { "\"\(String(repeating: "x", count: count))\"" }
        func nested(_ levels: Int) -> String {
            String(repeating: "[", count: levels) + String(repeating: "]", count: levels)
        }
        let most = Contexts.maximumValueBytes - 100
        #expect(world.set(0, "k", text(most)).status == 201 && world.set(0, "k", text(most)).status == 200)
        #expect(world.set(0, "k", nested(Contexts.maximumDepth)).status == 200)
        let before = world.nodes[0].engine.kernel.cluster.log.end
        let long = world.set(0, "k", text(Contexts.maximumValueBytes))
        #expect(long.status == 413 && long.message.contains("spread it over several keys"))
        #expect(world.set(0, "k", nested(Contexts.maximumDepth + 1)).message.contains("nested more than 100 levels"))
        #expect(world.set(0, String(repeating: "k", count: 1_025), "1").status == 400)
        #expect(world.set(0, "k", "1", in: String(repeating: "n", count: 1_025)).status == 400)
        #expect(world.nodes[0].engine.kernel.cluster.log.end == before)
        world.tamper(0) {
            let contexts = $0.services.directory[Contexts.self]
            (contexts.service.maximumKeys, $0.engine.kernel.settings.countLimits["namespaces"]) = (20, 2)
        }
        for n in 1..<20 { _ = world.set(0, "k\(n)", "1") }
        let full = world.set(0, "one more", "1")
        #expect(full.status == 507 && full.message.hasPrefix("the limit of 20 keys in namespace global is reached"))
        #expect(world.set(0, "k", "2").status == 200 && world.set(0, "k", "2", in: "another").status == 201)
        let crowded = world.set(0, "k", "2", in: "a third")
        #expect(crowded.status == 507 && crowded.message.hasPrefix("the limit of 2 namespaces is reached"))
        #expect(world.metric(0, "context_refused_total") == 1 && world.metric(0, "context_namespaces") == 2)
        _ = world.send(0, .delete("/api/context/global/k7"))
        #expect(world.set(0, "one more", "1").status == 201)
    }

    @Test("keeps the keys and changes of both sides in a merge of states")
    mutating func merged() {
        world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 3_000)
        _ = (world.set(0, "k", "1"), world.set(1, "l", "2", in: "team"))
        world.run(milliseconds: 500)
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        _ = world.set(2, "k", "3", in: "alone")
        _ = world.set(0, "m", "4")
        world.healByMerging()
        for i in 0..<3 {
            let listed = world.send(i, .get("/api/context?limit=9")).list
            #expect(listed.compactMap { $0["namespace"] as? String } == ["alone", "global", "team"])
            #expect(world.get(i, "k").object["value"] as? Int == 1 && world.changes(i, of: "k").count == 1)
            #expect(world.get(i, "k", in: "alone").object["value"] as? Int == 3)
            #expect(world.changes(i, of: "k", in: "alone").count == 1)
        }
    }
}
