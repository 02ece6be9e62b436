import Gossip
import Testing

@testable import Chats
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Soorma
@testable import SoormaMemory
@testable import SoormaRegistry
@testable import SoormaTracker

@Suite("Soorma's memory of plans and sessions")
struct SoormaMemoryTests {
    private var world = NodeWorld.linked(2)
    private let acme = Tenancy(tenant: "acme", user: "ada")

    private mutating func plan(_ i: Int, _ id: String, session: String = "s", of tenancy: Tenancy = Tenancy())
        -> TestResponse
    {
        world.soorma(
            i, .createPlan, of: tenancy,
            #"{"planId":"\#(id)","sessionId":"\#(session)","goalEvent":"g","goalData":{"a":[1.0]}}"#)
    }

    private mutating func keep(_ i: Int, _ id: String, _ more: String = "", of tenancy: Tenancy = Tenancy())
        -> TestResponse
    {
        world.soorma(
            i, .storePlanContext, of: tenancy, #"{"planId":"\#(id)","goalEvent":"g","goalData":{}\#(more)}"#)
    }

    private mutating func plans(
        _ i: Int, status: String? = nil, session: String? = nil, limit: Int = 20, of tenancy: Tenancy = Tenancy()
    ) -> [String] {
        world.soorma(i, .plans(status: status, session: session, limit: limit), of: tenancy).list.map {
            "\($0["planId"] ?? "") \($0["status"] ?? "")"
        }
    }

    // MARK: - Plans

    @Test("returns a plan byte for byte at any node, however often its goal is repeated")
    mutating func planLayout() {
        let made = plan(0, "p/1", of: acme)
        let time = made.object["createdAt"] as? String ?? ""
        #expect(
            made.text
                == #"{"tenantId":"acme","userId":"ada","planId":"p/1","sessionId":"s","goalEvent":"g","goalData":{"a":[1.0]},"#
                + #""status":"running","parentPlanId":null,"createdAt":"\#(time)","updatedAt":"\#(time)"}"#)
        #expect(made.status == 200)
        world.advanceStamp()
        #expect(world.soorma(1, .plans(status: nil, session: nil, limit: 9), of: acme).text == "[\(made.text)]")
        let before = world.written(1)
        #expect(plan(1, "p/1", of: Tenancy(tenant: "acme", user: "bob")).text == made.text)
        #expect(world.written(1) == before)
    }

    @Test("lists plans by session, status and user, newest first")
    mutating func planLists() {
        for (i, id) in ["a", "b", "c"].enumerated() {
            _ = plan(i % 2, id, session: id == "b" ? "t" : "s", of: id == "c" ? Tenancy(user: "eve") : Tenancy())
            world.advanceStamp()
        }
        _ = plan(0, "other", of: acme)
        _ = world.soorma(0, .updatePlan("a"), #"{"status":"paused"}"#)
        world.advanceStamp()
        #expect(plans(1) == ["c running", "b running", "a paused"])
        #expect(plans(1, limit: 2) == ["c running", "b running"])
        #expect(plans(1, session: "s") == ["c running", "a paused"])
        #expect(plans(1, status: "paused") == ["a paused"])
        #expect(plans(1, status: "running", session: "t") == ["b running"])
        #expect(plans(1, session: "") == [] && plans(1, of: Tenancy(user: "eve")) == ["c running"])
        #expect(plans(1, of: acme) == ["other running"])
        world.rebuild(1)
        #expect(plans(1) == ["c running", "b running", "a paused"])
    }

    @Test("shows the latest status, whether it was set on the plan or through its context")
    mutating func status() {
        _ = plan(0, "p")
        world.advanceStamp()
        _ = keep(1, "p", #","state":{"status":"pending","n":1}"#)
        world.advanceStamp()
        #expect(plans(0) == ["p pending"])
        let put = world.soorma(0, .updatePlan("p"), #"{"status":"paused"}"#)
        #expect(put.object["status"] as? String == "paused")
        world.advanceStamp()
        #expect(plans(1, status: "paused") == ["p paused"])
        // Saving an unchanged context does not change the plan's status.
        _ = keep(1, "p", #","state":{"status":"pending","n":1},"currentState":"x""#)
        world.advanceStamp()
        #expect(plans(0) == ["p paused"])
        _ = keep(1, "p", #","state":{"status":"pending","n":2}"#)
        world.advanceStamp()
        #expect(plans(0) == ["p pending"])
        _ = world.soorma(0, .updatePlanContext("p"), #"{"state":{"n":3}}"#)
        world.advanceStamp()
        #expect(plans(1) == ["p paused"], "the context says nothing any more")
        // What its context says already need not be said again; the plan's own word, later, counts again.
        _ = world.soorma(0, .updatePlanContext("p"), #"{"state":{"status":"completed"}}"#)
        world.advanceStamp()
        #expect(!world.isWritten(1) { $0.soorma(1, .updatePlan("p"), #"{"status":"completed"}"#) })
        #expect(world.isWritten(1) { $0.soorma(1, .updatePlan("p"), #"{"status":"paused"}"#) })
        #expect(plans(1) == ["p paused"])
    }

    @Test("deletes a plan's context and working memory with the plan")
    mutating func planDeletion() {
        _ = plan(0, "p")
        _ = keep(0, "p", #","correlationIds":["c"]"#)
        _ = world.soorma(0, .setWorking(plan: "p", key: "k"), #"{"value":1}"#)
        world.advanceStamp()
        let deleted = world.soorma(1, .deletePlan("p"))
        #expect(deleted.status == 204 && deleted.text.isEmpty)
        #expect(world.soorma(1, .deletePlan("p")).status == 404)
        world.advanceStamp()
        #expect(plans(0) == [] && world.soorma(0, .planContext("p")).status == 404)
        #expect(world.soorma(0, .planContextOf(correlation: "c")).status == 404)
        #expect(world.soorma(0, .working(plan: "p", key: "k")).status == 404)
    }

    // MARK: - Contexts of plans

    @Test("returns a plan's context byte for byte at any node, and writes only the differences")
    mutating func planContexts() {
        let made = keep(
            0, "p",
            #","session_id":"s","response_event":"r","state":{"b":1,"a":2},"current_state":"x","correlation_ids":["p","","c"]"#
        )
        let time = made.object["createdAt"] as? String ?? ""
        #expect(
            made.text
                == #"{"tenantId":"\#(Tenancy.defaultTenant)","planId":"p","sessionId":"s","goalEvent":"g","goalData":{},"#
                + #""responseEvent":"r","state":{"b":1,"a":2},"currentState":"x","correlationIds":["p","","c"],"#
                + #""createdAt":"\#(time)","updatedAt":"\#(time)"}"#)
        world.advanceStamp()
        for request in [
            SoormaRequest.planContext("p"), .planContextOf(correlation: "c"), .planContextOf(correlation: "p"),
        ] {
            #expect(world.soorma(1, request).text == made.text)
        }
        #expect(world.soorma(1, .planContextOf(correlation: "")).status == 404)
        #expect(world.soorma(1, .planContext("p"), of: acme).status == 404)
        #expect(
            !world.isWritten(1) {
                $0.soorma(1, .updatePlanContext("p"), #"{"state":{"b":1,"a":2},"currentState":null}"#)
            })
        // The two sides change different fields.
        world.unlink(0, 1)
        _ = world.soorma(0, .updatePlanContext("p"), #"{"state":{"status":"running"}}"#)
        _ = world.soorma(1, .updatePlanContext("p"), #"{"currentState":"y","correlationIds":["d"]}"#)
        world.link(0, 1)
        for i in 0...1 {
            let text = world.soorma(i, .planContextOf(correlation: "d")).text
            #expect(text.contains(#""state":{"status":"running"},"currentState":"y","correlationIds":["d"]"#))
            #expect(world.soorma(i, .planContextOf(correlation: "c")).message.contains("correlation id c"))
        }
        #expect(world.soorma(0, .deletePlanContext("p")).status == 204)
        #expect(world.soorma(0, .deletePlanContext("p")).status == 404)
        #expect(world.soorma(0, .updatePlanContext("p"), "{}").message.contains("POST /v1/memory/plan-context"))
    }

    @Test("finds the newest plan with a correlation id")
    mutating func correlations() {
        for id in ["b", "a", "c"] {
            _ = keep(0, id, #","correlationIds":["same"]"#, of: id == "c" ? acme : Tenancy())
            world.advanceStamp()
        }
        let found = SoormaRequest.planContextOf(correlation: "same")
        #expect(world.soorma(1, found).object["planId"] as? String == "a")
        _ = world.soorma(1, .deletePlanContext("a"))
        #expect(world.soorma(1, found).object["planId"] as? String == "b")
        world.advanceStamp()
        _ = keep(1, "a", #","correlationIds":["same"]"#)
        #expect(world.soorma(1, found).object["planId"] as? String == "a")
    }

    // MARK: - Sessions

    @Test("lists sessions, the most recently active first")
    mutating func sessions() {
        func list(_ limit: Int = 20, of tenancy: Tenancy = Tenancy()) -> [String] {
            world.soorma(1, .sessions(limit: limit), of: tenancy).list.compactMap { $0["sessionId"] as? String }
        }
        let made = world.soorma(0, .createSession, #"{"session_id":"s","name":"talk","metadata":{"a":1}}"#)
        let time = made.object["createdAt"] as? String ?? ""
        #expect(
            made.text
                == #"{"tenantId":"\#(Tenancy.defaultTenant)","userId":"\#(Tenancy.defaultUser)","sessionId":"s","#
                + #""name":"talk","metadata":{"a":1},"createdAt":"\#(time)","lastInteraction":"\#(time)"}"#)
        world.advanceStamp()
        for (id, user) in [("t", "eve"), ("u", "ada")] {
            _ = world.soorma(1, .createSession, of: Tenancy(user: Name(user)), #"{"sessionId":"\#(id)"}"#)
            world.advanceStamp()
        }
        #expect(list() == ["u", "t", "s"] && list(1) == ["u"] && list(of: Tenancy(user: "eve")) == ["t"])
        #expect(!world.isWritten(1) { $0.soorma(1, .createSession, #"{"sessionId":"s","name":null}"#) })
        _ = plan(0, "p")
        world.advanceStamp()
        #expect(list() == ["s", "u", "t"])
        _ = world.soorma(0, .createSession, #"{"sessionId":"t","metadata":{"b":2}}"#)
        world.advanceStamp()
        #expect(list() == ["t", "s", "u"])
        _ = keep(0, "p", #","state":{"status":"completed"}"#)
        world.advanceStamp()
        #expect(list() == ["s", "t", "u"] && list(of: acme) == [])
        let last = world.soorma(0, .sessions(limit: 1)).list.first?["lastInteraction"] as? String
        #expect(
            last == world.soorma(0, .plans(status: nil, session: "s", limit: 1)).list.first?["updatedAt"] as? String)
    }

    // MARK: - Working memory

    @Test("stores any JSON value as working memory under any key")
    mutating func working() {
        let key = "_soorma:goal/x y/é"
        for value in ["null", "1.50", #"{"b":[{}],"a":null}"#, #""""#] {
            let set = world.soorma(0, .setWorking(plan: "p", key: key), of: acme, #"{"value":\#(value)}"#)
            let time = set.object["updatedAt"] as? String ?? ""
            #expect(
                set.text
                    == #"{"id":"p/\#(key)","tenantId":"acme","planId":"p","key":"\#(key)","value":\#(value),"#
                    + #""updatedAt":"\#(time)"}"#)
            world.advanceStamp()
            #expect(world.soorma(1, .working(plan: "p", key: key), of: acme).text == set.text)
            let before = world.written(1)
            #expect(
                world.soorma(1, .setWorking(plan: "p", key: key), of: acme, #"{"value":\#(value)}"#).text == set.text)
            #expect(world.written(1) == before)
        }
        #expect(world.soorma(1, .working(plan: "p", key: key)).message.contains("set it with PUT"))
        let delete = SoormaRequest.deleteWorking(plan: "p", key: key)
        #expect(world.soorma(1, delete, of: acme).text.hasPrefix(#"{"success":true,"deleted":true,"message":""#))
        #expect(world.soorma(1, delete, of: acme).text.hasPrefix(#"{"success":true,"deleted":false,"message":""#))
        for key in ["a", "b/c"] { _ = world.soorma(0, .setWorking(plan: "p", key: key), #"{"value":1}"#) }
        world.advanceStamp()
        let all = SoormaRequest.deleteWorking(plan: "p")
        #expect(world.soorma(1, all).text.hasPrefix(#"{"success":true,"countDeleted":2,"message":""#))
        #expect(world.soorma(1, all).text.hasPrefix(#"{"success":true,"countDeleted":0,"message":""#))
        world.advanceStamp()
        #expect(world.soorma(0, .working(plan: "p", key: "a")).status == 404)
        _ = world.soorma(0, .setWorking(plan: "p", key: "a"), #"{"value":2}"#)
        #expect(world.soorma(0, .working(plan: "p", key: "b/c")).status == 404)
    }

    @Test("keeps the values that two sides set under different keys of a plan")
    mutating func workingAtTwoSides() {
        world.unlink(0, 1)
        for i in 0...1 { _ = world.soorma(i, .setWorking(plan: "p", key: "k\(i)"), #"{"value":\#(i)}"#) }
        world.link(0, 1)
        for i in 0...1 {
            for k in 0...1 {
                #expect(world.soorma(i, .working(plan: "p", key: "k\(k)")).object["value"] as? Int == k)
            }
        }
    }

    // MARK: - Refusals

    @Test("refuses data that it cannot store, and suggests a fix")
    mutating func refusals() {
        func refused(_ request: SoormaRequest, _ body: String, _ status: UInt16, _ says: String) {
            let response = world.soorma(0, request, body)
            #expect(response.status == status && response.message.contains(says), "\(response.text)")
        }
        refused(.createPlan, #"{"goalEvent":"g"}"#, 422, "planId: required")
        refused(.createPlan, #"{"planId":"p"}"#, 422, "goalEvent: required")
        refused(.createPlan, #"{"planId":"p","goalEvent":"g","goalData":1}"#, 422, "goalData: expected an object")
        refused(.updatePlan("p"), #"{"status":"x"}"#, 404, "POST /v1/memory/plans")
        refused(.updatePlan("p"), "{}", 422, "status: required")
        refused(
            .storePlanContext, #"{"planId":"p","goalEvent":"g","correlationIds":[1]}"#, 422,
            "correlationIds[0]: expected a string")
        refused(.storePlanContext, #"{"planId":"p","goalEvent":"g","state":[]}"#, 422, "state: expected an object")
        refused(.createSession, #"{"name":"n"}"#, 422, "sessionId: required")
        refused(.createSession, #"{"sessionId":"s","metadata":"m"}"#, 422, "metadata: expected an object")
        refused(.setWorking(plan: "p", key: "k"), "{}", 422, "value: required, a JSON value")
        let name = String(repeating: "n", count: 1_025)
        refused(.setWorking(plan: "p", key: name), #"{"value":1}"#, 422, "key: expected a string of 1 to 1024 bytes")
        let long = String(repeating: "x", count: 512 << 10)
        refused(.setWorking(plan: "p", key: "k"), #"{"value":"\#(long)"}"#, 413, "spread it over several keys")
        refused(.createSession, #"{"sessionId":"\#(name)"}"#, 422, "sessionId: expected a string of 1 to 1024 bytes")
        // With its tenant and percent-encoded slashes, an id from a path can exceed the limit for document names.
        for plan in [String(repeating: "p", count: 5_000), String(repeating: "/", count: 1_400)] {
            refused(.setWorking(plan: plan, key: "k"), #"{"value":1}"#, 422, "use shorter ids")
            refused(.working(plan: plan, key: "k"), "", 404, "set it with PUT")
            refused(.updatePlan(plan), #"{"status":"x"}"#, 404, "no plan")
        }
        refused(.createPlan, #"{"planId":"p","plan_id":"p","goalEvent":"g"}"#, 422, "planId: appears twice")
        #expect(world.written(0) == 0)

        world.tamper(0) { node in
            node.services.directory[SoormaMemory.self].service.index.maximumKeys = 2
            node.engine.kernel.settings.countLimits = ["working_memories": 1, "plans": 1, "plan_contexts": 1]
        }
        for key in ["a", "b", "a"] {
            #expect(world.soorma(0, .setWorking(plan: "p", key: key), #"{"value":"\#(key)"}"#).status == 200)
        }
        refused(.setWorking(plan: "p", key: "c"), #"{"value":1}"#, 507, "limit of 2 keys")
        refused(.setWorking(plan: "q", key: "c"), #"{"value":1}"#, 507, "1 working memories is")
        #expect(plan(0, "p").status == 200 && keep(0, "p").status == 200)
        refused(.createPlan, #"{"planId":"q","goalEvent":"g"}"#, 507, "1 plans is")
        refused(.storePlanContext, #"{"planId":"q","goalEvent":"g"}"#, 507, "1 plan contexts is")
        #expect(world.soorma(0, .deletePlan("p")).status == 204)
        #expect(plan(0, "q").status == 200)
    }

    @Test("writes nothing while the node leaves")
    mutating func leaving() {
        world.feed(.leave, [], to: 0)
        for request in [
            SoormaRequest.createPlan, .storeTaskContext, .storePlanContext, .createSession,
            .deletePlan("p"), .setWorking(plan: "p", key: "k"), .deleteWorking(plan: "p"),
            .deleteWorking(plan: "p", key: "k"),
        ] {
            #expect(world.soorma(0, request, "{}").status == 503)
        }
    }
}
