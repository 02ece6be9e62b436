import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Runs random workflows with conditions, lists, children, approvals, waits and undos, cancels some of them, and compares the
/// outcomes with the interpreter of `RandomWorkflow`.
///
/// Its agent uses a random node for each request. It is sometimes slow, fails an attempt, sends heartbeats or disappears. It
/// returns the name of a part as its result, and receives that name again when the part is undone.
final class SagaWorkload: Workload {
    private final class Run {
        let id: String, workflow: RandomWorkflow
        /// The response to the definition of the child workflow, from the node at which it was started.
        let childDefined: Acknowledgement
        var started: Acknowledgement?
        /// The round in which it is cancelled, if any.
        var cancelRound: Int?
        /// The nodes that have acknowledged its cancellation, and those that have acknowledged its failure (`Response.history`).
        var cancelled: Set<[Int]> = [], failed: Set<[Int]> = []
        var hasEnded = false
        /// The parts and undos whose results were sent (`Work.key`), and the parts whose results were acknowledged.
        var attempted: Set<String> = [], finished: [String: Acknowledgement] = [:]
        /// The parts and undos that the agent holds or has ended for good.
        var taken: Set<String> = []
        var history: EndingInvariants

        init(id: String, _ workflow: RandomWorkflow, childDefined: Acknowledgement) {
            self.childDefined = childDefined
            (self.id, self.workflow, history) = (id, workflow, EndingInvariants(id: id))
        }

        func attemptedUndo(_ part: String) -> Bool { attempted.contains("undo " + part) }
    }

    private final class Work {
        let run: Run, id: String, token: Int, part: String, isUndo: Bool
        var roundsLeft: Int
        var isDone = false

        init(_ run: Run, id: String, token: Int, part: String, isUndo: Bool, rounds: Int) {
            (self.run, self.id, self.token, self.part, self.isUndo, roundsLeft) = (run, id, token, part, isUndo, rounds)
        }

        var key: String { (isUndo ? "undo " : "") + part }
    }

    private unowned let cluster: Cluster
    private var random: SeededRandom
    private let count: Int
    /// Whether the cluster has no faults. Work is then done exactly once, and undone in order.
    private let isCalm: Bool
    private var runs: [Run] = []
    private var held: [Work] = []
    private var round = 0
    /// The nodes that have the child workflow (`Response.history`), each with its response.
    private var defined: [[Int]: Acknowledgement] = [:]

    init(_ cluster: Cluster, _ random: SeededRandom, count: Int = 6, isCalm: Bool = false) {
        (self.cluster, self.random, self.count, self.isCalm) = (cluster, random, count, isCalm)
    }

    func step() {
        if runs.count < count, random.oneIn(count > 6 ? 1 : 8), let node = cluster.anyNode(&random) { start(at: node) }
        work()
    }

    /// Schedules the cancellation of about half of the executions.
    func cancelHalf(withinRounds rounds: UInt64) {
        for run in runs where run.cancelRound == nil && random.oneIn(2) {
            run.cancelRound = round + 1 + Int(random.below(rounds))
        }
    }

    /// Starts an execution, or first defines the child workflow if the node does not have it.
    func start(at node: Node) {
        guard let childDefined = defined[[node.index, node.history]] else { return defineChild(at: node) }
        let id = "saga\(isCalm ? "-calm" : "")\(runs.count)"
        let run = Run(id: id, RandomWorkflow(&random), childDefined: childDefined)
        if random.oneIn(4) { run.cancelRound = round + Int(random.below(8)) }
        runs.append(run)
        cluster.send(.post("/api/executions?wait_ms=0"), run.workflow.request(id: run.id), to: node) {
            if $0.isSuccess { run.started = $0.source }
        }
    }

    private func defineChild(at node: Node) {
        cluster.send(.put("/api/workflows/\(RandomWorkflow.childName)"), RandomWorkflow.childDefinition, to: node) {
            [self] in if $0.isSuccess { defined[$0.history] = $0.source }
        }
    }

