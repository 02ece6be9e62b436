import CRDT
import Gossip
import JSON
import Testing

@testable import Access
@testable import Context
@testable import Engine
@testable import Events
@testable import NodeCore
@testable import ServiceKit

@Suite("Grants")
struct GrantTests {
    private func grants(_ texts: String...) throws -> Grants { Grants(try texts.map { try Grant($0, me: "ada") }) }

    private func allows(_ grants: Grants, _ verb: Grant.Verb, _ kind: Grant.Kind, _ name: String) -> Bool {
        grants.allows(verb, kind, JSONText.canonical(name).span.bytes)
    }

    @Test(
        "`write task` includes defining and starting, and together with `read task` also working",
        arguments: [
            (["write task a.b"], "define start"), (["write task a.*", "read task *.b"], "define start work"),
            (["write task >", "read task a.c"], "define start"), (["work task a.>"], "work"),
            (["write task >", "read task >", "not define task >"], "start work"),
            (["work task >", "start task >", "not read task a.b"], "start"),
            (["define task >", "start task >", "work task >", "not write task a.*"], ""),
        ])
    func taskVerbs(texts: [String], expected: String) throws {
        let some = Grants(try texts.map { try Grant($0) })
        let verbs = [Grant.Verb.define, .start, .work, .manage].filter { allows(some, $0, .task, "a.b") }
        #expect(verbs.map(\.rawValue).joined(separator: " ") == expected)
        let isInScope = some.workScope(for: [.task])?.includes("a.b") ?? true
        #expect(isInScope == verbs.contains(.work))
    }

    @Test("A denial overrides any grant, and anything that is not granted is refused")
    func denial() throws {
        let some = try grants(
            "read topic jobs.>", "not read topic jobs.pay.*", "write topic jobs.done", "act agent {me}")
        #expect(allows(some, .read, .topic, "jobs.a") && allows(some, .read, .topic, "jobs.pay"))
        #expect(!allows(some, .read, .topic, "jobs.pay.x") && allows(some, .read, .topic, "jobs.pay.x.y"))
        #expect(!allows(some, .read, .topic, "other") && !allows(some, .read, .scope, "jobs.a"))
        #expect(allows(some, .write, .topic, "jobs.done") && !allows(some, .write, .topic, "jobs.a"))
        #expect(allows(some, .act, .agent, "ada") && !allows(some, .act, .agent, "ada.b"))
    }

    @Test(
        "A filter is allowed only if everything that it can match is granted",
        arguments: [
            ("jobs.a", true), ("jobs.*", false), ("jobs.>", false), ("jobs.pay.x", false), ("jobs.b.>", true),
            (">", false),
            ("*.a", false),
        ])
    func patterns(pattern: String, isAllowed: Bool) throws {
        let some = try grants("read topic jobs.>", "not read topic jobs.pay.>", "not read topic *.c")
        #expect(some.allows(.read, .topic, all: AddressPattern(Array(pattern.utf8))!) == isAllowed)
    }

    @Test("A wildcard does not grant a reserved namespace, and a grant that names it does")
    func reserved() throws {
        let agent = try grants("read context >", "write context >", "read context *.bob", "read context agent.{me}")
        #expect(allows(agent, .read, .context, "agent.ada") && !allows(agent, .read, .context, "agent.bob"))
        #expect(allows(agent, .write, .context, "agent"))
        #expect(!agent.allows(.read, .context, all: .everything))
        #expect(!allows(agent, .read, .context, "conversations.7"))
        let wide = try grants("read context >", "read context agent.>", "read context conversations.>")
        #expect(wide.allows(.read, .context, all: .everything))

        let denied = try grants("read context agent.{me}", "not read context >")
        #expect(!allows(denied, .read, .context, "agent.ada"))
    }

    @Test("Agents of one role have the same grants for shared events, so they can share a channel")
    func sharedChannels() throws {
        func reading(_ name: String) throws -> Grants? {
            let texts = ["read topic >", "read context agent.{me}", "read memory *.{me}", "act agent {me}"]
            return Grants(try texts.map { try Grant($0, me: name) }).reading
        }
        let (ada, bob) = (try reading("ada"), try reading("bob"))
        #expect(ada != bob && ada?.withoutAgentNamespaces == bob?.withoutAgentNamespaces)
    }

    @Test("`use task` shows only the work in which a caller takes part, and `read task` all")
    func ownWork() throws {
        func caller(_ texts: String...) throws -> Caller {
            let grants = Grants(try texts.map { try Grant($0, me: "ada") })
            return Caller("ada", identity: nil, rights: Rights(subject: "ada", isAuthenticated: true, grants: grants))
        }
        let (user, reader) = (try caller("use task >", "not read task pay"), try caller("read task >"))
        #expect(user.mayRead(work: "ship", ofAgents: ["ada"]) && !user.mayRead(work: "ship", ofAgents: ["bob"]))
        #expect(!user.mayRead(work: "pay", ofAgents: ["ada"]))
        #expect(reader.mayRead(work: "ship", ofAgents: ["bob"]) && reader.may(.use, .task, "ship"))
    }

