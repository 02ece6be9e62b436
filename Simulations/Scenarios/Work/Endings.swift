import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Each order reserves stock and then charges a card. During a partition the majority gives up on the orders, each for a
/// different reason, and releases the stock. The agent reports its charges to the minority, which completes the orders.
struct UndoOnOneSide: Scenario {
    static let name = "undo-on-one-side"
    static let invariant =
        "An execution does not complete after an undo was handed out, and undoes what the other side has finished."

    private struct Order {
        let id: String
        let steps: [String]
        var isCancelled = false
        /// Further fields of the request that starts it.
        var fields = ""
        /// Its status after the heal, and the parts that must have been undone by then, once each.
        let ending: String
        var undone = ["charge", "reserve"]
    }

    private static let agent = "clerk", workflow = "\(RandomWorkflow.name)-order"
    private static let patient = #""timeout_ms":900000"#, strict = patient + #","strict":true"#
    /// It expires during the partition, after the minority has accepted the result.
    private static let hasty = #""timeout_ms":110000,"retry":{"attempts":1}"#

    /// The agent returns the name of a part as its result, and the undo receives that result.
    private static func step(_ id: String, after: String? = nil, _ fields: String = patient) -> String {
        let (part, before) = (fields == list ? id + ".{{item}}" : id, after.map { [$0] } ?? [])
        return #"{"id":"\#(id)","agent_id":"\#(agent)","depends_on":\#(before),\#(fields),"#
            + #""input":{"run":"{{input.run}}","part":"\#(part)"},"#
            + #""undo":{"agent_id":"\#(agent)","input":{"run":"{{input.run}}","undo":"{{\#(id).output}}"}}}"#
    }

    private static func child(_ name: String, after: String? = nil) -> String {
        #"{"id":"child","workflow":"\#(name)","depends_on":\#(after.map { [$0] } ?? []),"input":"{{input}}"}"#
    }

    /// The steps of one level of a chain of four executions. Each does some work, and then starts the next.
    private static func level(_ number: Int, of chain: String) -> [String] {
        [step("level\(number)"), child("\(workflow)-\(chain)-\(number + 1)", after: "level\(number)")]
    }

    /// The order in which a chain is undone, apart from the charge that only the merge reveals.
    private static let chainUndos = ["reserve", "level3", "level2", "level1"]

    /// The steps of the child workflows, by name.
    private static let definitions =
        [(workflow, [reserve, charge])]
        + [("cancelled", charge), ("timeout", step("charge", after: "reserve", hasty))].flatMap { chain, last in
            (2...4).map { ("\(workflow)-\(chain)-\($0)", $0 == 4 ? [reserve, last] : level($0, of: chain)) }
        }

    private static let (reserve, charge) = (step("reserve"), step("charge", after: "reserve"))
    private static let approval = #"{"id":"ask","approve":{}}"#
    private static let list = patient + #","for_each":"input.list""#