    /// Whether a hole in a log may have destroyed the definition of the child workflow, and spared the execution.
    private func mayLackChild(_ run: Run) -> Bool { cluster.hadHoles && !cluster.survives(run.childDefined) }

    /// One round of the agent, the approver, the publisher and the client that cancels.
    private func work(all isSettling: Bool = false) {
        round += 1
        for run in runs where isSettling || !run.hasEnded {
            guard let node = cluster.anyNode(&random) else { return }
            cluster.send(.get("/api/executions/\(run.id)"), to: node) { [self] in respond(to: run, $0) }
            if run.cancelRound == round {
                cluster.send(.post("/api/executions/\(run.id)/cancel"), "{}", to: node) {
                    if $0.isSuccess { run.cancelled.insert($0.history) }
                }
            }
        }
        for (request, body, context) in exchange(&replies, with: []) {
            guard let node = cluster.anyNode(&random) else { continue }
            // A node with a short log and no archive keeps an event only for the executions that it has received.
            let keepsEvents = cluster.options.keptEntries == 0 || cluster.hasArchive(node)
            if keepsEvents || context.map({ node.read.covers($0) }) ?? true { cluster.send(request, body, to: node) }
        }
        held.removeAll(where: \.isDone)
        for work in held { if let node = cluster.anyNode(&random) { report(work, at: node) } }
        guard !runs.isEmpty, let node = cluster.anyNode(&random) else { return }
        let history = [node.index, node.history]
        let cancelled = Set(runs.filter { $0.cancelled.contains(history) }.map(\.id))
        let failed = Set(runs.filter { $0.failed.contains(history) }.map(\.id))
        let body = #"{"agent_id":"\#(RandomWorkflow.agent)","max":50,"wait_ms":100}"#
        cluster.send(.post("/api/tasks/claim"), body, to: node) { [self] (response) throws(Violation) in
            for task in response.json.array ?? [] {
                try take(task, from: response.source, cancelled: cancelled, failed: failed)
            }
        }
    }

    /// An event has the entries of the node that has shown its wait.
    private var replies: [(Request, String, context: VersionVector?)] = []

