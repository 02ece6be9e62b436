import Chats
import Context
import Engine
import Gossip
import JSON
import Mailboxes
import NodeCore
import Work

/// Checks that healthy nodes make progress while other nodes are slow, full, paused or down.
///
/// During the fault schedule, each healthy node must acknowledge a local write within `writeLimitUs`. Those faults
/// follow each other too quickly for a coordinator to be replaced. So `check` injects one more fault into a coordinator
/// after the run, and keeps it active until all other nodes have claimed its task, obtained its turn and taken from its
/// mailbox.
final class ProgressWorkload: Workload {
    private static let name = "progress"
    private static let writeLimitUs: UInt64 = 12_000_000
    private static let coordinatorLimitMs: UInt64 = 90_000

    private unowned let cluster: Cluster
    private var random: SeededRandom
    /// For each healthy node: the number of its current process (`Node.life`), and the time of its last acknowledged
    /// write or of its return to health.
    private var progress: [Int: (life: Int, at: UInt64)] = [:]
    private var lastRefusal: [Int: JSON] = [:]

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    func step() {
        for node in cluster.nodes {
            let index = node.index
            guard isHealthy(node), let (life, at) = progress[index], life == node.life else {
                progress[index] = isHealthy(node) ? (node.life, cluster.now) : nil
                continue
            }
            guard cluster.now < at + Self.writeLimitUs else {
                let detail = "node \(index) responds with \(lastRefusal[index] ?? .null)"
                return cluster.fail("a healthy node acknowledges local writes", detail)
            }
            guard cluster.now > at + Self.writeLimitUs * 2 / 3 else { continue }
            cluster.send(.put("/api/context/\(Self.name)/\("n\(index)")"), #"{"value":1}"#, to: node) {
                [self] response in
                if response.isSuccess { progress[index]?.at = cluster.now } else { lastRefusal[index] = response.json }
            }
        }
    }

    private func isHealthy(_ node: Node) -> Bool {
        guard node.state == .up, !node.isPaused, node.isMember else { return false }
        guard let disk = node.disk else { return true }
        return disk.capacity == nil && max(disk.slowUntil, disk.stuckUntil) < cluster.now
            && !node.diskDamage.wasEverDamaged
    }

    func check() throws(Violation) {
        guard cluster.running.count > 1, let victim = cluster.anyNode(&random) else { return }
        let ms = 2 * Self.coordinatorLimitMs
        var faults: [Fault] = [
            .partition([victim.index]), .pause(victim.index, ms: ms), .crash(victim.index, downMs: ms),
        ]
        if victim.disk != nil {
            faults += [.slow(ms: ms), .stuck(ms: ms), .full(leftBytes: 0, ms: ms)].map { .disk(victim.index, $0) }
        }
        if let fault = random.pick(faults) { try replaceCoordinator(victim, after: fault) }
    }

    /// Makes a node the coordinator of a task, a chat and a mailbox, injects a fault into it, and uses all three at
    /// every other node.
    func replaceCoordinator(_ victim: Node, after fault: Fault) throws(Violation) {
        let take = Request.post("/api/bus/mailbox/\(Self.name)/take?max=1")
        try cluster.establishTaskAndChat(Self.name, isStrict: false, slotMs: 86_400_000, at: victim)
        cluster.send(take, to: victim)
        try cluster.run(milliseconds: 1_000)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 30_000 + cluster.clockSpreadMs)

        cluster.inject(fault)
        let body = #"{"agent_id":"\#(Self.name)"}"#
        let requests = [
            (Request.post("/api/tasks/\(Self.name)/claim"), body),
            (.post("/api/chats/\(Self.name)/speaker/request"), body), (take, ""),
        ]
        // Send one write to the faulty node first. If the fault is a full disk, this uses up the remaining space, so
        // that the node cannot still serve the first request below.
        cluster.send(.put("/api/context/\(Self.name)/fault"), #"{"value":1}"#, to: victim)
        for node in cluster.running where node !== victim {
            for (request, body) in requests { try succeeds(request, body, at: node, during: fault) }
        }
    }

    /// Repeats a request until it succeeds.
    private func succeeds(_ request: Request, _ body: String, at node: Node, during fault: Fault) throws(Violation) {
        var last: Response?
        try cluster.eventually("healthy nodes replace a faulty coordinator", withinMs: Self.coordinatorLimitMs) {
            (cluster) throws(Violation) in
            cluster.send(request, body, to: node) { last = $0 }
            try cluster.run(milliseconds: last == nil ? 50 : 1_000)
            return last?.isSuccess == true ? nil : "\(fault.summary); node \(node.index): \(last?.json ?? .null)"
        }
    }
}
