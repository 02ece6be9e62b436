import CRDT
import Gossip

/// Four peers and a dozen clients with cursors that hop between them, quick and slow, while peers are cut off, killed and
/// sent away; in every third world logs are short, in every second one there are disks.
struct HoppingClients: Scenario {
    static let name = "hopping-clients"
    static let promise =
        "A client that goes on at another peer with its cursor misses nothing unsaid and sees nothing twice."

    func options(_ dice: inout Dice) -> Options {
        var options = Options()
        options.size = 4
        options.clients = 12
        options.agents = 8
        options.postIntervalMs = 150 + dice.below(200)
        options.twinRate = 0.1
        options.keptEntries = dice.below(3) == 0 ? 100 : 0
        options.disks = dice.below(2) == 0 ? Options.allDisks(4) : 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.becomesWhole(trustMs: 10_000, eventsMs: 1_000)
        cluster.startCrowd()
        try cluster.run(milliseconds: 5_000)
        for _ in 0..<3 {
            let side = Int(cluster.faults.below(4))
            cluster.strike(.partition([side]))
            try cluster.run(milliseconds: 1_000 + cluster.faults.below(8_000))
            cluster.heal()
            try cluster.run(milliseconds: cluster.faults.below(4_000))
            cluster.strike(.crash(Int(cluster.faults.below(4)), downMs: 200 + cluster.faults.below(4_000)))
            try cluster.run(milliseconds: 1_000 + cluster.faults.below(6_000))
            cluster.strike(.leave(Int(cluster.faults.below(4)), awayMs: 500 + cluster.faults.below(4_000)))
            try cluster.run(milliseconds: 2_000 + cluster.faults.below(6_000))
        }
        try cluster.run(milliseconds: 10_000)
        cluster.stopCrowd()
        try cluster.becomesWhole(trustMs: 20_000, eventsMs: 15_000)
        try check(cluster, "clients went on elsewhere, some ahead of their peer") {
            $0.tally[.resumes] >= 40 && $0.tally[.aheadResumes] >= 1
        }
        try cluster.finally()
    }
}

/// Two new nodes find each other first, and then a restarted node with a long history. A client resumes at one of them
/// when that has read only a part of the retired log, which the cursor does not name.
struct ResumeAtNewcomer: Scenario {
    static let name = "resume-at-newcomer"
    static let promise = "A node that has not read a retirement yet shows no event of the retired log again."

    func options(_ dice: inout Dice) -> Options {
        var options = Options.scripted(size: 3, &dice)
        (options.disks, options.bytesPerMs) = (Options.allDisks(1), 200)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let client = Client(number: 0, dice: Dice(seed: 0), interests: [.events, .bus], budget: nil, wantsAll: true)
        cluster.crowd.clients = [client]
        func connect(at node: Int) throws(Violation) {
            client.advice = [node]
            cluster.connect(client.number)
            try cluster.run(milliseconds: 100)
        }
        try cluster.startTogether()
        cluster.publishJob(at: 0)
        let padding = Array(#"{"value":"\#(String(repeating: "x", count: 20_000))"}"#.utf8)
        for _ in 0..<8 {
            try cluster.expect(200..<300, "a key is written", SocialAct(what: .context(key: 0)).request, padding, at: 0)
        }
        try cluster.restartNow(0)
        cluster.publishJob(at: 0)
        try cluster.run(milliseconds: 20_000)
        try connect(at: 0)
        cluster.drop(client)

        let retired = cluster.nodes[0].replica
        try check(cluster, "a cursor leaves out a retired log") { _ in
            client.cursor.flatMap(CompactVector.init(cursor:))?.entries.contains { $0.matches(retired) } == false
        }
        for node in [1, 2] { cluster.crash(node) }
        cluster.cut(Cut.between([0], [1, 2]))
        cluster.startAll()
        cluster.publishJob(at: 1)
        try cluster.run(milliseconds: 5_000)
        cluster.heal()
        try cluster.eventually("a new node reads the history", withinMs: 60_000) {
            $0.nodes[2].read[retired] > 0 ? nil : "node 2 has none of it"
        }
        try check(cluster, "the history arrives in several parts") {
            $0.nodes[2].read[retired] < $0.nodes[0].read[retired]
        }
        try connect(at: 2)
        try cluster.becomesWhole(trustMs: 20_000, eventsMs: 20_000)
        try cluster.everyClientHasAll()
    }
}