    /// Answers the approvals and publishes the events that an execution waits for.
    private func respond(to run: Run, _ response: Response) {
        if response.json["completed_at"]?.text != nil { run.hasEnded = true }
        run.history.noteRead(response.json, from: response.source)
        for waiting in response.json["waiting"]?.array ?? [] {
            guard let id = waiting["step"]?.text, let number = run.workflow.step(of: id), random.oneIn(2) else {
                continue
            }
            switch run.workflow.steps[number].kind {
            case .approval(let isApproved):
                replies.append(
                    (.post("/api/executions/\(run.id)/steps/\(id)/answer"), #"{"approved":\#(isApproved)}"#, nil))
            case .event(comes: true):
                let signal = #""id":"\#(run.id)-\#(id)","name":"\#(RandomWorkflow.signalName)""#
                let body = #"{\#(signal),"steps":[{"id":"s","wait":{"for_ms":1}}]}"#
                replies.append((.post("/api/executions?wait_ms=0"), body, cluster.nodes[response.source.node].read))
            default: break
            }
        }
    }

    /// The sets have the executions whose end the node had acknowledged before the agent asked.
    private func take(
        _ task: JSON, from source: Acknowledgement, cancelled: Set<String>, failed: Set<String>
    ) throws(Violation) {
        let (input, isUndo) = (task["input"], task["input"]?["undo"] != nil)
        guard let run = runs.first(where: { $0.id == input?["run"]?.text }), let id = task["id"]?.text,
            let token = task["token"]?.number,
            let part = input?[isUndo ? "undo" : "part"]?.text, let number = run.workflow.step(of: part)
        else { throw Violation("a task has the input of its step", "\(task)") }
        let work = Work(run, id: id, token: Int(token), part: part, isUndo: isUndo, rounds: Int(random.below(5)))
        func require(_ invariant: String, _ holds: Bool) throws(Violation) {
            guard holds else {
                throw Violation(invariant, "\(work.key) of \(run.workflow.request(id: run.id)): \(task)")
            }
        }
        let workflow = run.workflow
        let variants = mayLackChild(run) ? workflow.variantsWithFailingChildren : [workflow]
        try require("no step starts after its guard said no", workflow.outcomes[number].runs)
        if isCalm { try require("without faults, each part is done once", run.taken.insert(work.key).inserted) }
        if isUndo {
            run.history.noteUndo(of: part, from: source)
            try require("only finished work is undone", run.attempted.contains(part))
            let isRoot = input?["is_root"] != nil
            let mayFail = variants.contains { $0.status == "failed" }
            try require("a successful execution is not undone", !isRoot || run.cancelRound != nil || mayFail)
            if isCalm, isRoot {
                try require("an execution ends after its attempts and undos", !run.hasEnded)
                let later = run.finished.keys.filter { other in
                    workflow.step(of: other).map {
                        workflow.steps[$0].hasUndo && workflow.steps[$0].dependsOn.contains(number)
                    } == true
                        && !other.contains("/")
                }
                try require("later steps are undone first", later.allSatisfy(run.attemptedUndo))
            }
        } else {
            try require("no step starts at a node that has read the cancellation", !cancelled.contains(run.id))
            // A failed execution waits for a child whose result it would have to undo.
            let isAwaited = part.contains("/") && workflow.steps[number].hasUndo
            try require("no step starts after its execution has failed", isAwaited || !failed.contains(run.id))
            let isExpected = variants.contains {
                $0.outcomes[number].runs && input?["from"] == $0.expectedInput(of: number)
            }
            try require("a step receives the outputs of its dependencies", part.contains("/") || isExpected)
            if isCalm, case .list(_, let most) = workflow.steps[number].kind {
                let others = held.count {
                    $0.run === run && !$0.isUndo && $0.roundsLeft >= 0 && workflow.step(of: $0.part) == number
                }
                try require("a list has at most max_parallel elements under way", others < most)
            }
        }
        held.append(work)
    }

    private func report(_ work: Work, at node: Node) {
        let (run, identity) = (work.run, #""agent_id":"\#(RandomWorkflow.agent)","token":\#(work.token)"#)
        func send(_ verb: String, _ fields: String = "", _ handle: @escaping (Response) -> Void = { _ in }) {
            cluster.send(.post("/api/tasks/\(work.id)/\(verb)"), "{\(identity)\(fields)}", to: node) { response in
                if verb != "heartbeat", response.status < 500, response.status != 404 || work.roundsLeft < -20 {
                    work.isDone = true
                }
                if response.isSuccess { handle(response) }
            }
        }
        work.roundsLeft -= 1
        guard work.roundsLeft < 0 else {
            if random.oneIn(4) { send("heartbeat") }
            return
        }
        // A report is repeated until it has a response.
        guard work.roundsLeft % 4 == -1 else { return }
        if work.roundsLeft == -1, random.oneIn(6) {
            run.taken.remove(work.key)
            work.isDone = true
            if !random.oneIn(4) { send("fail") }
        } else if !work.isUndo, run.workflow.fails(work.part) {
            let endsRun =
                !work.part.contains("/")
                && run.workflow.step(of: work.part).map { run.workflow.outcomes[$0].blocks } == true
            send("fail", #","retry":false"#) { [isCalm] in
                if isCalm, endsRun, $0.json["status"]?.text == "failed" { run.failed.insert($0.history) }
            }
        } else {
            run.attempted.insert(work.key)
            send("complete", #","result":"\#(work.part)""#) {
                if !work.isUndo { run.finished[work.part] = $0.source }
            }
        }
    }

    func settle() throws(Violation) {
        try cluster.eventually("each execution ends", withinMs: 200_000 + cluster.clockSpreadMs) {
            (cluster) throws(Violation) in
            var running: [JSON] = []
            for name in [RandomWorkflow.name, RandomWorkflow.childName] {
                for node in cluster.nodes where node.takesClients {
                    running +=
                        try cluster.response(.get("/api/executions?status=running&workflow=\(name)"), at: node.index).1
                        .array ?? []
                }
            }
            guard !running.isEmpty || held.contains(where: { !$0.isDone && $0.roundsLeft > -20 }) else { return nil }
            // A child whose definition is lost makes no progress until a client defines it again.
            if runs.contains(where: mayLackChild), let node = cluster.nodes.first(where: \.takesClients),
                defined[[node.index, node.history]] == nil
            {
                defineChild(at: node)
            }
            work(all: true)
            try cluster.run(milliseconds: 500)
            return
                "\(try running.first?["id"]?.text.map { (id) throws(Violation) in try cluster.response(.get("/api/executions/\(id)"), at: cluster.running[0].index).1 } ?? .null)"
        }
        // An overruled ending is reported after a short delay.
        try cluster.run(milliseconds: 1_000)
    }

    func check() throws(Violation) {
        for run in runs where run.started.map({ cluster.survives($0) }) == true {
            let (workflow, request) = (run.workflow, Request.get("/api/executions/\(run.id)"))
            let (status, found) = try cluster.response(request, at: cluster.running[0].index)
            // A finished execution is deleted after a week, or sooner if a clock was behind.
            let hadWrongClocks = cluster.hadWrongClocks || cluster.statistics[.farClocks] > 0
            let hasExpired = hadWrongClocks ? cluster.hasSkippedABackdatedWeek : cluster.hasSkippedAWeek
            if status == 404, hasExpired { continue }
            func require(_ invariant: String, _ holds: Bool, _ detail: String = "") throws(Violation) {
                guard holds else { throw Violation(invariant, "\(detail) \(workflow.request(id: run.id)): \(found)") }
            }
            try cluster.everywhere("all nodes agree about an execution", request) { $1 == found }
            let ending = found["status"]?.text
            try require(
                "an execution ends as the interpreter says",
                ending == workflow.status || ending == "cancelled" && run.cancelRound != nil)
            try run.history.checkReports(ending: ending, cluster)
            try run.history.checkOutput(of: found, cluster)
            for part in run.history.undoneParts(cluster) {
                // `book` is undone by the child, whose failure the parent may survive.
                let step = workflow.step(of: part).flatMap { found["steps"]?.array?[$0] }
                let status = part.hasSuffix("/book") ? step?["status"]?.text : ending
                try require("a completed execution has had no undo handed out", status != "completed", "\(part) of")
            }
            for (number, step) in (found["steps"]?.array ?? []).enumerated() {
                let (status, expected) = (step["status"]?.text, workflow.outcomes[number])
                let mayBeUnfinished = ending != "completed" && (status == "pending" || status == "cancelled")
                try require(
                    "a step ends as the interpreter says", status == expected.status || mayBeUnfinished, "s\(number) of"
                )
                if ending != "completed", status == "completed", workflow.steps[number].hasUndo {
                    try require(
                        "each finished step of a failed execution is undone", step["undo_status"]?.text == "completed",
                        "s\(number) of")
                }
            }
            for (part, source) in run.finished.sorted(by: { $0.key < $1.key }) where cluster.survives(source) {
                guard let number = workflow.step(of: part) else { continue }
                // The child's step `pay` has no undo. Either the child undoes `book`, or the parent undoes the child.
                if part.hasSuffix("/pay") {
                    try require(
                        "each finished child of a failed execution is undone",
                        ending == "completed" || !workflow.steps[number].hasUndo || run.attemptedUndo(part)
                            || run.attemptedUndo("s\(number)/book"), "\(part) of")
                    continue
                }
                // A child that has completed stays so.
                let isDue =
                    part.contains("/")
                    ? !run.attempted.contains("s\(number)/pay")
                    : ending != "completed" && workflow.steps[number].hasUndo
                try require(
                    "each finished step of a failed execution is undone", !isDue || run.attemptedUndo(part),
                    "\(part) of")
            }
        }
    }
}
