import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// `simulate partition`: takes a signal, a manifest and the members of a chat through a partition, and shows the state
/// of each side before, during and after it.
///
/// Every value in the tables is read from the API of every node of its side. The manifest and the chat are compared with
/// the writes of the script, and the signals with the reference model (`Oracle`).
struct DivergeAndAgree: Scenario {
    static let name = "partition"
    static let invariant = "Every side accepts writes to signals, manifests and chats, and all agree after the heal."

    /// The writes of one side during the partition.
    private struct Writes {
        /// A reward if it is positive, and a penalty otherwise.
        let feedback: (pattern: String, value: Double)
        let status: String
        let resource: String
        let joins: String
        var leaves: String?
    }

    private static let script = [
        Writes(feedback: ("passkeys", 0.25), status: "busy", resource: "sql", joins: "cy"),
        Writes(feedback: ("passkeys", 0.15), status: "away", resource: "ocr", joins: "dee", leaves: "bob"),
        Writes(feedback: ("passwords", -0.1), status: "paused", resource: "maps", joins: "eve"),
        Writes(feedback: ("passwords", 0.2), status: "testing", resource: "mail", joins: "fay"),
    ]
    static let maximumSides = script.count
    private static let patterns = ["passkeys", "passwords"]

    /// The number of nodes on each side.
    var split = [2, 3]

    var command: String { "swift run simulate partition --split \(split.map(String.init).joined(separator: "/"))" }

    /// The nodes of each side.
    private var sides: [[Int]] {
        split.indices.map { side in (0..<split[side]).map { $0 + split[..<side].reduce(0, +) } }
    }

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options()
        options.size = split.reduce(0, +)
        // The script is the only client.
        (options.agents, options.roamers, options.clients, options.usesServices) = (1, 0, 0, false)
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        let script = Self.script.prefix(split.count)
        try setUp(cluster)
        try compare(cluster, "Before the partition", sides.map { _ in [] })

        let pairs = sides.indices.flatMap { one in (0..<one).map { (sides[$0], sides[one]) } }
        cluster.cut(pairs.flatMap { Cut.between($0, $1) })
        cluster.statistics.add(.partitions)
        try cluster.eventually("each side declares the others dead", withinMs: 120_000) { (cluster) throws(Violation) in
            for (one, other) in pairs where try !cluster.mutuallyDead(one, other) { return "\(one) and \(other)" }
            return nil
        }
        for (side, writes) in zip(sides, script) {
            try perform(writes, at: side[0], cluster)
            try cluster.run(milliseconds: 3_000)
        }
        try compare(
            cluster, "During the partition", script.map { [$0] },
            notes: script.enumerated().map { "\(Self.letter($0)) \(describe($1))." })

