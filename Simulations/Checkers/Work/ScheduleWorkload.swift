import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Sets, pauses, resumes and deletes a schedule at random nodes, and performs its runs as an agent.
///
/// Each `PUT` gives the schedule a new input, so a run shows which request it stems from. The agent works at the node
/// of the last change. Other sides of a partition are therefore idle, and keep starting runs of an outdated schedule.
final class ScheduleWorkload: Workload {
    /// A request that changes the schedule.
    private final class Change {
        enum Kind { case set, pause, resume, delete }

        let kind: Kind
        let sentMs: UInt64
        /// The entries that its node had applied when the request arrived.
        let context: VersionVector
        /// The time of the successful response, and the entries that its node had applied by then.
        var success: (atMs: UInt64, read: VersionVector)?

        init(_ kind: Kind, sentMs: UInt64, context: VersionVector) {
            (self.kind, self.sentMs, self.context) = (kind, sentMs, context)
        }

        func isIncluded(in read: VersionVector) -> Bool { success.map { read.covers($0.read) } ?? false }
    }

    private static let agent = "clerk"
    private static let workflow = "payroll"
    private static let definition =
        #"{"steps":[{"id":"s","agent_id":"\#(agent)","input":"{{input}}","timeout_ms":3000,"#
        + #""retry":{"attempts":1000,"delays_ms":[100]}}]}"#

    private unowned let cluster: Cluster
    private var random: SeededRandom
    /// The input of a run has the index of its `set` in this list.
    private var changes: [Change] = []
    private var home = 0
    /// The claimed steps, with their tokens.
    private var held: [(task: String, token: Int)] = []
    /// For each scheduled time: the first step that the agent got, and the entries that existed by then.
    private var handed: [UInt64: (task: String, written: VersionVector)] = [:]

    init(_ cluster: Cluster, _ random: SeededRandom) { (self.cluster, self.random) = (cluster, random) }

    func step() {
        if changes.isEmpty || random.oneIn(12), let node = cluster.anyNode(&random) {
            let kinds: [Change.Kind] =
                switch changes.last?.kind {
                case nil, .delete: [.set]
                case .pause: [.resume, .resume, .set]
                case .set, .resume: [.set, .set, .pause, .pause, .delete]
                }
            change(random.pick(kinds) ?? .set, at: node)
        }
        // The agent takes breaks, so that some runs are still waiting when the schedule changes.
        if cluster.now / 4_000_000 % 3 > 0 { work(at: cluster.nodes[home]) }
    }

    private func change(_ kind: Change.Kind, at node: Node) {
        let change = Change(kind, sentMs: cluster.wallMs, context: node.read)
        let plan =
            #"{"workflow":"\#(Self.workflow)","every_ms":3000,"overlap":"allow","input":{"n":\#(changes.count)}}"#
        changes.append(change)
        home = node.index
        if kind == .set { cluster.send(.put("/api/workflows/\(Self.workflow)"), Self.definition, to: node) }
        let request: Request =
            switch kind {
            case .set: .put("/api/schedules/payroll")
            case .pause: .post("/api/schedules/payroll/pause")
            case .resume: .post("/api/schedules/payroll/resume")
            case .delete: .delete("/api/schedules/payroll")
            }
        cluster.send(request, kind == .set ? plan : "", to: node) { [self] response in
            if response.isSuccess { change.success = (cluster.wallMs, node.read) }
        }
    }

    private func work(at node: Node) {
        for (task, token) in held.prefix(10) {
            let body = #"{"agent_id":"\#(Self.agent)","token":\#(token),"result":1}"#
            cluster.send(.post("/api/tasks/\(task)/complete"), body, to: node) { [self] response in
                if response.status < 500 { held.removeAll { $0 == (task, token) } }
            }
        }
        let read = node.read
        cluster.send(.post("/api/tasks/claim"), #"{"agent_id":"\#(Self.agent)","max":10,"wait_ms":500}"#, to: node) {
            [self] (response) throws(Violation) in
            for task in response.json.array ?? [] {
                guard let id = task["id"]?.text, let token = task["token"]?.number else {
                    throw Violation("a claimed step has an id and a token", "\(task)")
                }
                held.append((id, Int(token)))
                // A later attempt continues a run that has begun.
                if task["attempt"] == .number(1) { try checkFirstAttempt(id, task["input"], at: node, read) }
            }
        }
    }

