import Engine
import Gossip
import JSON
import NodeCore

/// An operator sets retention policies by mistake, and starts the only node in safe mode to remove them.
struct SafeMode: Scenario {
    static let name = "safe-mode"
    static let invariant = "A node in safe mode deletes nothing and fires no timer, and catches up on that afterwards."

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 1, hasDisks: true, &rng)
        options.keptEntries = 250
        options.archiveBytes = rng.oneIn(2) ? 2 << 20 : 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let node = cluster.nodes[0]
        let topics = ["tasks.build", "tasks.test.done"]
        func send(_ request: Request, _ body: String = "") throws(Violation) -> JSON {
            let (status, response) = try cluster.ask(node, request, Array(body.utf8))
            guard status < 300 else { throw Violation("a valid request is accepted", "\(status) for \(request)") }
            return (try? JSONReader.parse(response)) ?? .null
        }
        func counts() throws(Violation) -> [Int] {
            try topics.map { (topic) throws(Violation) in try send(.get("/api/events/topic/\(topic)")).array?.count ?? 0
            }
        }
        func status() throws(Violation) -> String? { try send(.get("/api/executions/run0"))["status"]?.text }

        cluster.startAll()
        try cluster.run(milliseconds: 1_000)
        for topic in topics { for _ in 0..<20 { _ = cluster.publishJob(at: 0, topic: topic) } }
        try cluster.run(milliseconds: 1_000)
        _ = try send(.put("/api/workflows/w"), #"{"steps":[{"id":"s","wait":{"for_ms":9000}}]}"#)
        _ = try send(.post("/api/workflows/w/execute?wait_ms=0"), #"{"id":"run0"}"#)
        _ = try send(.put("/api/retention/\(topics[0])"), #"{"max_age_ms":10000}"#)

        cluster.setSafeMode(true, at: node)
        try cluster.run(milliseconds: 1_000)
        _ = try send(.put("/api/retention/\(topics[1])"), #"{"max_bytes":1024}"#)
        try cluster.run(milliseconds: 90_000)
        try check(cluster, "a node in safe mode deletes nothing") { (_) throws(Violation) in try counts() == [20, 20] }
        try check(cluster, "a node in safe mode fires no timer") { (_) throws(Violation) in try status() == "running" }
        for topic in topics { _ = try send(.delete("/api/retention/\(topic)")) }

        cluster.setSafeMode(false, at: node)
        try cluster.run(milliseconds: 5_000)
        try check(cluster, "the events outlast safe mode") { (_) throws(Violation) in try counts() == [20, 20] }
        try check(cluster, "the timer fires afterwards") { (_) throws(Violation) in try status() == "completed" }
    }
}

/// One node of three runs in safe mode, and another one dies.
struct SafeModeBesidePeers: Scenario {
    static let name = "safe-mode-beside-peers"
    static let invariant = "A node in safe mode keeps no work from a healthy node."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let (healthy, runs) = (cluster.nodes[0], 0..<12)
        let workflow = #""name":"\#(ClientPool.idleWorkflow)","steps":[{"id":"s","wait":{"for_ms":9000}}]"#
        for run in runs {
            let body = Array(#"{"id":"run\#(run)",\#(workflow)}"#.utf8)
            try cluster.expect(200..<300, "an execution starts", .post("/api/executions?wait_ms=0"), body, at: run % 3)
        }
        try cluster.run(milliseconds: 1_000)
        cluster.setSafeMode(true, at: cluster.nodes[1])
        cluster.crash(2)
        try cluster.eventually("a node in safe mode keeps no work from a healthy node", withinMs: 60_000) { cluster in
            let unfinished = runs.first { run in
                let execution = cluster.look(healthy, .get("/api/executions/run\(run)"))
                return execution.flatMap { try? JSONReader.parse($0) }?["status"]?.text != "completed"
            }
            return unfinished.map { "run\($0) has not completed" }
        }
    }
}
