import Engine
import Gossip
import JSON
import NodeCore

/// The holder of a turn crashes together with an agent in the queue. Later, the node of another holder dies.
struct CrashedSpeaker: Scenario {
    static let name = "crashed-speaker"
    static let invariant = "A crashed agent loses its turn and its place within 15 s, but none of its reputation."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: rng.oneIn(2), &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        var group = SpeakingGroup(at: [0, 1, 2, 1, 2], of: cluster)
        try group.awaitRound()
        let (holder, waiter) = (group.speakers[3], group.speakers[4])
        let token = try group.awaitTurn(of: holder)
        func reputations() throws(Violation) -> [JSON] {
            try [holder, waiter].map { (speaker) throws(Violation) in
                try cluster.response(.get("/api/agents/\(speaker.agent.name)/reputation"), at: 0).1
            }
        }
        holder.crash()
        waiter.crash()
        try group.run(milliseconds: 500)
        let before = try reputations()
        try group.awaitRound()
        try cluster.expect(
            409..<410, "the token of an absent agent is refused", .post("/api/chats/\(TurnTaker.chat)/messages"),
            by: holder.agent.credential, Array(#"{"content":"late","token":\#(token)}"#.utf8), at: 1)
        try check(cluster, "an absence costs no reputation") { (_) throws(Violation) in try reputations() == before }

        let victim = Int(cluster.faults.below(3))
        let others = cluster.nodes.indices.filter { $0 != victim }
        _ = try group.awaitTurn(of: group.speakers[victim])
        cluster.crash(victim)
        try group.run(until: "a killed node is declared dead") { () throws(Violation) in
            try cluster.all(others, take: [victim], for: "dead")
        }
        group.assumeDetection()
        try group.awaitRound()
        group.stop()
    }
}

/// A partition begins while an agent has the turn, and agents of both sides are in the queue.
struct SpeakerBeyondTheCut: Scenario {
    static let name = "speaker-beyond-the-cut"
    static let invariant = "Within 15 s after a partition is detected, each side takes turns among its own agents."

    func options(_ rng: inout SeededRandom) -> Options {
        .scripted(size: 3 + Int(rng.below(3)), hasDisks: rng.oneIn(2), &rng)
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        var group = SpeakingGroup(at: Array(cluster.nodes.indices), of: cluster)
        try group.awaitRound()
        let minority = cluster.drawMinority()
        let majority = cluster.nodes.indices.filter { !minority.contains($0) }
        _ = try group.awaitTurn(of: group.speakers[Int(cluster.faults.below(UInt64(cluster.nodes.count)))])
        cluster.inject(.partition(minority))
        try group.run(until: "each side declares the other dead") { () throws(Violation) in
            try cluster.mutuallyDead(minority, majority)
        }
        group.assumeDetection()
        for _ in 0..<3 { try group.awaitRound() }

        cluster.heal()
        try group.run(until: "all running nodes see each other as alive") { () throws(Violation) in
            try cluster.membershipMismatch() == nil
        }
        for _ in 0..<2 { try group.awaitRound() }
        group.stop()
    }
}