        try cluster.healAndCheck()
        try cluster.expectConflict("overwritten_field", of: "agent/ada")
        try compare(
            cluster, "After the heal", sides.map { _ in Array(script) },
            notes: [
                "Rewards add up, each multiplied by \(Signal.defaultAlpha).",
                "Changes to different fields and members merge.",
                "Of the writes to ada's status, the last one wins, and the nodes report the conflict.",
            ])
    }

    // MARK: Writing

    private func setUp(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        for agent in ["ada", "bob"] + Self.script.map(\.joins) {
            try write(.put("/api/agents/\(agent)"), #"{"status":"idle","available_resources":["search"]}"#, 0, cluster)
        }
        let chat = #"{"id":"lab","chat_type":"group","created_by":"ada","participants":["ada","bob"]}"#
        try write(.post("/api/chats"), chat, 0, cluster)
        for pattern in Self.patterns { signal("proposal", #""pattern":"\#(pattern)""#, at: 0, cluster) }
        try cluster.run(milliseconds: 5_000)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
    }

    private func perform(_ writes: Writes, at node: Int, _ cluster: Cluster) throws(Violation) {
        let (pattern, value) = writes.feedback
        signal(value > 0 ? "reward" : "penalty", #""pattern":"\#(pattern)","value":\#(abs(value))"#, at: node, cluster)
        let patch = #"{"status":"\#(writes.status)","available_resources":["search","\#(writes.resource)"]}"#
        try write(.patch("/api/agents/ada"), patch, node, cluster)
        try write(.put("/api/chats/lab/members/\(writes.joins)"), #"{"role":"member"}"#, node, cluster)
        if let agent = writes.leaves { try write(.delete("/api/chats/lab/members/\(agent)"), "", node, cluster) }
    }

    private func describe(_ writes: Writes) -> String {
        let (pattern, value) = writes.feedback
        return "\(value > 0 ? "rewarded" : "penalised") \(pattern) by \(abs(value)), set ada to \(writes.status), gave "
            + "her \(writes.resource), and added \(writes.joins)" + (writes.leaves.map { " in place of \($0)" } ?? "")
    }

    private func write(_ request: Request, _ body: String, _ node: Int, _ cluster: Cluster) throws(Violation) {
        try cluster.expect(200..<300, "every side accepts writes", request, Array(body.utf8), at: node)
    }

    /// Posts an event through the write history, so that the checkers of deliveries and signals cover it.
    private func signal(_ type: String, _ payload: String, at node: Int, _ cluster: Cluster) {
        let key = PostedID(&cluster.workerPool.rng)
        let body =
            #"{"id":"\#(key.text)","type":"\#(type)","scope":"ui.form","trace_id":"t0","agent_id":"agent-0","#
            + #""payload":{\#(payload)}}"#
        let event = PostedEvent(
            key: key, scope: "ui.form", parents: [], body: Array(body.utf8), traits: Traits("ui.form", type, 0))
        cluster.statistics.add(.events)
        cluster.begin(.event(cluster.writeHistory.add(event), other: false), agent: 0, at: node, level: .local)
    }

    // MARK: Reading

    /// The state that one node reports.
    private struct View: Equatable {
        var alive: [String]
        var strengths: [Double]
        var status: String, resources: [String], members: [String]
    }

    /// Reads every node, checks it against the writes that its side should have by now, and adds a table to the report.
    private func compare(_ cluster: Cluster, _ title: String, _ applied: [[Writes]], notes: [String] = [])
        throws(Violation)
    {
        var views: [View] = []
        for (side, writes) in zip(sides, applied) {
            var expected = try view(of: side[0], cluster)
            expected.status = writes.last?.status ?? "idle"
            expected.resources = (["search"] + writes.map(\.resource)).sorted()
            expected.members = Set(["ada", "bob"] + writes.map(\.joins)).subtracting(writes.compactMap(\.leaves))
                .sorted()
            for node in side {
                let found = try view(of: node, cluster)
                guard found == expected else {
                    throw Violation(
                        "a node shows exactly the writes that have reached its side",
                        "\(title): node \(node) has \(found), and not \(expected)")
                }
            }
            views.append(expected)
        }
        func row(_ label: String, _ value: (View) -> String) -> (label: String, values: [String]) {
            (label, views.map(value))
        }
        let signals = Self.patterns.enumerated().map { index, pattern in
            row("signal \(pattern)") { Self.decimal($0.strengths[index]) }
        }
        let rows =
            [row("nodes alive") { "\($0.alive.count) of \(cluster.nodes.count)" }] + signals + [
                row("manifest ada: status", \.status),
                row("manifest ada: resources") { $0.resources.joined(separator: ", ") },
                row("chat lab: members") { $0.members.joined(separator: ", ") },
            ]
        let names = sides.enumerated().map { side, nodes in
            "\(Self.letter(side)): n\(nodes[0])" + (nodes.count > 1 ? "–n\(nodes[nodes.count - 1])" : "")
        }
        cluster.comparisons.append(
            Comparison(title: "\(title), at \(cluster.now / 1_000_000) s", sides: names, rows: rows, notes: notes))
    }

    private func view(of node: Int, _ cluster: Cluster) throws(Violation) -> View {
        func get(_ path: URLText) throws(Violation) -> JSON { try cluster.response(.get(path), at: node).1 }
        func names(_ list: JSON?) -> [String] { (list?.array ?? []).compactMap(\.text).sorted() }
        let (signals, manifest, chat) = try (get("/api/signals"), get("/api/agents/ada"), get("/api/chats/lab"))
        return View(
            alive: try cluster.memberViews(of: cluster.nodes[node]).filter { $0.state == "alive" }.map(\.name).sorted(),
            strengths: Self.patterns.map { pattern in
                signals.array?.first { $0["pattern"]?.text == pattern }?["strength"]?.number ?? 0
            },
            status: manifest["status"]?.text ?? "", resources: names(manifest["available_resources"]),
            members: names(chat["participants"]))
    }

    private static func letter(_ side: Int) -> String { "Side \(Character(Unicode.Scalar(UInt8(65 + side))))" }

    /// A strength from 0 to 1 with three decimal places.
    private static func decimal(_ strength: Double) -> String {
        let thousandths = Int((strength * 1_000).rounded())
        return "\(thousandths / 1_000).\(String(1_000 + thousandths % 1_000).dropFirst())"
    }
}

extension DivergeAndAgree {
    /// Reads `--nodes` and `--split`. Either may be left out: the default split is two sides of nearly equal size.
    init(_ arguments: inout Arguments) throws(UsageError) {
        self.init()
        let nodes = try arguments.count("--nodes", 2...64)
        guard let text = try arguments.text("--split") else {
            if let nodes { split = [nodes / 2, nodes - nodes / 2] }
            return
        }
        let words = text.split(separator: "/", omittingEmptySubsequences: false)
        split = words.compactMap { UInt8($0) }.filter { $0 > 0 }.map(Int.init)
        let total = split.reduce(0, +)
        guard split.count == words.count, 2...Self.maximumSides ~= split.count, total <= 64 else {
            throw UsageError(
                "--split \(text) is not valid; give the sizes of 2 to \(Self.maximumSides) sides with at most 64 nodes "
                    + "in all, as in --split 2/3")
        }
        if let nodes, nodes != total {
            throw UsageError(
                "--split \(text) has \(total) nodes, but --nodes is \(nodes); write --nodes \(total), or --split "
                    + "\(nodes / 2)/\(nodes - nodes / 2)")
        }
    }
}
