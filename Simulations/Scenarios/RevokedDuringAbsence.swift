import Access
import Engine
import Gossip
import NodeCore

/// A token is revoked while a node that has accepted it is cut off. Retention drops the entry before the node returns.
struct RevokedDuringAbsence: Scenario {
    static let name = "revoked-during-absence"
    static let promise = "A revocation that arrives only in a merged state takes effect."

    func options(_ dice: inout Dice) -> Options {
        var options = Options.twoSides(&dice)
        (options.disks, options.keptEntries) = (Options.allDisks(options.size), 60)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let token = NewToken(id: "t1", text: "hyt_t1_secret", digest: [UInt8](repeating: 7, count: 32))
        let claim = Claim(nil, .token(token.id, digest: token.digest))
        try cluster.found()
        cluster.send(.access(.createToken(token)), #"{"subject":"ada"}"#, to: cluster.nodes[0])
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 3_000)
        try cluster.everywhere("a valid token works at every node", .access(.me), by: claim) { status, _ in
            status == 200
        }
        try cluster.part([2])
        cluster.send(.access(.revokeToken(token.id)), to: cluster.nodes[0])
        for _ in 0..<4 * cluster.options.keptEntries { try cluster.act(.context(key: 0), at: 0) }
        cluster.jump(milliseconds: 86_400_000)
        try cluster.run(milliseconds: 60_000)
        cluster.heal()
        try cluster.becomesWhole(trustMs: 60_000, eventsMs: 30_000)
        try cluster.everywhere("a revoked token stays revoked", .access(.me), by: claim) { status, _ in status == 401 }
    }
}
