import CRDT
import Gossip
import Testing

@testable import Engine
@testable import NodeCore

/// Three nodes, of which the last one can be cut off.
extension NodeWorld {
    static func networked(agents: [String] = []) -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        for _ in 0..<3 { world.add(profile: .fast) }
        world.run(milliseconds: 2_000)
        world.registerAgent(agents)
        world.run(milliseconds: 500)
        return world
    }

    /// By default, for long enough that the sides declare each other dead.
    mutating func cutLastNode(forMs milliseconds: UInt64 = 10_000) {
        run(milliseconds: 500)
        cutOff = [2]
        run(milliseconds: milliseconds)
    }

    mutating func rejoin(byMerging: Bool = false) {
        guard !byMerging else { return healByMerging() }
        cutOff = []
        run(milliseconds: 8_000)
    }

    /// Runs the cluster until no node has a document of a kind, for an hour at most.
    mutating func awaitRemoval(of kind: DocumentKind) {
        for _ in 0..<360 {
            if nodes.allSatisfy({ $0.engine.kernel.documents.names(prefix: kind.prefix).isEmpty }) { return }
            run(milliseconds: 10_000)
        }
        Issue.record("documents of the kind \(kind.rawValue) remain")
    }

    /// The reports of lost writes at a node, each as its writer, its field and its value.
    mutating func lostWrites(_ i: Int) -> [String] {
        announced(i, "hypha.cluster").filter { $0["writer"] != nil }.map { report in
            ["writer", "detail", "lost"].map { report[$0] as? String ?? "?" }.joined(separator: " ")
        }
    }
}
