import CRDT
import Engine
import Events
import Gossip
import Graph
import JSON
import NodeCore
import ServiceKit

/// Checks that an idle cluster collects its garbage: it retires the logs of departed writers, drops tombstones, and
/// compacts signal operations. None of that may change the result of a read.
enum GarbageCollection {
    /// Describes garbage that a node still holds; nil if there is none.
    static func left(
        _ metrics: [String: Int], named: [String], living: Set<String>, removals: Bool, operations: Bool, at node: Int
    ) -> String? {
        if let gone = named.first(where: { !living.contains($0) }) {
            return "node \(node) names log \(gone), which has no writer"
        }
        if removals, let count = metrics["hypha_tombstones"], count > 0 {
            return "node \(node) remembers \(count) removals"
        }
        if operations, let count = metrics["hypha_operations"], count > 0 {
            return "node \(node) holds \(count) operations"
        }
        return nil
    }
}

extension Cluster {
    /// The time for which peers wait for the last entries of a node that has left.
    private static let partingMs: UInt64 = 60_000
    /// The longest retention window that this check waits for. Garbage with a longer window is not checked.
    private static let longestWindowMs: UInt64 = 30_000

    /// Advances time until all nodes have collected their garbage, and checks that reads are unchanged.
    func checkGarbageCollection(withinMs bound: UInt64) throws(Violation) {
        let removals = options.tombstonesMs <= Cluster.longestWindowMs
        let operations = options.operationsMs <= Cluster.longestWindowMs
        // Read the signals at a future time, which compaction cannot have passed.
        let at = wallMs + 24 * 3_600_000
        let before = try readings(at: at)
        let windowMs = max(removals ? options.tombstonesMs : 0, operations ? options.operationsMs : 0)
        // Extend the deadline by the retention window and by the time for which peers wait for a node that has left.
        let until = now + (bound + (windowMs > 0 ? windowMs + Cluster.partingMs : 0)) * 1_000
        while let left = try left(removals, operations) {
            guard now < until else {
                throw Violation("garbage is collected in time", left)
            }
            try run(milliseconds: 2_000)
        }
        for (index, (was, isNow)) in zip(before, try readings(at: at)).enumerated() where was != isNow {
            throw Violation(
                "garbage collection does not change any read",
                "node \(running[index].index): \(FinalStateInvariants.firstDifference(was, isNow))")
        }
    }

    private func left(_ removals: Bool, _ operations: Bool) throws(Violation) -> String? {
        // Collect the logs that version vectors may still list: the current log of each running node, or its previous
        // log if it has not written since its start.
        let logs = running.compactMap { $0.core?.engine.kernel.cluster.log }.flatMap { log in
            log.hasRead(log.me, 1) ? [log.me] : []
        }
        let silent = running.filter { node in !logs.contains { node.logs.contains($0.rawValue) } }
        let previous = silent.flatMap { $0.core?.engine.kernel.cluster.log.namedLogs(of: $0.replica) ?? [] }
        let living = Set((logs + previous).map(\.description))
        for node in running {
            let own = try memberViews(of: node).first { $0.replica == node.replica.description }
            let named = (own?.read.keys).map { $0.sorted() } ?? []
            let left = GarbageCollection.left(
                try metrics(of: node), named: named, living: living,
                removals: removals, operations: operations, at: node.index)
            if let left { return left }
        }
        return nil
    }

    /// The graph and the signals at time `at`, for each running node.
    private func readings(at: UInt64) throws(Violation) -> [[UInt8]] {
        var readings: [[UInt8]] = []
        for node in running {
            let signals = try ask(node, .get("/api/signals", query: ["at": at]))
            readings.append(try ask(node, .get("/api/graph/nodes?limit=10000")).body + signals.body)
        }
        return readings
    }
}

/// Checks that a node's health status is consistent with its responses.
extension Cluster {
    /// Checks that an unhealthy node refuses reads, unless its status implies that its state is complete.
    func checkRefusesReads(_ node: Node, health: [UInt8]) throws(Violation) {
        let report = try? JSONReader.parse(health)
        let status = report?["status"]?.text
        let complete: [HealthProblem] = [
            .copying, .syncing, .returning, .diskFull, .diskStuck, .farBehind, .lagging, .notReplicating, .removed,
            .lockedOut,
        ]
        if complete.contains(where: { $0.rawValue == status }) { return }
        let reads: [Request] = [
            .get("/api/events?limit=1"), .get("/api/graph/nodes?limit=1"),
            .get("/api/signals"),
            .get("/api/events/scope/\(ClientPool.scopes[0])?limit=1"),
        ]
        for read in reads {
            let (status, _) = try ask(node, read)
            if status == 503 { continue }
            // The response may have waited for the disk, or until the node had joined.
            if try response(.get("/health"), at: node.index).1["status"] != report?["status"] { return }
            throw Violation("a node that is catching up serves no reads", "\(status) to \(read) at node \(node.index)")
        }
    }