    /// The `set` that a run stems from, and its scheduled time.
    private func origin(of input: JSON?) throws(Violation) -> (set: Change, atMs: UInt64) {
        guard let index = input?["n"]?.number.flatMap({ Int(exactly: $0) }), changes.indices.contains(index),
            let atMs = input?["scheduled_at"]?.text.flatMap(ISOTime.milliseconds)
        else { throw Violation("a run has the input of its schedule, and its time", "\(input ?? .null)") }
        return (changes[index], atMs)
    }

    /// Whether faults may have falsified the times of changes, or destroyed the record of them.
    private var isExempt: Bool {
        cluster.statistics[.farClocks] > 0 || cluster.hadHoles || cluster.hasSkippedAWeek && cluster.hadLateWrites
    }

    /// Checks a run that the agent got from a node which had applied `read` before the agent's request.
    private func checkFirstAttempt(_ task: String, _ input: JSON?, at node: Node, _ read: VersionVector)
        throws(Violation)
    {
        let (set, atMs) = try origin(of: input)
        guard !isExempt else { return }
        for change in changes where change.isIncluded(in: read) && rulesOut(change, runOf: set, atMs: atMs) {
            throw Violation(
                "no run begins whose schedule was paused, changed or deleted before its time",
                "node \(node.index) hands out \(task), due \(atMs - change.sentMs) ms after a \(change.kind)")
        }
        if let first = handed[atMs] {
            guard first.task != task, read.covers(first.written), !cluster.hasSkippedAWeek else { return }
            throw Violation("a scheduled time has one run", "node \(node.index) hands out \(task) after \(first.task)")
        }
        handed[atMs] = (task, cluster.nodes.reduce(into: VersionVector()) { $0.merge($1.read) })
    }

    /// Whether a change has certainly ended the schedule of `set` before this time.
    private func rulesOut(_ change: Change, runOf set: Change, atMs: UInt64) -> Bool {
        guard let doneMs = change.success?.atMs, doneMs + cluster.clockSpreadMs < atMs,
            set.isIncluded(in: change.context)
        else { return false }
        switch change.kind {
        case .set, .delete: return true
        case .resume: return false
        case .pause:
            // A `set` ends a pause if it creates the schedule.
            return !changes.contains {
                ($0.kind == .resume || $0.kind == .set) && $0.sentMs < atMs + cluster.clockSpreadMs
                    && !$0.isIncluded(in: change.context)
            }
        }
    }

    func stop() { change(.delete, at: cluster.nodes[0]) }

    func settle() throws(Violation) {
        let running = Request.get("/api/executions?status=running&workflow=\(Self.workflow)&limit=1")
        try cluster.run(milliseconds: 1_000)
        try cluster.eventually("each scheduled run ends", withinMs: 100_000 + cluster.clockSpreadMs) {
            (cluster) throws(Violation) in
            let list = try cluster.response(running, at: 0).1
            guard list != .array([]) else { return nil }
            work(at: cluster.nodes[0])
            try cluster.run(milliseconds: 500)
            return "\(list)"
        }
    }

    /// Checks that a run was cancelled only if some request may have changed its schedule before its time.
    func check() throws(Violation) {
        guard !isExempt else { return }
        var runs: [(json: JSON, set: Change, atMs: UInt64)] = []
        let list = try cluster.response(.get("/api/executions?workflow=\(Self.workflow)&limit=100000"), at: 0).1
        for id in (list.array ?? []).compactMap({ $0["id"]?.text }) {
            let (status, json) = try cluster.response(.get("/api/executions/\(id)"), at: 0)
            if status == 404 || status == 503 && cluster.namesDestroyedBlob(json) { continue }
            let (set, atMs) = try origin(of: json["input"])
            runs.append((json, set, atMs))
        }
        for (json, set, atMs) in runs where json["status"] == .string("cancelled") {
            let mayBeOutdated = changes.contains {
                $0 !== set && $0.sentMs < atMs + cluster.clockSpreadMs && !$0.isIncluded(in: set.context)
            }
            // An outdated run that had begun takes the place of the current one.
            let isReplaced = handed[atMs] != nil || runs.count(where: { $0.atMs == atMs }) > 1
            guard mayBeOutdated || isReplaced || cluster.hasSkippedAWeek else {
                throw Violation("a run that was due before a change of its schedule still happens", "\(json)")
            }
        }
    }
}