    private static let orders = [
        Order(
            id: "strict", steps: [step("reserve", strict), step("charge", after: "reserve", strict)],
            isCancelled: true, ending: "cancelled"),
        Order(id: "cancelled", steps: [reserve, charge], isCancelled: true, ending: "cancelled"),
        // The majority has nothing to undo, and ends it first.
        Order(id: "late", steps: [step("charge")], isCancelled: true, ending: "cancelled", undone: ["charge"]),
        Order(id: "deadline", steps: [reserve, charge], fields: #""timeout_ms":110000,"#, ending: "failed"),
        Order(id: "timeout", steps: [reserve, step("charge", after: "reserve", hasty)], ending: "failed"),
        Order(
            id: "list", steps: [step("reserve", list), step("charge", after: "reserve", hasty)],
            ending: "failed", undone: ["charge", "reserve.0", "reserve.1"]),
        Order(id: "parent", steps: [child(workflow)], isCancelled: true, ending: "cancelled"),
        // The cancellation has to travel down the chain, and the failure of the last execution up.
        Order(
            id: "chain-cancelled", steps: level(1, of: "cancelled"), isCancelled: true, ending: "cancelled",
            undone: (chainUndos + ["charge"]).sorted()),
        Order(
            id: "chain-timeout", steps: level(1, of: "timeout"), ending: "failed",
            undone: (chainUndos + ["charge"]).sorted()),
        // The majority rejects it first, so the work that the minority does after its own approval is void.
        Order(
            id: "rejected", steps: [approval, step("ship", after: "ask", list), step("bill", after: "ship")],
            ending: "failed", undone: ["bill", "ship.0", "ship.1"]),
    ]

    /// The agent and the client.
    private final class Shop {
        let cluster: Cluster
        var histories = Dictionary(uniqueKeysWithValues: orders.map { ($0.id, EndingInvariants(id: $0.id)) })
        /// By order: the parts whose undo the agent has done.
        var undone: [String: [String]] = [:]
        /// The charges that the agent has received and not reported yet.
        var charges: [JSON] = []

        init(_ cluster: Cluster) { self.cluster = cluster }

        func post(_ request: Request, _ body: String, at node: Int) throws(Violation) {
            try cluster.expect(200..<300, "a request succeeds", request, Array(body.utf8), at: node)
        }

        func complete(_ task: JSON, at node: Int) throws(Violation) {
            let (token, part) = (Int(task["token"]?.number ?? 0), task["input"]?["part"]?.text ?? "")
            try post(
                .post("/api/tasks/\(task["id"]?.text ?? "")/complete"),
                #"{"agent_id":"\#(agent)","token":\#(token),"result":"\#(part)"}"#, at: node)
        }

        /// Does all work that a node offers, except the charges.
        func work(at node: Int) throws(Violation) {
            for _ in 0..<6 {
                var tasks: [JSON] = []
                let claim = #"{"agent_id":"\#(agent)","max":50,"wait_ms":500}"#
                for _ in 0..<3 {
                    cluster.send(.post("/api/tasks/claim"), claim, to: cluster.nodes[node]) {
                        tasks += $0.json.array ?? []
                    }
                    try cluster.run(milliseconds: 600)
                }
                for task in tasks {
                    if let part = task["input"]?["undo"]?.text, let run = task["input"]?["run"]?.text {
                        undone[run, default: []].append(part)
                    }
                    if task["input"]?["part"]?.text == "charge" {
                        charges.append(task)
                    } else {
                        try complete(task, at: node)
                    }
                }
            }
        }

        func read(at node: Int) throws(Violation) {
            let source = Acknowledgement(node: node, history: cluster.nodes[node].history, at: cluster.now)
            for order in orders {
                let execution = try cluster.response(.get("/api/executions/\(order.id)"), at: node).1
                histories[order.id]?.noteRead(execution, from: source)
            }
        }
    }

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let (shop, answer) = (Shop(cluster), Request.post("/api/executions/rejected/steps/ask/answer"))
        for (name, steps) in Self.definitions {
            try shop.post(.put("/api/workflows/\(name)"), #"{"steps":[\#(steps.joined(separator: ","))]}"#, at: 0)
        }
        for order in Self.orders {
            let body =
                #"{"id":"\#(order.id)","name":"\#(Self.workflow)","input":{"run":"\#(order.id)","list":[0,1]},"#
                + #"\#(order.fields)"steps":[\#(order.steps.joined(separator: ","))]}"#
            try shop.post(.post("/api/executions?wait_ms=0"), body, at: 0)
        }
        try shop.work(at: 0)
        guard shop.charges.count == Self.orders.count - 1 else {
            throw Violation("each order without an approval reaches its charge", "\(shop.charges)")
        }

        try cluster.isolate([2])
        for order in Self.orders where order.isCancelled {
            try shop.post(.post("/api/executions/\(order.id)/cancel"), "{}", at: 0)
        }
        try shop.post(answer, #"{"approved":false}"#, at: 0)
        try cluster.run(milliseconds: 15_000)
        for task in shop.charges { try shop.complete(task, at: 2) }
        try shop.post(answer, #"{"approved":true}"#, at: 2)
        try shop.work(at: 2)
        try cluster.run(milliseconds: 45_000)
        try shop.work(at: 0)
        for node in [0, 2] { try shop.read(at: node) }

        cluster.heal()
        try cluster.awaitConvergence(trustMs: 20_000, eventsMs: 10_000)
        try cluster.run(milliseconds: 10_000)
        try shop.work(at: 1)
        try cluster.run(milliseconds: 2_000)
        for order in Self.orders {
            let undone = shop.undone[order.id]?.sorted() ?? []
            try cluster.everywhere(
                "\(order.id) is \(order.ending) after the undos \(undone)", .get("/api/executions/\(order.id)")
            ) { $1["status"]?.text == order.ending }
            guard undone == order.undone else {
                throw Violation("each finished step is undone once", "\(order.id) has undone \(undone)")
            }
            let sequence = shop.undone[order.id]?.filter { $0 != "charge" }
            guard !order.id.hasPrefix("chain") || sequence == Self.chainUndos else {
                throw Violation(
                    "a child is undone before the earlier steps of its parent", "\(order.id): \(sequence ?? [])")
            }
            try shop.histories[order.id]?.checkReports(ending: order.ending, cluster)
            try cluster.expectReports(1, "overruled_ending", of: order.id)
        }
    }
}

/// Runs `SagaWorkload` through a partition that lasts long enough for both sides to continue every execution. Half of the
/// executions are cancelled on one side.
struct SagasOnBothSides: Scenario {
    static let name = "sagas-on-both-sides"
    static let invariant = "After a partition, endings agree with the undos that ran, and changed endings are reported."

    func options(_ rng: inout SeededRandom) -> Options { RandomWorkflows().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 1_000)
        let workload = SagaWorkload(cluster, SeededRandom(seed: cluster.faults.next()), count: 16)
        func play(rounds: Int, ms: UInt64) throws(Violation) {
            for _ in 0..<rounds {
                workload.step()
                try cluster.run(milliseconds: ms)
            }
        }
        for _ in 0..<16 {
            workload.start(at: cluster.nodes[0])
            try cluster.run(milliseconds: 50)
        }
        try play(rounds: 3, ms: 200)
        try cluster.isolate([Int(cluster.faults.below(3))])
        workload.cancelHalf(withinRounds: 30)
        try play(rounds: 60, ms: 2_000)
        cluster.heal()
        try cluster.awaitConvergence(trustMs: 30_000, eventsMs: 30_000)
        try workload.settle()
        try cluster.run(milliseconds: 10_000)
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 5_000)
        try workload.check()
    }
}

/// An ending changes although no member is declared dead.
///
/// An execution waits for a time. Its coordinator completes it while a cancellation is stuck at another node: behind a
/// short partition, behind a one-way cut, or on the disk of a node that restarts.
struct EndingAfterShortFaults: Scenario {
    static let name = "ending-after-short-faults"
    static let invariant = "An overruled ending is reported once after any fault."

    private enum Fault: String, CaseIterable { case partition, oneWayCut, restart }

    func options(_ rng: inout SeededRandom) -> Options {
        var options = Options.scripted(size: 3, hasDisks: true, &rng)
        options.skewMs = 0
        return options
    }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        for fault in Fault.allCases { try overruleEnding(by: fault, cluster) }
        for node in cluster.nodes.indices {
            try cluster.restartNow(node)
            try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
        }
        for fault in Fault.allCases { try cluster.expectReports(1, "overruled_ending", of: fault.rawValue) }
    }

    private func overruleEnding(by fault: Fault, _ cluster: Cluster) throws(Violation) {
        let id = fault.rawValue
        let body = #"{"id":"\#(id)","name":"\#(ClientPool.idleWorkflow)","steps":[{"id":"s","wait":{"for_ms":1000}}]}"#
        try cluster.expect(
            200..<300, "an execution starts", .post("/api/executions?wait_ms=0"), Array(body.utf8), at: 0)
        try cluster.run(milliseconds: 500)
        cluster.cut(fault == .oneWayCut ? Cut.oneWay(from: [2], to: [0, 1]) : Cut.between([2], [0, 1]))
        cluster.send(.post("/api/executions/\(id)/cancel"), "{}", to: cluster.nodes[2])
        try cluster.run(milliseconds: 200)
        if fault == .restart { cluster.crash(2) }
        try cluster.run(milliseconds: 800)
        var history = EndingInvariants(id: id)
        let seen = try cluster.response(.get("/api/executions/\(id)"), at: 0).1
        history.noteRead(seen, from: Acknowledgement(node: 0, history: cluster.nodes[0].history, at: cluster.now))
        try check(cluster, "the execution completes without the cancellation") { _ in
            seen["status"]?.text == "completed"
        }
        cluster.heal()
        cluster.startAll()
        try cluster.awaitConvergence(trustMs: 10_000, eventsMs: 10_000)
        try cluster.run(milliseconds: 3_000)
        try cluster.everywhere("the earlier cancellation counts", .get("/api/executions/\(id)")) {
            $1["status"]?.text == "cancelled"
        }
        try history.checkReports(ending: "cancelled", cluster)
    }
}

/// A question is answered differently on both sides of a partition that is too short for any member to be declared dead.
struct OutputAfterShortPartition: Scenario {
    static let name = "output-after-short-partition"
    static let invariant = "A merge that changes the output of a completed execution is reported once."

