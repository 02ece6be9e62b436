import Agents
import Chats
import Engine
import Gossip
import JSON
import NodeCore

/// An agent is retired on one side of a partition and keeps sending chat messages on the other.
struct RetiredAndChatting: Scenario {
    static let name = "retired-and-chatting"
    static let invariant =
        "A retired agent stays retired. Its later messages are kept, tagged, and visible only to admins."

    func options(_ rng: inout SeededRandom) -> Options { .twoSides(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        let before = "0190b5e2-7c1a-4d3e-9f00-000000000001"
        let after = "0190b5e2-7c1a-4d3e-9f00-000000000002"
        try cluster.act(.say(chat: "lab", 1, id: before), at: one)
        try cluster.isolate(minority)
        try cluster.act(.retire(1), at: one)
        try cluster.run(milliseconds: 2_000)
        try cluster.act(.say(chat: "lab", 1, id: after), at: other)
        try cluster.healAndCheck()

        try cluster.everywhere("a retired agent stays retired", .get("/api/agents/\(AgentAction.name(1))")) {
            status, _ in status == 404
        }
        let messages = Request.get("/api/chats/lab/messages?limit=100")
        func find(_ id: String, _ list: JSON) -> JSON? { list.array?.first { $0["id"]?.text == id } }
        for reader in [nil, AgentAction.name(0)] {
            try cluster.everywhere(
                "a message sent after a removal is kept and tagged", messages,
                by: Credential(reader.map { Name($0) }, .loopback)
            ) {
                _, list in
                find(after, list)?["after_removal"] == .bool(true)
                    && find(before, list).map { $0["after_removal"] != .bool(true) } ?? false
            }
        }
        try cluster.everywhere(
            "a message sent after a removal is hidden from non-admins", messages,
            by: Credential(Name(AgentAction.name(2)), .loopback)
        ) {
            status, list in
            status == 200 && find(after, list) == nil && find(before, list) != nil
        }
        try cluster.expectConflict("spoke_after_removal", of: "lab")
    }
}
