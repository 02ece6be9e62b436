import Gossip

/// An attacker records the datagrams of a partitioned node, and delivers them after that node was replaced and
/// forgotten. The receivers have never seen these datagrams, so only their age reveals the replay.
struct WithheldDatagrams: Scenario {
    static let name = "withheld-datagrams"
    static let invariant = "A sealed datagram that is delivered minutes late does not bring back a former member."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        options.isSealed = true
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        cluster.inject(.partition([2]))
        try cluster.run(milliseconds: 40_000)
        let withheld = cluster.recorded.filter { $0.from == 2 }
        cluster.crash(2)
        cluster.heal()
        cluster.start(2)
        try cluster.run(milliseconds: 330_000)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        for (from, to, bytes) in withheld {
            cluster.eventQueue.add(.datagram(from: from, to: to, bytes: bytes), at: cluster.now + 1)
        }
        try cluster.run(milliseconds: 100)
        if let membershipMismatch = try cluster.membershipMismatch() {
            throw Violation("a former member stays away", membershipMismatch)
        }
    }
}
