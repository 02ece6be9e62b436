import Context
import Engine
import Gossip
import JSON
import NodeCore

/// A node reads a backlog from its only peer, whose progress reports are queued after that backlog. Meanwhile a third
/// node restarts, writes, dies and is forgotten. Its client resumes at the first node, which does not know that log.
struct BackloggedPeer: Scenario {
    static let name = "backlogged-peer"
    static let invariant = "A node that lags behind its peer reports no log as lost."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, &rng)
        (options.profile, options.bytesPerMs, options.forgetMs, options.knowsAll) = (.fast, 200, 4_000, false)
        options.disks = 1 << 2
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        func subscribe(at node: Int, cursor: String) -> Worker {
            cluster.openSocket(at: node, #"{"type":"subscribe","filter":{"topic":"news"},"cursor":"\#(cursor)"}"#)
        }
        for node in 0..<2 { cluster.start(node) }
        try cluster.run(milliseconds: 2_000)
        cluster.cut(Cut.between([1], [0, 2]))
        cluster.start(2)
        try cluster.run(milliseconds: 5_000)
        let body = Array(#"{"value":"\#(String(repeating: "x", count: 20_000))"}"#.utf8)
        for _ in 0..<200 {
            let request = Request.put("/api/context/\(AgentAction.namespace)/padding")
            try cluster.expect(200..<300, "a key is written", request, body, at: 0)
        }
        try cluster.run(milliseconds: 12_000)
        cluster.cut(Cut.between([1], [2]))
        try cluster.run(milliseconds: 1_000)

        // Node 2 restarts with a new log, so none of the progress reports that were sent before the
        // backlog mentions that log.
        try cluster.restartNow(2)
        cluster.publish(PostedID(&cluster.faults), "news", "done", at: 2)
        try cluster.run(milliseconds: 100)
        let before = subscribe(at: 2, cursor: "")
        try cluster.run(milliseconds: 100)
        guard let cursor = before.frames.first?["cursor"]?.text else {
            throw Violation("a subscription is confirmed with a cursor", "\(before.frames)")
        }
        cluster.crash(2)
        try cluster.run(milliseconds: 12_000)
        let after = subscribe(at: 1, cursor: cursor)
        try cluster.run(milliseconds: 100)
        guard after.frames.first?["gaps"] == .array([]) else {
            throw Violation("a log that a linked peer has is not reported as lost", "\(after.frames)")
        }
    }
}
