import CRDT
import Testing

@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import ServiceKit
@testable import Work

@Suite("Runs of a schedule that has changed")
struct OutdatedRunTests {
    private static func stamp(_ ms: UInt64) -> HybridTimestamp {
        HybridTimestamp(milliseconds: ms, replica: ReplicaID(1))
    }

    @Test(
        "A change supersedes the writes over which it wins, for the runs after it",
        arguments: [
            (ScheduleChange.Kind.changed, 25, true), (.changed, 20, false), (.changed, 15, false),
            (.paused, 35, true), (.paused, 25, false), (.resumed, 35, true), (.resumed, 30, false),
            (.deleted, 15, true), (.deleted, 5, false), (.created, 25, true), (.created, 10, false),
        ])
    func superseding(kind: ScheduleChange.Kind, ms: Int, isSuperseded: Bool) {
        let version = ScheduleVersion(created: Self.stamp(10), plan: Self.stamp(20), pause: Self.stamp(30))
        let change = ScheduleChange(kind: kind, stamp: Self.stamp(UInt64(ms)), afterMs: 50)
        #expect(change.supersedes(version, atMs: 51) == isSuperseded)
        #expect(!change.supersedes(version, atMs: 50))
    }

    @Test("Only an untouched run is cancelled, and an assigned step postpones the verdict")
    func verdicts() {
        let all = [RunProgress.untouched, .assigned, .begun]
        func row(_ progress: RunProgress, _ change: ScheduleChange.Kind?) -> [RunVerdict] {
            all.map { RunVerdict(progress, supersededBy: change, rival: $0) }
        }
        #expect(row(.untouched, nil) == [.proceed, .wait, .cancel(reason: "another version has run at this time")])
        #expect(row(.untouched, .paused).allSatisfy { $0 == .cancel(reason: "paused before this run was due") })
        #expect(row(.assigned, nil) == [.proceed, .wait, .wait])
        #expect(row(.assigned, .deleted) == [.wait, .wait, .wait])
        #expect((row(.begun, nil) + row(.begun, .changed)).allSatisfy { $0 == .proceed })
    }

    private var world = NodeWorld.linked(2)

    private mutating func set(_ input: String, at node: Int) {
        _ = world.send(
            node, .put("/api/workflows/w"), #"{"steps":[{"id":"s","agent_id":"ada","input":"{{input.to}}"}]}"#)
        let plan = #"{"workflow":"w","every_ms":60000,"input":{"to":"\#(input)"}}"#
        #expect(world.send(node, .put("/api/schedules/s"), plan).status < 300)
    }

    /// Creates the schedule at node 0, and advances to one second before its first run. From then on, node 0 receives
    /// nothing from node 1, where an agent is waiting for work.
    private mutating func approachRun() throws {
        set("old", at: 0)
        world.open(1, at: 1)
        world.sendText(1, #"{"type":"identify","agent_id":"ada"}"#, to: 1)
        world.sendText(1, #"{"type":"work"}"#, to: 1)
        let schedule = world.send(0, .get("/api/schedules/s")).object
        let times = ["last_at", "next_at"].compactMap { (schedule[$0] as? String).flatMap(ISOTime.milliseconds) }
        try #require(times.count == 2 && times[1] > times[0] + 1_000)
        world.run(milliseconds: times[1] - times[0] - 1_000)
        world.silent = [1]
    }

    private mutating func finishRun() -> (inputs: [String], statuses: [String]) {
        world.run(milliseconds: 1_500)
        world.silent = []
        world.run(milliseconds: 3_000)
        let tasks = world.sent[1].map(\.text).filter { $0.hasPrefix(#"{"type":"task""#) }
        return (
            tasks.compactMap { (try? JSONValue(Array($0.utf8)))?["data"]?["input"]?.string },
            world.send(0, .get("/api/executions")).list.compactMap { $0["status"] as? String }.sorted()
        )
    }

    @Test("A node that has read a pause returns the step that a coordinator has assigned to its agent")
    mutating func assignedAfterPause() throws {
        try approachRun()
        #expect(world.send(1, .post("/api/schedules/s/pause")).status == 200)
        let (inputs, statuses) = finishRun()
        #expect(inputs == [] && statuses == ["cancelled"])
    }

    @Test("A change just before a run replaces that run, even with `overlap: skip`")
    mutating func replaced() throws {
        try approachRun()
        set("new", at: 1)
        let (inputs, statuses) = finishRun()
        #expect(inputs == ["new"] && statuses == ["cancelled", "running"])
    }

    @Test("The history of a schedule keeps only its latest changes")
    mutating func limit() {
        set("old", at: 0)
        for _ in 0..<ScheduleHistory.maximumChanges / 2 {
            for verb in ["pause", "resume"] { _ = world.send(0, .post("/api/schedules/s/\(verb)")) }
        }
        let changes = world.nodes[0].engine.kernel.documents.fields(of: "schedule-history/s", prefix: "change/")
        #expect(changes.count == ScheduleHistory.maximumChanges)
        #expect(!changes.contains { (try? JSONValue($0.value))?["kind"] == "created" })
    }
}
