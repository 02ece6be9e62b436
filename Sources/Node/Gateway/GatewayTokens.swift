import HyphaClient
import CLISupport
import JSON
import Synchronization
import Transport

/// Finds the agent that asks a gateway. The cluster decides whether a client may act as that agent.
///
/// An API key is `TOKEN`, `hypha:AGENT[:TASK@ATTEMPT]`, or both joined by `+`. A key without a token counts only on the
/// gateway's machine, and only if the nodes accept clients without a token.
final class GatewayTokens: Sendable {
    private static let knownMs: UInt64 = 1_000

    private let nodes: [NodeURL]

    /// The verified agent for a token and a claimed name.
    private let known = Mutex<[[String]: (agent: String, untilMs: UInt64)]>([:])

    init(_ nodes: [NodeURL]) { self.nodes = nodes }

    /// - Throws: 401 or 403 if the client may not act as an agent, and 503 if no node answers.
    func asker(_ credential: String, named: String?, isLocal: Bool) throws(NodeError) -> ModelCall.Asker {
        let key = credential.hasPrefix("Bearer ") ? credential.dropFirst(7) : credential[...]
        let halves = key.hasPrefix("hypha:") ? ["", key] : key.split(separator: "+", maxSplits: 1)
        let parts = halves.count == 2 ? halves[1].split(separator: ":", maxSplits: 2).map { String($0) } : []
        let task = parts.count > 2 ? parts[2].split(separator: "@", maxSplits: 1).map { String($0) } : []
        let (proof, claimed) = (String(halves.first ?? ""), parts.count > 1 ? parts[1] : named ?? "")
        // SDKs insist on some key, so on this machine a key that is no token counts as none.
        let isToken = !isLocal || proof.hasPrefix("hyt_") || proof.hasPrefix("eyJ")
        guard isLocal || !proof.isEmpty else {
            throw NodeError(.unauthenticated, "a token of the cluster is needed: Authorization: Bearer hyt_…")
        }
        let agent = try verify(isToken ? proof : "", as: claimed)
        return ModelCall.Asker(agent: agent, task: task.first, attempt: task.count > 1 ? task[1] : "")
    }

    private func verify(_ token: String, as claimed: String) throws(NodeError) -> String {
        let now = WallClock.milliseconds()
        if let found = known.withLock({ $0[[token, claimed]] }), found.untilMs > now { return found.agent }
        let me: JSONValue
        do {
            let agent = claimed.isEmpty ? nil : claimed
            me = try Client.forUser(nodes, agent: agent, token: token, retryTimeout: .seconds(3)).blockingRequest(
                .get, "/api/access/me")
        } catch {
            guard let rejection = error as? APIError, rejection.status < 500 else {
                throw NodeError(.unavailable, "no node can verify the API key: \(error)")
            }
            throw NodeError(
                rejection.status == 403 ? .forbidden : .unauthenticated,
                "the cluster refuses the API key: \(rejection.message)")
        }
        let isOperator = me["grants"] == .texts(["everything"])
        guard let agent = me["agent_id"]?.string ?? (isOperator ? me["subject"]?.string ?? "" : nil) else {
            throw NodeError(.forbidden, "the API key stands for no agent; use an agent's token or hypha:NAME")
        }
        known.withLock { known in
            if known.count > 10_000 { known = [:] }
            known[[token, claimed]] = (agent, now + Self.knownMs)
        }
        return agent
    }
}
