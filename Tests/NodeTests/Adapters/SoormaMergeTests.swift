import Gossip
import Testing
@testable import Context
@testable import Events
@testable import Graph
@testable import JSON
@testable import Mailboxes
@testable import Queues
@testable import Replies
@testable import ServiceKit
@testable import Soorma
@testable import SoormaEvents
@testable import Work

@testable import Agents
@testable import Chats
@testable import Engine
@testable import NodeCore
@testable import SoormaMemory
@testable import SoormaRegistry
@testable import SoormaTracker

@Suite("Soorma's services after a merge of states")
struct SoormaMergeTests {
    @Test("find the records of both sides")
    func merged() {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 3_000)
        func write(_ i: Int) {
            let texts: [(SoormaRequest, String)] = [
                (.storeKnowledge, #"{"content":"entry \#(i)"}"#),
                (.logInteraction, #"{"agentId":"bot","role":"user","content":"said \#(i)"}"#),
                (.storeProcedure, #"{"agentId":"bot","procedureType":"system_prompt","content":"rule \#(i)"}"#),
            ]
            for (request, body) in texts {
                #expect(world.soorma(i, request, body).status == 200)
            }
            let task = #"{"taskId":"t\#(i)","planId":"p","eventType":"e","subTasks":["s\#(i)"]}"#
            #expect(world.soorma(i, .storeTaskContext, task).status == 200)
            let plan = #"{"planId":"p\#(i)","sessionId":"s","goalEvent":"g","parentPlanId":"p"}"#
            #expect(world.soorma(i, .createPlan, plan).status == 200)
            let event = #"{"event":{"eventName":"e\#(i)","topic":"t"}}"#
            #expect(world.soorma(i, .registerEvent, event).status == 200)
        }
        for i in 0..<2 { write(i) }
        world.run(milliseconds: 500)
        #expect(Self.seen(&world, 2, 2) == Self.seen(&world, 0, 2))
        world.cutOff = [2]
        world.run(milliseconds: 10_000)
        write(2)
        _ = world.post(0, anyEvent)
        world.healByMerging()
        let seen = (0..<3).map { Self.seen(&world, $0, 3) }
        #expect(seen[0].allSatisfy { $0.status == 200 } && seen[1] == seen[0] && seen[2] == seen[0])
        #expect(seen[0].map(\.count) == [3, 3, 3, 3, 3, 3, 1, 1, 1])
        for i in 0..<3 { #expect(world.metric(i, "recall_documents{kind=\"knowledge\"}") == 3) }
    }

    private struct Seen: Equatable {
        let status: UInt16
        let count: Int
        let text: String

        init(_ response: TestResponse) {
            (status, text) = (response.status, response.text)
            count = response.list.isEmpty ? response.object["count"] as? Int ?? 1 : response.list.count
        }
    }

    /// The results of queries that depend on each service's indexes.
    private static func seen(_ world: inout NodeWorld, _ i: Int, _ writers: Int) -> [Seen] {
        let recalled: [SoormaRequest] = [
            .queryKnowledge("entry", limit: 9, includePublic: true), .recentInteractions(agent: "bot", limit: 9),
            .searchInteractions(agent: "bot", "said", limit: 9),
        ]
        var found = recalled.map { Seen(world.soorma(i, $0)) }
        found.append(Seen(world.soorma(i, .plans(status: "running", session: "s", limit: 9))))
        found.append(Seen(world.soorma(i, .subPlans(plan: "p"))))
        found.append(Seen(world.soorma(i, .events(name: nil, topic: "t"))))
        for writer in 0..<writers { found.append(Seen(world.soorma(i, .taskContextOf(subTask: "s\(writer)")))) }
        return found
    }
}
