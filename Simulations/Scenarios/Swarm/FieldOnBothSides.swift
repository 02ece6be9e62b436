import Agents
import Engine
import Gossip
import JSON
import NodeCore

/// Both sides of a partition write the same field of an agent's profile, and each also writes a field of its own.
struct FieldOnBothSides: Scenario {
    static let name = "field-on-both-sides"
    static let invariant =
        "The later write to a field wins, writes to different fields merge, and the conflict is reported."

    func options(_ rng: inout SeededRandom) -> Options { .twoSides(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        try cluster.isolate(minority)
        try cluster.act(.profile(1, key: 0), at: one, place: 10)
        try cluster.act(.profile(1, key: 1), at: one, place: 11)
        // Wait for longer than the clock skew, so that the following writes have the later timestamps.
        try cluster.run(milliseconds: 2_000)
        try cluster.act(.profile(1, key: 0), at: other, place: 20)
        try cluster.act(.profile(1, key: 2), at: other, place: 22)
        try cluster.healAndCheck()
        try cluster.everywhere(
            "the later write to a field wins, and writes to different fields merge",
            .get("/api/agents/\(AgentAction.name(1))")
        ) { status, manifest in
            let profile = manifest["public_profile"]
            return status == 200 && profile?["k0"] == .number(20) && profile?["k1"] == .number(11)
                && profile?["k2"] == .number(22)
        }
        try cluster.expectConflict("overwritten_field", of: "agent/\(AgentAction.name(1))")
    }
}