    func options(_ rng: inout SeededRandom) -> Options { EndingAfterShortFaults().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        try cluster.startTogether()
        let body = #"{"id":"x","name":"\#(ClientPool.idleWorkflow)","steps":[{"id":"ask","approve":{}}]}"#
        try cluster.expect(
            200..<300, "an execution starts", .post("/api/executions?wait_ms=0"), Array(body.utf8), at: 0)
        try cluster.run(milliseconds: 500)
        cluster.cut(Cut.between([2], [0, 1]))
        for node in [2, 0] {
            let answer = #"{"approved":true,"data":"at node \#(node)"}"#
            cluster.send(.post("/api/executions/x/steps/ask/answer"), answer, to: cluster.nodes[node])
            try cluster.run(milliseconds: 300)
        }
        let seen = try cluster.response(.get("/api/executions/x"), at: 0).1
        try check(cluster, "the later answer completes the execution") { _ in seen["status"]?.text == "completed" }
        try cluster.healAndConverge()
        try cluster.run(milliseconds: 3_000)
        try cluster.everywhere("the earlier answer counts", .get("/api/executions/x")) {
            $1["status"]?.text == "completed" && $1["output"] != seen["output"]
        }
        try cluster.expectReports(1, "overruled_ending", of: "x")
    }
}

/// One side approves a question that shows its own result of an earlier step, and the other side's result wins.
struct ApprovalOfOtherQuestion: Scenario {
    static let name = "approval-of-other-question"
    static let invariant = "An approval counts only for the question that was answered."

