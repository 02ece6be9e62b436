import Engine
import Gossip
import JSON
import NodeCore

/// A daily schedule is paused and later resumed, while a node without agents is cut off and keeps starting its runs.
struct PausedSchedule: Scenario {
    static let name = "paused-schedule"
    static let invariant = "No run happens for a time at which its schedule was paused, and all others happen once."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let payroll = try Payroll(cluster, runsChild: cluster.faults.oneIn(2))
        try payroll.pass(days: 1)
        try cluster.submit(.post("/api/schedules/pay/pause"), "")
        try payroll.pass(days: 2)
        try cluster.submit(.post("/api/schedules/pay/resume"), "")
        try payroll.pass(days: 1)
        try payroll.healAndExpect(["1 first", "4 first"], Self.invariant)
    }
}

/// A daily schedule is changed twice, deleted and created again, while a node without agents is cut off.
struct ChangedSchedule: Scenario {
    static let name = "changed-schedule"
    static let invariant = "Each run has the input that its schedule had at its time."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let payroll = try Payroll(cluster, runsChild: false)
        for input in ["second", "third"] {
            try payroll.pass(days: 1)
            try payroll.set(input, at: 0)
        }
        try payroll.pass(days: 1)
        try cluster.submit(.delete("/api/schedules/pay"), "")
        try payroll.pass(days: 1)
        try payroll.set("first", at: 0)
        try payroll.pass(days: 1)
        try payroll.healAndExpect(["1 first", "2 second", "3 third", "5 first"], Self.invariant)
    }
}

/// A daily schedule is changed at a node that is cut off. The other side's agent performs one more run of the old one.
struct ScheduleChangedOnIdleSide: Scenario {
    static let name = "schedule-changed-on-idle-side"
    static let invariant = "A time does not run again if an outdated schedule has already run it."

    func options(_ rng: inout SeededRandom) -> Options { .scripted(size: 3, hasDisks: true, &rng) }

    func run(_ cluster: Cluster) throws(Violation) {
        let payroll = try Payroll(cluster, runsChild: false)
        try payroll.set("second", at: 2)
        try payroll.pass(days: 1)
        try payroll.work(seconds: 3)
        try payroll.pass(days: 1)
        // Until the merge, node 0 would hand out its own run of the second day.
        try cluster.healAndConverge()
        try payroll.healAndExpect(["1 first", "2 second"], Self.invariant)
    }
}

/// The daily schedule `pay` in a cluster whose node 2 is cut off, and an agent that performs its runs at node 0.
private final class Payroll {
    private static let dayMs: UInt64 = 86_400_000

    private let cluster: Cluster
    /// For each step that the agent got: the day of its run, counted from the start, and its input.
    private var runs: [String] = []

    /// With `runsChild`, the agent's step is in a child, which a node can start without an agent.
    init(_ cluster: Cluster, runsChild: Bool) throws(Violation) {
        self.cluster = cluster
        func workflow(_ work: String) -> String { #"{"steps":[{"id":"s",\#(work),"input":"{{input}}"}]}"# }
        try cluster.startTogether()
        try cluster.submit(.put("/api/workflows/pay-later"), workflow(#""agent_id":"ada""#))
        try cluster.submit(
            .put("/api/workflows/pay"), workflow(runsChild ? #""workflow":"pay-later""# : #""agent_id":"ada""#))
        try set("first", at: 0)
        try cluster.run(milliseconds: 3_000)
        try cluster.isolate([2])
    }

    func set(_ input: String, at node: Int) throws(Violation) {
        let plan = #"{"workflow":"pay","cron":"0 12 * * *","overlap":"allow","input":{"to":"\#(input)"}}"#
        try cluster.submit(.put("/api/schedules/pay"), plan, at: node)
    }

    func pass(days: Int) throws(Violation) {
        for _ in 0..<days {
            cluster.jump(milliseconds: Self.dayMs)
            try cluster.run(milliseconds: 5_000)
        }
    }

    /// Completes all steps that node 0 hands out. A claim is waiting all the time.
    func work(seconds: Int) throws(Violation) {
        for _ in 0..<seconds {
            var claimed: [JSON] = []
            cluster.send(
                .post("/api/tasks/claim"), #"{"agent_id":"ada","max":20,"wait_ms":1000}"#, to: cluster.nodes[0]
            ) { [self] response in
                claimed = response.json.array ?? []
                for input in claimed.map({ $0["input"] }) {
                    let atMs = input?["scheduled_at"]?.text.flatMap(ISOTime.milliseconds) ?? cluster.startMs
                    runs.append("\((atMs - cluster.startMs) / Self.dayMs + 1) \(input?["to"]?.text ?? "")")
                }
            }
            try cluster.run(milliseconds: 1_000)
            for task in claimed {
                let body = #"{"agent_id":"ada","token":\#(Int(task["token"]?.number ?? 0)),"result":1}"#
                try cluster.submit(.post("/api/tasks/\(task["id"]?.text ?? "")/complete"), body)
            }
        }
    }

    /// Heals the partition while the agent asks for work. Checks its runs, and that no execution is left.
    func healAndExpect(_ expected: [String], _ invariant: String) throws(Violation) {
        cluster.heal()
        try work(seconds: 20)
        try cluster.healAndConverge()
        try work(seconds: 3)
        guard runs.sorted() == expected else { throw Violation(invariant, "got \(runs.sorted()), not \(expected)") }
        try cluster.everywhere("an outdated run is cancelled", .get("/api/executions?status=running")) {
            $1 == .array([])
        }
    }
}
