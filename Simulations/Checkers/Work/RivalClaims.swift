import Engine
import Gossip
import JSON
import NodeCore
import Work

/// Two agents keep claiming and renewing one strict task at random nodes. Neither gives it up, so their leases must not
/// overlap. This is a part of `StrictWorkload`.
final class RivalClaims {
    private static let task = "contested"
    private static let agents = ["rival-0", "rival-1"]
    private static let leaseMs: UInt64 = 6_000

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private var isPosted = false
    private var foundings = 0
    /// The end of each acknowledged lease, in milliseconds since the Unix epoch.
    private var leases: [(agent: String, untilMs: UInt64)] = []

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    var leaseCount: Int { leases.count }

    func step() {
        guard !cluster.mayBreakStrictLeases, let node = cluster.anyNode(&random) else { return }
        guard isPosted else { return post(at: node) }
        guard let agent = random.pick(Self.agents) else { return }
        cluster.send(.post("/api/tasks/\(Self.task)/claim"), #"{"agent_id":"\#(agent)"}"#, to: node) {
            [self] (response) throws(Violation) in
            guard response.isSuccess, !cluster.mayBreakStrictLeases,
                let untilMs = response.json["lease_expires_at"]?.text.flatMap(ISOTime.milliseconds)
            else { return }
            // A cluster that was founded after the loss of all members need not know their leases.
            if foundings != cluster.operatorState.foundings { leases = [] }
            foundings = cluster.operatorState.foundings
            let slackMs = cluster.clockSpreadMs + 500
            for other in leases where other.agent != agent {
                guard max(untilMs, other.untilMs) - min(untilMs, other.untilMs) + slackMs < Self.leaseMs else {
                    continue
                }
                throw Violation(
                    "the leases of a strict task do not overlap",
                    "\(agent) has it until \(untilMs), and \(other.agent) until \(other.untilMs)")
            }
            leases.append((agent, untilMs))
        }
    }

    private func post(at node: Node) {
        for agent in Self.agents { cluster.introduce(agent, at: node) }
        let body =
            #"{"id":"\#(Self.task)","created_by":"\#(Self.agents[0])","description":"d","strict":true,"#
            + #""lease_ms":\#(Self.leaseMs),"retry_ms":0,"max_attempts":100}"#
        cluster.send(.post("/api/tasks"), body, to: node) { [self] in isPosted = isPosted || $0.isSuccess }
    }

    /// Cancels the task, so that no lease ends during the final checks.
    func settle() throws(Violation) {
        guard let node = cluster.anyNode(&random) else { return }
        cluster.send(.delete("/api/tasks/\(Self.task)"), "{}", to: node)
        try cluster.run(milliseconds: 1_000)
    }
}
