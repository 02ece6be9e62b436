import Chats
import Engine
import Gossip
import JSON
import NodeCore

/// Both sides of a partition grant the turn in one chat. In a second chat with strict turns, only the majority may.
struct TurnOnBothSides: Scenario {
    static let name = "turn-on-both-sides"
    static let invariant =
        "Of two turns, the higher token wins and the conflict is reported. Only a majority grants strict "
        + "turns."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        // An odd cluster size guarantees that one side is a majority.
        options.size = 3 + 2 * Int(rng.below(2))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        for (chat, rules) in [("lab", #"{"slot_ms":900000}"#), ("court", #"{"slot_ms":900000,"strict":true}"#)] {
            let (status, response) = try cluster.response(
                .patch("/api/chats/\(chat)/speaker"), Array(rules.utf8), at: 0)
            guard status == 200 else { throw Violation("rules are set", "\(status) \(response)") }
        }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        try cluster.isolate(minority)

        let mine = try cluster.act(.ask(chat: "lab", 1), at: one)
        try cluster.run(milliseconds: 2_000)
        let theirs = try cluster.act(.ask(chat: "lab", 2), at: other)
        guard mine["current_speaker"] == .string(AgentAction.name(1)),
            theirs["current_speaker"] == .string(AgentAction.name(2)), let low = mine["token"]?.number,
            let high = theirs["token"]?.number
        else { throw Violation("each side grants the turn independently", "\(mine) \(theirs)") }
        let refused = AgentAction(operation: .ask(chat: "court", 1))
        let (status, response) = try cluster.response(refused.request, refused.body(0), at: one)
        guard status == 503, response["message"]?.text?.contains("needs a majority") == true else {
            throw Violation("a minority refuses a strict turn with an explanation", "\(status) \(response)")
        }
        let granted = try cluster.act(.ask(chat: "court", 2), at: other)
        guard granted["current_speaker"] == .string(AgentAction.name(2)) else {
            throw Violation("a majority grants a strict turn", "\(granted)")
        }

        try cluster.healAndCheck()
        try cluster.everywhere(
            "the turn with the higher token wins", .get("/api/chats/lab/speaker")
        ) { _, speaker in
            guard low != high else { return speaker["current_speaker"]?.text != nil }
            return speaker["current_speaker"] == .string(AgentAction.name(low < high ? 2 : 1))
                && speaker["token"] == .number(max(low, high))
        }
        try cluster.expectConflict("double_grant", of: "lab")
    }
}

/// A node grants chat turns and task claims. A clone, started from an earlier image of its disk, does not know the
/// latest grants, and makes one of each with a later timestamp.
struct ClonedGrants: Scenario {
    static let name = "cloned-grants"
    static let invariant = "A disk image does not set back the fencing tokens that its original has issued."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        // The image replaces node 2, which may be the chat's coordinator. Requests time out until it is declared dead.
        func token(_ operation: AgentAction.Kind, at node: Int) throws(Violation) -> Double {
            let act = AgentAction(operation: operation)
            for _ in 0..<30 {
                let (status, response) = try cluster.response(act.request, act.body(0), at: node)
                if status < 300 { return response["token"]?.number ?? 0 }
                if status != 503 { break }
            }
            return try cluster.act(operation, at: node)["token"]?.number ?? 0
        }
        func grant(at node: Int) throws(Violation) -> (turn: Double, claim: Double) {
            let turn = try token(.ask(chat: "lab", 1), at: node)
            let claim = try token(.claim(task: "one", 1), at: node)
            // Wait until the turn and the claim have expired.
            try cluster.run(milliseconds: 10_000)
            return (turn, claim)
        }
        try cluster.setUpAgents()
        try cluster.act(.post(task: "one"), at: 0)
        _ = try grant(at: 0)
        cluster.cut(Cut.between([0, 1], [2]))
        cluster.inject(.clone(of: 0, on: 2))
        _ = try grant(at: 0)
        let before = try grant(at: 0)
        _ = try grant(at: 2)
        cluster.heal()
        try cluster.awaitConvergence(trustMs: 60_000, eventsMs: 30_000)
        let after = try grant(at: 0)
        guard after.turn > before.turn, after.claim > before.claim else {
            throw Violation("a node issues no fencing token twice", "\(after) after \(before)")
        }
    }
}
