import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore

/// No time passes in these tests, so a request continues only if the peer's frame wakes it.
@Suite("Waits for peers")
struct PeerWaitsTests {
    @Test("A read barrier and a commit's second copy take one round trip on a quiet cluster")
    func quietCluster() {
        var world = NodeWorld.linked(3)
        for agent in ["boss", "ada"] { world.registerAgent(agent, at: 0) }
        _ = world.postTask(0, "")
        let token = world.taskResponse(0, .post("/api/tasks/t/claim"), #"{"agent_id":"ada"}"#).object["token"] as? Int
        world.run(milliseconds: 10)

        func status(of request: Request, _ body: String = "", id: UInt64) -> UInt16? {
            world.begin(request, body, at: 0, id: id)
            #expect(world.responses(0, to: id).isEmpty, "it has not waited for a peer")
            world.deliver()
            return world.responses(0, to: id).last?.status
        }
        #expect(status(of: .get("/api/tasks/t/journal"), id: 20) == 200)
        let entry = #"{"name":"pay","kind":"step","status":"completed"}"#
        let commit = #"{"agent_id":"ada","token":\#(token ?? 0),"after":null,"entries":[\#(entry)]}"#
        #expect(status(of: .post("/api/tasks/t/journal"), commit, id: 21) == 200)
    }
}
