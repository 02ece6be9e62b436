import Engine
import Gossip
import JSON
import NodeCore

/// A scenario in which datagrams arrive, so that all members stay alive, but some TCP frames do not. The links then
/// time out and open again every few seconds.
protocol BlackHoleScenario: Scenario {
    static var sizes: ClosedRange<Int> { get }
    func play(_ cluster: Cluster, victim: Int, others: [Int]) throws(Violation)
}

extension BlackHoleScenario {
    static var sizes: ClosedRange<Int> { 3...4 }

    func options(_ rng: inout SeededRandom) -> Options {
        let size = Self.sizes.lowerBound + Int(rng.below(UInt64(Self.sizes.count)))
        return .scripted(size: size, &rng)
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        try cluster.run(milliseconds: 5_000)
        let victim = Int(cluster.faults.below(UInt64(cluster.nodes.count)))
        try play(cluster, victim: victim, others: cluster.nodes.indices.filter { $0 != victim })
        cluster.network.blackHole.paths = []
        cluster.retransmitAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 20_000)
        try cluster.run(milliseconds: 15_000)
        try expect(cluster, seconds: 5) { $0.allSatisfy { $0 == "ok" } }
    }

    /// Loses the frames above a size on some paths, and writes a value of 4,000 bytes at each of the `writers`.
    func drop(aboveBytes: Int = 1_300, on paths: [Cut], writers: [Int], _ cluster: Cluster) throws(Violation) {
        cluster.network.blackHole = (paths, aboveBytes)
        let body = #"{"value":"\#(String(repeating: "x", count: 4_000))"}"#
        for node in writers {
            try cluster.submit(.put("/api/context/\(AgentAction.namespace)/\("k\(node)")"), body, at: node)
        }
    }

    /// Checks the statuses of all nodes once a second.
    func expect(_ cluster: Cluster, seconds: Int, _ isRight: ([String]) -> Bool) throws(Violation) {
        for _ in 0..<seconds {
            try cluster.run(milliseconds: 1_000)
            var statuses: [String] = []
            for node in cluster.nodes.indices {
                statuses.append(try cluster.response(.get("/health"), at: node).1["status"]?.text ?? "")
            }
            guard isRight(statuses) else { throw Violation(Self.invariant, "\(statuses) at \(cluster.now / 1_000) ms") }
        }
    }

    /// Checks that the victim reports a status after some time and keeps it, and that all others stay healthy.
    func expect(_ status: String, at victim: Int, afterSeconds: Int, _ cluster: Cluster) throws(Violation) {
        func areOthersHealthy(_ all: [String]) -> Bool { all.indices.allSatisfy { $0 == victim || all[$0] == "ok" } }
        try expect(cluster, seconds: afterSeconds, areOthersHealthy)
        try expect(cluster, seconds: 40) { $0[victim] == status && areOthersHealthy($0) }
    }
}

struct InboundBlackHole: BlackHoleScenario {
    static let name = "black-hole-inbound"
    static let invariant = "A node that receives no large frame is far behind, although its links keep reopening."
    static let sizes = 2...3

    func play(_ cluster: Cluster, victim: Int, others: [Int]) throws(Violation) {
        try drop(on: Cut.oneWay(from: others, to: [victim]), writers: [others[0]], cluster)
        try expect("far behind", at: victim, afterSeconds: 45, cluster)
    }
}

struct OutboundBlackHole: BlackHoleScenario {
    static let name = "black-hole-outbound"
    static let invariant = "A node whose large frames reach no peer is not replicating, and its peers stay healthy."

    func play(_ cluster: Cluster, victim: Int, others: [Int]) throws(Violation) {
        try drop(on: Cut.oneWay(from: [victim], to: others), writers: [victim], cluster)
        try expect("not replicating", at: victim, afterSeconds: 65, cluster)
    }
}

struct BlockedLinks: BlackHoleScenario {
    static let name = "blocked-links"
    static let invariant = "A node whose peers respond to probes but open no link is not replicating."

    func play(_ cluster: Cluster, victim: Int, others: [Int]) throws(Violation) {
        try drop(aboveBytes: 0, on: Cut.between([victim], others), writers: others + [victim], cluster)
        try expect("not replicating", at: victim, afterSeconds: 45, cluster)
    }
}

struct BlackHoleEverywhere: BlackHoleScenario {
    static let name = "black-hole-everywhere"
    static let invariant = "If no node can replicate to any other, exactly one stays healthy."
    static let sizes = 2...4

    func play(_ cluster: Cluster, victim: Int, others: [Int]) throws(Violation) {
        let all = others + [victim]
        try drop(
            aboveBytes: cluster.faults.oneIn(2) ? 0 : 1_300, on: Cut.oneWay(from: all, to: all), writers: all, cluster)
        try cluster.run(milliseconds: 110_000)
        try expect(cluster, seconds: 90) { $0.count { $0 == "ok" } == 1 }
    }
}
