import Access
import Engine
import Gossip
import JSON
import NodeCore

/// Creates, uses, restricts and revokes tokens at random nodes.
///
/// Each token has a role of its own with one extra grant, and its rights only ever shrink. So a node that has shown
/// fewer rights must never show more, unless it has lost its state.
final class TokenWorkload: Workload {
    private enum Rights: Comparable { case revoked, restricted, full }

    private final class Token {
        let id: String
        let expiresMs: UInt64?
        var created: Acknowledgement?
        /// The fewest rights that any request has set, whether or not it was acknowledged.
        var requested = Rights.full
        /// Whether a node has written the token's role before it had received the role's creation, so that the two
        /// writes are concurrent.
        var hasConcurrentRole = false
        var reductions: [(rights: Rights, source: Acknowledgement)] = []

        init(id: String, expiresMs: UInt64?) { (self.id, self.expiresMs) = (id, expiresMs) }

        var credential: Credential { Credential(nil, .token(id, digest: TokenWorkload.digest)) }

        /// The most rights that the token may have, given the reductions that these nodes have shown.
        func limit(where counts: (Acknowledgement) -> Bool) -> Rights {
            reductions.filter { counts($0.source) }.map(\.rights).min() ?? .full
        }
    }

    private static let digest = [UInt8](repeating: 7, count: 32)
    private static let grant = "write topic secrets"
    private static let probe = Request.get("/api/access/check", query: ["grant": grant])

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var tokens: [Token] = []

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    func step() {
        guard let node = cluster.anyNode(&random) else { return }
        guard let token = random.pick(tokens.suffix(4)), !random.oneIn(12) else { return create(at: node) }
        switch random.below(20) {
        case 0, 1: reduce(token, to: .revoked, .delete("/api/access/tokens/\(token.id)"), at: node)
        case 2:
            reduce(
                token, to: .restricted, .put("/api/access/roles/\(token.id)"), #"{"grants":["read topic news"]}"#,
                at: node)
        case 3: reduce(token, to: .restricted, .delete("/api/access/roles/\(token.id)"), at: node)
        default: for node in cluster.nodes where random.oneIn(2) { use(token, at: node) }
        }
    }

    private func create(at node: Node) {
        let expiresMs = random.oneIn(2) ? cluster.wallMs + 3_000 + random.below(20_000) : nil
        let token = Token(id: "t\(tokens.count)", expiresMs: expiresMs)
        tokens.append(token)
        cluster.send(
            .put("/api/access/roles/\(token.id)"), #"{"grants":["\#(Self.grant)"]}"#, by: node.operatorCredential,
            to: node)
        let body =
            #"{"subject":"\#(token.id)","roles":["\#(token.id)"],"grants":["read cluster status"],"#
            + #""expires_at":\#(expiresMs?.description ?? "null")}"#
        let new = NewToken(id: token.id, text: "hyt_\(token.id)_secret", digest: Self.digest)
        cluster.send(.post("/api/access/tokens").attaching(new), body, by: node.operatorCredential, to: node) {
            response in
            if response.isSuccess { token.created = response.source }
        }
    }

    private func reduce(_ token: Token, to rights: Rights, _ request: Request, _ body: String = "", at node: Node) {
        token.requested = min(token.requested, rights)
        cluster.send(request, body, by: node.operatorCredential, to: node) { response in
            // Status 201 means that the node did not know the role yet. This restriction, and later ones that build
            // only on it, are then concurrent with the role's creation and may be overwritten by it. So they are not
            // recorded here, but only once a node that knows the token has enforced them.
            if response.status == 201 { token.hasConcurrentRole = true }
            if response.isSuccess, rights == .revoked || !token.hasConcurrentRole {
                token.reductions.append((rights, response.source))
            }
        }
    }

    private func use(_ token: Token, at node: Node) {
        let limit = token.limit { $0.node == node.index && $0.history == node.history }
        let sentMs = cluster.wallMs
        cluster.send(Self.probe, by: token.credential, to: node) { [self] (response) throws(Violation) in
            guard let rights = Self.rights(response.status, response.json) else { return }
            try verify(token, has: rights, atMost: limit, sentMs: sentMs, at: node)
            if rights < limit { token.reductions.append((rights, response.source)) }
        }
    }

    /// The rights according to a probe's response; nil if the token is unknown or expired, or the node is unavailable.
    private static func rights(_ status: Int, _ json: JSON) -> Rights? {
        if status == 200 { return json["allowed"] == .bool(true) ? .full : .restricted }
        return status == 401 && json["message"]?.text?.hasSuffix("was revoked") == true ? .revoked : nil
    }

    private func verify(
        _ token: Token, has rights: Rights, atMost limit: Rights, sentMs: UInt64, at node: Node
    ) throws(Violation) {
        let detail = "token \(token.id) at node \(node.index)"
        if rights > limit {
            throw Violation(
                limit == .revoked ? "a revoked token stays revoked" : "a removed grant stays removed", detail)
        }
        if rights != .revoked, !cluster.hasClockDaysBehind, let expiresMs = token.expiresMs,
            sentMs > expiresMs + cluster.clockSpreadMs
        {
            throw Violation("an expired token is refused", detail)
        }
    }

    func check() throws(Violation) {
        for token in tokens {
            let limit = token.limit { cluster.survives($0) }
            let mustWork = token.requested != .revoked && token.created.map { cluster.survives($0) } == true
            for node in cluster.running {
                let forged = Credential(nil, .token(token.id, digest: Self.digest.dropLast() + [8]))
                guard try cluster.response(Self.probe, by: forged, at: node.index).0 == 401 else {
                    throw Violation("a token with a wrong secret is refused", "token \(token.id) at node \(node.index)")
                }
                let sentMs = cluster.wallMs
                let (status, json) = try cluster.response(Self.probe, by: token.credential, at: node.index)
                let rights = Self.rights(status, json)
                if let rights { try verify(token, has: rights, atMost: limit, sentMs: sentMs, at: node) }
                let mayBeExpired = token.expiresMs ?? .max < cluster.wallMs + cluster.clockSpreadMs
                if mustWork, !mayBeExpired, rights ?? .revoked < token.requested {
                    throw Violation("a valid token works at every node", "\(token.id) at node \(node.index): \(json)")
                }
            }
        }
    }
}