    /// Checks the health status of all nodes, and the replication progress that they report for their peers. It runs
    /// after every fault of a plan.
    func checkReportedState() throws(Violation) {
        for node in running where !node.isPaused && node.state == .up {
            // Do not expect a prompt refusal of reads from a node whose responses wait for its disk: the disk is busy,
            // or it filled up before the node's first commit was synced.
            let holdsBack = node.disk.map { $0.isBusy || node.commitsSynced == 0 } ?? false
            let (status, body) = try ask(node, .get("/health"))
            if status != 200, !holdsBack { try checkRefusesReads(node, health: body) }
        }
        try checkPeerProgress()
    }
}

/// Checks each node's record of how far its peers have applied each log. Garbage collection and repair rely on it.
extension Cluster {
    /// Checks that no node believes a peer to have applied more of a log than it has. Logs that are no longer in the
    /// peer's version vector are skipped.
    func checkPeerProgress() throws(Violation) {
        // Exempt the nodes that may have started from an old copy of their disk, or without its newest file: they have
        // fewer entries than they had reported to their peers.
        let setBack = Set(nodes.filter { setBackDisks > 0 && $0.diskDamage.wasEverDamaged }.map(\.replica.description))
        var seen: [String: (node: Int, read: [String: JSON])] = [:]
        var reported: [(node: Int, memberViews: [MemberView])] = []
        for node in running where !node.isPaused {
            let memberViews = try memberViews(of: node)
            reported.append((node.index, memberViews))
            let own = memberViews.first { $0.replica == node.replica.description }
            seen[node.replica.description] = (node.index, own?.read ?? [:])
        }
        for (node, memberViews) in reported {
            for memberView in memberViews {
                guard let truth = seen[memberView.replica], truth.node != node, !setBack.contains(memberView.replica)
                else {
                    continue
                }
                for (log, number) in memberView.read.sorted(by: { $0.key < $1.key }) {
                    guard let believed = number.number, let read = truth.read[log]?.number, believed > read else {
                        continue
                    }
                    throw Violation(
                        "no node overestimates a peer's read position",
                        "node \(node) believes that node \(truth.node) has read \(believed) of log \(log), it has "
                            + "read \(read)")
                }
            }
        }
    }

    /// Checks the entries that a node reports as lost in a `Hypha-Clock-Lost` header. No member that the node considers
    /// alive or suspect may have written them, or be known to have applied them.
    func checkReportedLoss(_ lost: CompactVector, at node: Node) throws(Violation) {
        for memberView in try memberViewsWithoutRequest(of: node)
        where memberView.state == "alive" || memberView.state == "suspect" {
            for entry in lost.entries {
                // Match the name as well as the id, because a node that was started from a cloned disk has the id of
                // its original.
                let member = running.first {
                    "\($0.replica)" == memberView.replica && $0.name == memberView.name
                }
                // Skip a member that has restarted on the other side of a partition, because this node cannot know of
                // the restart.
                let start = member.flatMap { node.core?.engine.kernel.cluster.membership.member($0.replica)?.nonce }
                if let member, network.isCut(member.index, node.index),
                    start != member.core?.engine.kernel.cluster.membership.me.nonce
                {
                    continue
                }
                let logs = member?.logs ?? []
                let wrote = logs.contains { entry.matches(ReplicaID($0)) }
                let read =
                    memberView.replica != node.replica.description
                    && memberView.read.contains { log, number in
                        UInt64(log, radix: 16).map { entry.matches(ReplicaID($0)) } ?? false
                            && UInt64(number.number ?? 0) >= entry.sequence
                    }
                guard wrote || read else { continue }
                throw Violation(
                    "no present member has written or read an entry that is reported as lost",
                    "\(entry) at node \(node.index), \(wrote ? "written" : "read") by \(memberView.name)")
            }
        }
    }

    /// Reads a node's membership list without sending an input, so it is safe while the node's effects are carried out.
    private func memberViewsWithoutRequest(of node: Node) throws(Violation) -> [MemberView] {
        guard let body = look(node, .get("/api/cluster")) else { return [] }
        return try MembershipInvariants.memberViews(body)
    }

    /// Reads from a node without changing its state; nil if it is not running.
    func look(_ node: Node, _ request: Request) -> [UInt8]? {
        node.isRunning ? node.look(request, at: now).body : nil
    }
}