    @Test("Until an upgrade is finished, grants keep the reach that they have at the earlier release")
    func beforeOwnedWork() throws {
        let old = try grants("use task >", "read context >", "not read task pay").beforeOwnedWork
        #expect(allows(old, .read, .task, "ship") && !allows(old, .read, .task, "pay"))
        #expect(allows(old, .read, .context, "conversations.7") && !allows(old, .write, .context, "conversations.7"))
    }

    @Test("A star in a name does not act as a wildcard")
    func star() throws {
        let own = Grants([try Grant("act agent {me}", me: "*.>")])
        #expect(!allows(own, .act, .agent, "a.b") && allows(own, .act, .agent, "*.>"))
    }

    @Test(
        "An invalid grant is refused with the expected form",
        arguments: [
            "", "read topic", "see topic a", "read things a", "read topic a..b", "read topic >.a", "not",
            "read topic a b",
        ])
    func mistakes(text: String) { #expect(throws: NodeError.self) { try Grant(text) } }
}

@Suite("Tokens")
struct AccessTests {
    private static let digest = [UInt8](repeating: 7, count: 32)
    private let token = Credential.Identity.token("t1", digest: digest)

    private func create(_ world: inout NodeWorld, at i: Int, _ body: String, id: String = "t1") -> TestResponse {
        let new = NewToken(id: id, text: "hyt_\(id)_secret", digest: Self.digest)
        return world.send(i, .post("/api/access/tokens").attaching(new), body)
    }

    private func send(
        _ world: inout NodeWorld, _ i: Int, _ request: Request, as agent: Name? = nil, _ body: String = ""
    )
        -> TestResponse
    {
        world.feed(.request(RequestID(1), request, by: Credential(agent, token)), Array(body.utf8), to: i)!
    }

    private func event(_ topic: String, by source: String) -> String {
        "{\"topic\":\"\(topic)\",\"type\":\"t\",\"source\":\"\(source)\"}"
    }

    @Test("A kept verification counts only at its own core, and only until the token expires or is revoked")
    func keptCaller() throws {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        #expect(create(&world, at: 0, #"{"subject":"ada","roles":["agent"]}"#).status == 201)
        var credential = Credential(nil, token)
        credential.verified = world.nodes[0].core.verify(credential, now: world.now)
        let verified = try #require(credential.verified)
        let post = (
            input: NodeCore.Input.request(RequestID(7), .post("/api/events"), by: credential),
            text: event("a", by: "ada")
        )
        world.feed(batch: [post], to: 1)
        #expect(world.responses(1).map(\.status) == [401])

        let revocation = NodeCore.Input.request(RequestID(8), .delete("/api/access/tokens/t1"), by: .local)
        world.feed(batch: [post, post, (revocation, ""), post], to: 0)
        #expect(world.responses(0).suffix(3).map(\.status) == [201, 201, 401])
        let isCurrent = world.nodes[0].core.isCurrent(verified, now: world.now)
        #expect(!isCurrent)

        let generation = VerifiedCaller.Generation()
        let rights = Rights(operator: "ada", isAuthenticated: true, untilMs: 100)
        let expiring = VerifiedCaller(Caller(nil, identity: token, rights: rights), in: generation)
        #expect([99, 100].map { expiring.isCurrent(in: generation, nowMs: $0) } == [true, false])
    }

    @Test("After a long absence, open connections cannot use a token until the node has read its peer's writes")
    func missedRevocation() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        #expect(create(&world, at: 0, #"{"subject":"ada","roles":["agent"]}"#).status == 201)
        world.run(milliseconds: 100)
        let (socket, nats) = (SessionID(1), SessionID(2))
        world.feed(.sessionOpened(socket, by: Credential(nil, token)), [], to: 1)
        world.feed(.subjects(.opened(nats, SubjectClient(), identity: token)), [], to: 1)
        func publish() -> String {
            world.publish(2, "a", "1", isStored: true, at: 1)
            world.sendText(1, #"{"type":"publish","ref":1,"ack":"local","event":\#(event("a", by: "ada"))}"#, to: 1)
            return world.received[1][socket]?.last ?? ""
        }
        let accepted = publish()
        #expect(accepted.contains(#""ref":1"#) && !accepted.contains("error") && world.closedSessions[1].isEmpty)

        world.unlink(0, 1)
        #expect(world.send(0, .delete("/api/access/tokens/t1")).status < 300)
        world.lostFrames = [1: [.entries]]
        world.link(0, 1)
        world.tamper(1) { $0.engine.kernel.conditions.wasLongAway = true }
        let refused = publish()
        #expect(refused.contains(#""code":"catching_up""#))
        #expect(world.closedSessions[1].map(\.session) == [nats])

        world.lostFrames = [:]
        world.unlink(0, 1)
        world.link(0, 1)
        world.run(milliseconds: 100)
        #expect(world.closedSessions[1].map(\.session) == [nats, socket])
    }

