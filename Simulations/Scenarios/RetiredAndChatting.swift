import Agents
import Chats
import Engine
import Gossip
import JSON
import NodeCore

/// An agent is retired on one side of a partition and goes on chatting on the other.
struct RetiredAndChatting: Scenario {
    static let name = "retired-and-chatting"
    static let promise =
        "A retired agent stays retired; what it said afterwards on the other side is kept, tagged, and shown to admins alone."

    func options(_ dice: inout Dice) -> Options { .twoSides(&dice) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.found()
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        let before = "0190b5e2-7c1a-4d3e-9f00-000000000001"
        let after = "0190b5e2-7c1a-4d3e-9f00-000000000002"
        try cluster.act(.say(chat: "lab", 1, id: before), at: one)
        try cluster.part(minority)
        try cluster.act(.retire(1), at: one)
        try cluster.run(milliseconds: 2_000)
        try cluster.act(.say(chat: "lab", 1, id: after), at: other)
        try cluster.becomeOne()

        try cluster.everywhere("who is retired stays retired", .get("/api/agents/\(SocialAct.name(1))")) {
            status, _ in status == 404
        }
        let messages = Request.get("/api/chats/lab/messages?limit=100")
        func find(_ id: String, _ list: JSON) -> JSON? { list.array?.first { $0["id"]?.text == id } }
        for reader in [nil, SocialAct.name(0)] {
            try cluster.everywhere(
                "what was said after a removal is kept and tagged", messages,
                by: Claim(reader.map { Name($0) }, .loopback)
            ) {
                _, list in
                find(after, list)?["after_removal"] == .bool(true)
                    && find(before, list).map { $0["after_removal"] != .bool(true) } ?? false
            }
        }
        try cluster.everywhere(
            "and hidden from whoever is no admin", messages, by: Claim(Name(SocialAct.name(2)), .loopback)
        ) {
            status, list in
            status == 200 && find(after, list) == nil && find(before, list) != nil
        }
        try cluster.isTold("spoke_after_removal", of: "lab")
    }
}
