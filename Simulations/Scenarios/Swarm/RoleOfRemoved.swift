import Chats
import Engine
import Gossip
import JSON
import NodeCore

/// One side of a partition removes a chat participant, and the other side makes it an admin, in either order.
struct RoleOfRemoved: Scenario {
    static let name = "role-of-removed"
    static let invariant = "A removal from a chat wins over a concurrent change of role, and the conflict is reported."

    func options(_ rng: inout SeededRandom) -> Options { .twoSides(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        try cluster.isolate(minority)
        let isRemovedFirst = cluster.faults.below(2) == 0
        if isRemovedFirst { try cluster.act(.removeParticipant(chat: "lab", 1), at: one) }
        try cluster.run(milliseconds: 2_000)
        try cluster.act(.addParticipant(chat: "lab", 1, role: "admin"), at: other)
        try cluster.run(milliseconds: 2_000)
        if !isRemovedFirst { try cluster.act(.removeParticipant(chat: "lab", 1), at: one) }
        try cluster.healAndCheck()
        try cluster.everywhere(
            "a removed participant stays removed despite a concurrent change of role",
            .get("/api/chats/lab")
        ) { status, chat in
            status == 200 && chat["participants"]?.array?.contains(.string(AgentAction.name(1))) == false
                && chat["access_rights"]?[AgentAction.name(1)] == nil
        }
        try cluster.expectConflict("role_of_removed", of: "lab")
    }
}