    @Test(
        "A token works at every node until it is revoked, even if a snapshot with its document arrives later")
    func everywhere() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        #expect(create(&world, at: 0, #"{"subject":"ada","roles":["agent"]}"#).status == 201)
        world.deliver()
        #expect(send(&world, 1, .post("/api/events"), event("a", by: "ada")).status == 201)
        #expect(send(&world, 1, .post("/api/events"), event("a", by: "bob")).status == 403)
        #expect(world.send(1, .delete("/api/access/tokens/t1")).status == 204)
        #expect(send(&world, 1, .get("/api/events?limit=1")).status == 401)
        world.deliver()
        #expect(send(&world, 0, .get("/api/events?limit=1")).status == 401)
        world.add()
        world.link(0, 2)
        world.deliver()
        #expect(send(&world, 2, .get("/api/events?limit=1")).status == 401)
    }

    @Test("A wrong secret, an unknown token and an expired one are refused, each with its reason")
    func refusals() {
        var world = NodeWorld()
        let until = NodeWorld.startMs + 10_000
        #expect(create(&world, at: 0, #"{"subject":"ada","roles":["agent"],"expires_at":\#(until)}"#).status == 201)
        func reason(_ identity: Credential.Identity) -> String {
            world.feed(.request(RequestID(1), .get("/api/access/me"), by: Credential(nil, identity)), [], to: 0)!
                .message
        }
        #expect(reason(token) == "" && reason(.token("t1", digest: [1])).contains("is invalid"))
        #expect(reason(.token("t2", digest: Self.digest)).contains("is unknown at this node"))
        world.now = world.now.advanced(milliseconds: 20_000)
        #expect(reason(token).contains("has expired"))
    }

    @Test("A session that is denied a topic gets its other events, and no events about hidden resources")
    func sessions() {
        var world = NodeWorld()
        _ = create(
            &world, at: 0,
            #"{"subject":"eve","grants":["read topic >","read context >","not read context pay","not read topic x.>"]}"#
        )
        world.feed(.sessionOpened(SessionID(5), by: Credential(nil, token)), [], to: 0)
        world.sendText(5, #"{"type":"subscribe","filter":{"topic":">"}}"#, to: 0)
        for topic in ["a", "x.b"] { _ = world.send(0, .post("/api/events"), event(topic, by: "bob")) }
        for namespace in ["pay", "open"] {
            _ = world.send(0, .put("/api/context/\(namespace)/k"), #"{"value":"v\#(namespace)"}"#)
        }
        let text = world.received[0][SessionID(5), default: []].joined()
        #expect(text.contains("\"topic\":\"a\"") && text.contains("vopen"))
        #expect(!text.contains("x.b") && !text.contains("vpay"))
        let listed = send(&world, 0, .get("/api/events?limit=9")).text
        #expect(!listed.contains("x.b"))
        _ = world.send(0, .delete("/api/access/tokens/t1"))
        #expect(world.closedSessions[0].map(\.code) == [1_008])
    }

    @Test("A change to a role applies at once, and a removed role grants nothing")
    func roles() {
        var world = NodeWorld()
        #expect(
            world.send(0, .put("/api/access/roles/clerk"), #"{"grants":["write topic a","act agent {me}"]}"#).status
                == 201)
        _ = create(&world, at: 0, #"{"subject":"ada","roles":["clerk"]}"#)
        #expect(send(&world, 0, .post("/api/events"), event("a", by: "ada")).status == 201)
        #expect(
            world.send(0, .put("/api/access/roles/clerk"), #"{"grants":["write topic b","act agent {me}"]}"#).status
                == 200)
        #expect(send(&world, 0, .post("/api/events"), event("a", by: "ada")).status == 403)
        #expect(send(&world, 0, .post("/api/events"), event("b", by: "ada")).status == 201)
        #expect(world.send(0, .delete("/api/access/roles/clerk")).status == 204)
        #expect(send(&world, 0, .post("/api/events"), event("b", by: "ada")).status == 403)
        #expect(world.send(0, .put("/api/access/roles/agent"), #"{"grants":[]}"#).status == 409)
    }

    @Test("A caller is limited to its role's rate, and is told when to retry")
    func limits() {
        var world = NodeWorld()
        _ = world.send(
            0, .put("/api/access/roles/slow"), #"{"grants":["read task >"],"limits":{"requests":2,"within_ms":60000}}"#)
        _ = create(&world, at: 0, #"{"subject":"ada","roles":["slow"]}"#)
        #expect((0..<4).map { _ in send(&world, 0, .get("/api/access/me")).status } == [200, 200, 429, 429])
        world.now = world.now.advanced(milliseconds: 60_000)
        #expect(send(&world, 0, .get("/api/access/me")).status == 200)
    }
}
