import Engine
import JSON
import NodeCore

/// Checks that a fault-free cluster needs no repairs and receives no duplicates, because every entry is pushed exactly
/// once. This detects bugs in the push path that anti-entropy would otherwise hide.
enum RedundantTraffic {
    static let counters = ["hypha_repairs_total", "hypha_replicated_duplicates_total"]

    /// Returns a violation if one of `counters` has changed.
    static func waste(_ before: [String: Int], _ after: [String: Int], at node: Int) -> Violation? {
        for name in counters where before[name] != after[name] {
            return Violation(
                "\(name) does not rise in the absence of faults",
                "from \(before[name] ?? -1) to \(after[name] ?? -1) at node \(node)")
        }
        return nil
    }
}

extension Cluster {
    /// The metrics of a node, by name.
    func metrics(of node: Node) throws(Violation) -> [String: Int] {
        FinalStateInvariants.metrics(try ask(node, .get("/metrics")).body)
    }

    /// Advances time, and checks that no node is suspected and that no repair or duplicate occurs.
    func runWithoutFaults(milliseconds: UInt64) throws(Violation) {
        var before: [[String: Int]] = []
        let peers = running
        for node in peers { before.append(try metrics(of: node)) }
        try runWithoutSuspicions(milliseconds: milliseconds)
        for (node, before) in zip(peers, before) where node.isRunning {
            if let waste = RedundantTraffic.waste(before, try metrics(of: node), at: node.index) { throw waste }
        }
    }

    /// Describes a node that is still repairing or has entries waiting for their causes; nil if there is none.
    func pendingRepair() throws(Violation) -> String? {
        // On a slow link, frames from the fault phase can delay later frames for a long time.
        if wires.contains(where: { $0.ends.contains { $0.isOpen && $0.freeAt > now + 200_000 } }) {
            return "a link is still busy"
        }
        for node in running where !node.isPaused {
            let (_, body) = try ask(node, .get("/health"))
            guard let health = try? JSONReader.parse(body) else {
                throw Violation("/health returns an object", String(decoding: body.prefix(300), as: UTF8.self))
            }
            if health["repairing"] != .bool(false) { return "node \(node.index) is still being repaired" }
            // Entries that wait for their causal dependencies count as a pending repair, unless those dependencies may
            // have been lost with the only node that had them.
            if !hasLostMemory, !hasLeftWhileCutOff, let waiting = health["waiting_bytes"]?.number, waiting > 0 {
                return "node \(node.index) holds \(waiting) bytes that wait"
            }
        }
        return nil
    }
}
