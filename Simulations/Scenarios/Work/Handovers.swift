import Gossip
import JSON
import NodeCore

/// Clients raise counters with `If-Match` while a node joins and each node in turn restarts gracefully.
struct CountersThroughRestarts: Scenario {
    static let name = "counters-through-restarts"
    static let invariant = "No conditional write is lost when nodes join, leave and return."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3 + Int(rng.below(2)), hasDisks: true, &rng)
        (options.latencyUs, options.jitterUs) = (2_000, 6_000)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let counters = CounterWorkload(cluster, cluster.faults)
        for node in cluster.nodes.dropLast() { cluster.start(node.index) }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        try cluster.run(milliseconds: 5_000)
        try counters.run(steps: 50, everyMs: 10)
        try counters.start(cluster.nodes[cluster.nodes.count - 1], everyMs: 10)
        for node in cluster.nodes {
            try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
            try cluster.run(milliseconds: 1_000)
            try counters.restart(node, everyMs: 10)
        }
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        guard counters.acceptedCount >= 50, cluster.interruptions == 0 else {
            throw Violation(
                "conditional writes succeed during a rolling restart",
                "\(counters.acceptedCount) writes, \(cluster.interruptions) faults")
        }
    }
}

/// A node restarts while its peer accepts connections, but sends no handshake.
struct PendingHandshake: Scenario {
    static let name = "pending-handshake"
    static let invariant = "A restarted node stays stale while a handshake is pending, but not for ever."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 2, hasDisks: true, &rng)
        options.profile = .fast
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        func expect(isStale: Bool, _ invariant: String) throws(Violation) {
            let health = try cluster.response(.get("/health"), at: 0).1
            guard (health["mode"]?.text == "stale") != isStale else { return }
            throw Violation(invariant, "\(health)")
        }
        try cluster.startTogether()
        try cluster.run(milliseconds: 1_000)
        // Datagrams pass, but the handshake waits behind a write that the disk does not store.
        cluster.inject(DiskFault.stuck(ms: 8_000), cluster.nodes[1])
        cluster.send(.put("/api/context/\(AgentAction.namespace)/key"), #"{"value":1}"#, to: cluster.nodes[1])
        try cluster.restartNow(0)
        for _ in 0..<30 {
            try expect(isStale: true, "a node does not coordinate while a handshake is pending")
            try cluster.run(milliseconds: 100)
        }
        try cluster.run(milliseconds: 2_000)
        try expect(isStale: false, "a peer that never responds stops nobody")
        try cluster.run(milliseconds: 2_000)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
    }
}

/// Two agents compete for a strict task while durable nodes are killed or lose power, one at a time and all at once.
struct StrictThroughCrashes: Scenario {
    static let name = "strict-through-crashes"
    static let invariant = "The leases of a strict task never overlap, however often nodes with disks crash."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        (options.profile, options.statesSize) = (.fast, true)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let rivals = RivalClaims(cluster, cluster.faults)
        func compete(forMs ms: UInt64) throws(Violation) {
            for _ in 0..<ms / 100 {
                rivals.step()
                try cluster.run(milliseconds: 100)
            }
        }
        try cluster.startTogether()
        try compete(forMs: 5_000)
        for victims in [[0], [1], [2], [0, 1, 2]] {
            let downMs = 100 + cluster.faults.below(4_000)
            if cluster.faults.oneIn(2) {
                cluster.inject(.power(victims, downMs: downMs))
            } else {
                for node in victims { cluster.inject(.crash(node, downMs: downMs)) }
            }
            try compete(forMs: downMs + 2_000)
        }
        let before = rivals.leaseCount
        try compete(forMs: 8_000)
        guard rivals.leaseCount > before else { throw Violation("strict claims succeed after the crashes") }
        try rivals.settle()
    }
}

/// A node stops while two requests wait for an execution: the one that has started it, and a read.
struct StoppedWhileWaiting: Scenario {
    static let name = "stopped-while-waiting"
    static let invariant = "A request that has taken effect is never declined as if it had not."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 2, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let body = #"{"id":"x","name":"\#(ClientPool.idleWorkflow)","steps":[{"id":"s","wait":{"for_ms":900000}}]}"#
        var codes: [String: String] = [:]
        cluster.send(.post("/api/executions?wait_ms=20000"), body, to: cluster.nodes[1]) {
            codes["start"] = $0.json["code"]?.text
        }
        try cluster.run(milliseconds: 200)
        cluster.send(.get("/api/executions/x?wait_ms=20000"), to: cluster.nodes[1]) {
            codes["read"] = $0.json["code"]?.text
        }
        try cluster.run(milliseconds: 200)
        cluster.leave(1)
        try cluster.run(milliseconds: 6_000)
        guard codes == ["start": "outcome_unknown", "read": "unavailable"] else {
            throw Violation(Self.invariant, "\(codes.sorted { $0.key < $1.key })")
        }
    }
}
