import Chats
import Engine
import Gossip
import JSON
import NodeCore

/// Both sides of a partition grant the turn in one chat; in another one, whose turns are strict, only the larger may.
struct TurnOnBothSides: Scenario {
    static let name = "turn-on-both-sides"
    static let promise =
        "Of two turns granted on two sides the higher token stays and the other is revoked, told; strict chats grant on the "
        + "larger side alone."

    func options(_ dice: inout Dice) -> Options {
        var options = Options.twoSides(&dice)
        // An odd number has a larger side.
        options.size = 3 + 2 * Int(dice.below(2))
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.found()
        for (chat, rules) in [("lab", #"{"slot_ms":900000}"#), ("court", #"{"slot_ms":900000,"strict":true}"#)] {
            let (status, answer) = try cluster.answer(
                .patch("/api/chats/\(chat)/speaker"), Array(rules.utf8), at: 0)
            guard status == 200 else { throw Violation("rules are set", "\(status) \(answer)") }
        }
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 3_000)
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        try cluster.part(minority)

        let mine = try cluster.act(.ask(chat: "lab", 1), at: one)
        try cluster.run(milliseconds: 2_000)
        let theirs = try cluster.act(.ask(chat: "lab", 2), at: other)
        guard mine["current_speaker"] == .string(SocialAct.name(1)),
            theirs["current_speaker"] == .string(SocialAct.name(2)), let low = mine["token"]?.number,
            let high = theirs["token"]?.number
        else { throw Violation("each side grants by itself", "\(mine) \(theirs)") }
        let refused = SocialAct(what: .ask(chat: "court", 1))
        let (status, answer) = try cluster.answer(refused.request, refused.body(0), at: one)
        guard status == 503, answer["message"]?.text?.contains("strict") == true else {
            throw Violation("a strict chat grants no turn on the smaller side, and says why", "\(status) \(answer)")
        }
        let granted = try cluster.act(.ask(chat: "court", 2), at: other)
        guard granted["current_speaker"] == .string(SocialAct.name(2)) else {
            throw Violation("a strict chat grants on the larger side", "\(granted)")
        }

        try cluster.becomeOne()
        try cluster.everywhere(
            "of two turns the one with the higher token stays", .get("/api/chats/lab/speaker")
        ) { _, speaker in
            guard low != high else { return speaker["current_speaker"]?.text != nil }
            return speaker["current_speaker"] == .string(SocialAct.name(low < high ? 2 : 1))
                && speaker["token"] == .number(max(low, high))
        }
        try cluster.isTold("double_grant", of: "lab")
    }
}

/// A node grants turns and claims. An image of its disk, which knows none of them, then grants one of each under a later stamp.
struct ClonedGrants: Scenario {
    static let name = "cloned-grants"
    static let promise = "A disk image does not set back the fencing tokens that its original has issued."

    func options(_ dice: inout Dice) -> Options { .scripted(size: 3, hasDisks: true, &dice) }

    func run(_ cluster: Cluster) throws(Violation) {
        // The image replaces node 2, which may be the chat's coordinator. Requests time out until it is declared dead.
        func token(_ what: SocialAct.What, at node: Int) throws(Violation) -> Double {
            let act = SocialAct(what: what)
            for _ in 0..<30 {
                let (status, answer) = try cluster.answer(act.request, act.body(0), at: node)
                if status < 300 { return answer["token"]?.number ?? 0 }
                if status != 503 { break }
            }
            return try cluster.act(what, at: node)["token"]?.number ?? 0
        }
        func grant(at node: Int) throws(Violation) -> (turn: Double, claim: Double) {
            let turn = try token(.ask(chat: "lab", 1), at: node)
            let claim = try token(.claim(task: "one", 1), at: node)
            // Both expire meanwhile.
            try cluster.run(milliseconds: 10_000)
            return (turn, claim)
        }
        try cluster.found()
        try cluster.act(.post(task: "one"), at: 0)
        _ = try grant(at: 0)
        cluster.cut(Cut.between([0, 1], [2]))
        cluster.strike(.clone(of: 0, on: 2))
        _ = try grant(at: 0)
        let before = try grant(at: 0)
        _ = try grant(at: 2)
        cluster.heal()
        try cluster.becomesWhole(trustMs: 60_000, eventsMs: 30_000)
        let after = try grant(at: 0)
        guard after.turn > before.turn, after.claim > before.claim else {
            throw Violation("a node issues no fencing token twice", "\(after) after \(before)")
        }
    }
}