    func options(_ rng: inout SeededRandom) -> Options { EndingAfterShortFaults().options(&rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        func answer(_ step: String, _ data: Int, at node: Int) throws(Violation) {
            let body = #"{"approved":true,"data":\#(data)}"#
            cluster.send(.post("/api/executions/x/steps/\(step)/answer"), body, to: cluster.nodes[node])
            try cluster.run(milliseconds: 300)
        }
        try cluster.startTogether()
        let steps = #"[{"id":"quote","approve":{}},{"id":"pay","approve":{"question":"Pay {{quote.data}}?"}}]"#
        let body = #"{"id":"x","name":"\#(ClientPool.idleWorkflow)","steps":\#(steps)}"#
        try cluster.expect(
            200..<300, "an execution starts", .post("/api/executions?wait_ms=0"), Array(body.utf8), at: 0)
        try cluster.run(milliseconds: 500)
        cluster.cut(Cut.between([2], [0, 1]))
        try answer("quote", 9_000, at: 2)
        try answer("quote", 10, at: 0)
        try answer("pay", 10, at: 0)
        let seen = try cluster.response(.get("/api/executions/x"), at: 0).1
        try check(cluster, "the approval completes the execution") { _ in seen["status"]?.text == "completed" }
        try cluster.healAndConverge()
        try cluster.run(milliseconds: 3_000)
        try cluster.everywhere("the other amount is not approved", .get("/api/executions/x")) {
            $1["status"]?.text == "running"
        }
        try answer("pay", 9_000, at: 1)
        try cluster.run(milliseconds: 3_000)
        try cluster.everywhere("the new answer counts", .get("/api/executions/x")) {
            $1["status"]?.text == "completed" && $1["output"] != seen["output"]
        }
    }
}
