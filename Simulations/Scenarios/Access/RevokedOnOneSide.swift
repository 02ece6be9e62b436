import Access
import Engine
import Gossip
import JSON
import NodeCore

/// One side of a partition revokes a token. The other side keeps accepting it until the partition heals.
struct RevokedOnOneSide: Scenario {
    static let name = "revoked-on-one-side"
    static let invariant = "A revoked token is refused on the revoking side at once, and everywhere after the heal."

    func options(_ rng: inout SeededRandom) -> Options { .twoSides(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.setUpAgents()
        let digest = [UInt8](repeating: 7, count: 32)
        let minority = cluster.drawMinority()
        let (one, other) = Cluster.ends(minority, of: cluster.nodes.count)
        func status(_ node: Node) throws(Violation) -> UInt16 {
            let caller = Credential(nil, .token("t1", digest: digest))
            return try cluster.ask(node, .get("/api/access/me"), by: caller).status
        }
        func operate(_ request: Request, _ wanted: UInt16, _ body: String = "") throws(Violation) {
            let response = try cluster.ask(
                cluster.nodes[one], request, by: cluster.nodes[one].operatorCredential, Array(body.utf8))
            guard response.status == wanted else {
                throw Violation("a valid request is accepted", "\(request): \(response.status)")
            }
        }
        let token = NewToken(id: "t1", text: "hyt_t1_secret", digest: digest)
        try operate(.post("/api/access/tokens").attaching(token), 201, #"{"subject":"ada","roles":["agent"]}"#)
        try cluster.eventually("a new token is accepted everywhere", withinMs: 10_000) { (cluster) throws(Violation) in
            for node in cluster.running where try status(node) != 200 { return "node \(node.index) refuses it" }
            return nil
        }
        try cluster.isolate(minority)
        try operate(.delete("/api/access/tokens/t1"), 204)
        try cluster.run(milliseconds: 2_000)
        let found = (try status(cluster.nodes[one]), try status(cluster.nodes[other]))
        guard found == (401, 200) else {
            throw Violation(
                "a revoked token is refused only on the revoking side", "\(found.0) there, \(found.1) elsewhere")
        }
        try cluster.healAndCheck()
        for node in cluster.running {
            let found = try status(node)
            guard found == 401 else {
                throw Violation(
                    "a revoked token is refused everywhere after the heal", "node \(node.index): \(found)")
            }
        }
    }
}
