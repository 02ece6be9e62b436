import Access
import Engine
import Gossip
import JSON
import NodeCore

/// A token is revoked while a node that has accepted it is cut off. Retention drops the entry before the node returns.
struct RevokedDuringAbsence: Scenario {
    static let name = "revoked-during-absence"
    static let invariant = "A revocation that arrives only in a merged state takes effect."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        (options.disks, options.keptEntries) = (Options.allDisks(options.size), 60)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let token = NewToken(id: "t1", text: "hyt_t1_secret", digest: [UInt8](repeating: 7, count: 32))
        let credential = Credential(nil, .token(token.id, digest: token.digest))
        try cluster.setUpAgents()
        cluster.send(.post("/api/access/tokens").attaching(token), #"{"subject":"ada"}"#, to: cluster.nodes[0])
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try cluster.everywhere("a valid token works at every node", .get("/api/access/me"), by: credential) {
            status, _ in
            status == 200
        }
        try cluster.isolate([2])
        cluster.send(.delete("/api/access/tokens/\(token.id)"), to: cluster.nodes[0])
        for _ in 0..<4 * cluster.options.keptEntries { try cluster.act(.context(key: 0), at: 0) }
        cluster.jump(milliseconds: 86_400_000)
        try cluster.run(milliseconds: 60_000)
        cluster.heal()
        try cluster.awaitConvergence(trustMs: 60_000, eventsMs: 30_000)
        try cluster.everywhere("a revoked token stays revoked", .get("/api/access/me"), by: credential) { status, _ in
            status == 401
        }
    }
}

/// A node starts after ten days, and its peer's snapshot takes longer than its search for peers.
struct RevokedWhileOff: Scenario {
    static let name = "revoked-while-off"
    static let invariant = "A node that returns to its peers never accepts a token that was revoked during its absence."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.longAbsence(size: 2, &rng)
        options.bytesPerMs = 2
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let token = NewToken(id: "t1", text: "hyt_t1_secret", digest: [UInt8](repeating: 7, count: 32))
        try cluster.startTogether()
        cluster.send(.post("/api/access/tokens").attaching(token), #"{"subject":"ada"}"#, to: cluster.nodes[0])
        try cluster.run(milliseconds: 3_000)
        cluster.crash(1)
        cluster.send(.delete("/api/access/tokens/\(token.id)"), to: cluster.nodes[0])
        for number in 0..<200 { try cluster.writeKey("key-\(number)", number, at: 0) }
        cluster.jump(milliseconds: 10 * 86_400_000)
        cluster.start(1)
        try cluster.eventually("a revoked token stays revoked", withinMs: 60_000) { (cluster) throws(Violation) in
            let status = try cluster.response(
                .get("/api/access/me"), by: Credential(nil, .token(token.id, digest: token.digest)), at: 1
            )
            .0
            guard status != 200 else { throw Violation(Self.invariant, "200 at node 1") }
            return status == 401 ? nil : "\(status)"
        }
    }
}
