import Access
import Engine
import Gossip
import JSON
import NodeCore

/// One side of a partition revokes a token. The other side cannot know, and goes on.
struct RevokedOnOneSide: Scenario {
    static let name = "revoked-on-one-side"
    static let promise = "A revoked token is refused where that is known, and everywhere once the network is whole."

    func options(_ dice: inout Dice) -> Options { .twoSides(&dice) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.found()
        let digest = [UInt8](repeating: 7, count: 32)
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        func status(_ node: Node) throws(Violation) -> UInt16 {
            let caller = Claim(nil, .token("t1", digest: digest))
            return try cluster.ask(node, .get("/api/access/me"), by: caller).status
        }
        func operate(_ request: Request, _ wanted: UInt16, _ body: String = "") throws(Violation) {
            let answer = try cluster.ask(
                cluster.nodes[one], request, by: cluster.nodes[one].operatorClaim, Array(body.utf8))
            guard answer.status == wanted else {
                throw Violation("a valid request is accepted", "\(request): \(answer.status)")
            }
        }
        let token = NewToken(id: "t1", text: "hyt_t1_secret", digest: digest)
        try operate(.post("/api/access/tokens").attaching(token), 201, #"{"subject":"ada","roles":["agent"]}"#)
        try cluster.eventually("a new token is accepted everywhere", withinMs: 10_000) { (cluster) throws(Violation) in
            for node in cluster.running where try status(node) != 200 { return "node \(node.index) refuses it" }
            return nil
        }
        try cluster.part(minority)
        try operate(.delete("/api/access/tokens/t1"), 204)
        try cluster.run(milliseconds: 2_000)
        let found = (try status(cluster.nodes[one]), try status(cluster.nodes[other]))
        guard found == (401, 200) else {
            throw Violation("a revoked token is refused where that is known", "\(found.0) there, \(found.1) elsewhere")
        }
        try cluster.becomeOne()
        for node in cluster.running {
            let found = try status(node)
            guard found == 401 else {
                throw Violation(
                    "a revoked token is refused everywhere once the network is whole", "node \(node.index): \(found)")
            }
        }
    }
}
