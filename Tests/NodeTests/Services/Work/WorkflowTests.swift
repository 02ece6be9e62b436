import Access
import CRDT
import Gossip
import ServiceKit
import Soak
import Testing

@testable import Batch
@testable import Engine
@testable import JSON
@testable import NodeCore
@testable import Work

@Suite("Workflow expressions")
struct ExpressionTests {
    private let names: [String: JSONValue] = [
        "input": try! JSONValue(Array(#"{"n":5,"text":"ants","list":[1,2],"empty":[],"a":{"b":{"c":true}}}"#.utf8))
    ]

    @Test(
        "Conditions evaluate as in CEL",
        arguments: [
            ("input.n == 5", true), ("input.n != 5.0", false), ("input.n > 4 && input.n <= 5", true),
            ("input.text == 'ants' || false", true), ("input?.missing.deeper == null", true), ("input.?n == 5", true),
            ("input.list[?2] == null", true), ("has(input.x) && input.x > 1", false), ("has(input?.x.y)", false),
            ("has(input.a.b)", true),
            ("!has(input.x)", true), ("2 in input.list", true), ("'text' in input", true), ("3 in [1, 2]", false),
            ("size(input.text) == 4", true), ("truthy(input.empty)", false), ("truthy(input.text)", true),
            ("truthy(0)", false), ("false||true", true), ("input['a'].b.c", true),
            ("input.list[1] == 2", true),
            ("!(input.n < 3) && !!input.a.b.c", true), ("input.text < 'bees'", true),
        ])
    func conditions(text: String, isTrue: Bool) throws {
        #expect(try Expression(text).holds(in: Scope(fuel: Fuel()) { names[$0] }) == isTrue)
    }

    @Test(
        "An unknown field or a wrong type is an error",
        arguments: [
            "input.missing == null", "input.n.x == null", "input.list[2] == 1", "input.list[0.5] == 1",
            "input.list.n == 1", "input.text < 3",
            "input.n == '5'", "input.n != '5'", "input?.missing > 1", "input.n in ['5']", "input.n in ['5', null]",
            "1 in input.text",
            "1 in input", "!input.n",
            "input.n && true", "input.missing || true", "size(input.n) == 0", "has(input.missing.x)", "has(input.n.x)",
            "input.n", "null",
        ])
    func errors(text: String) throws {
        let expression = try Expression(text)
        #expect { try expression.holds(in: Scope(fuel: Fuel()) { names[$0] }) } throws: {
            ($0 as? NodeError)?.message.hasPrefix(text) == true
        }
    }

    @Test(
        "An error is reported with its position",
        arguments: [
            ("input =", "expected an operator or the end at byte 6"), ("(input", "expected ) at byte 6"),
            ("'text", "no closing quote"), ("", "expected a value"), ("input.", "expected a name"),
            ("1 +", "expected an operator"), (#"'\u00e9'"#, "or a quote after"),
        ])
    func mistakes(text: String, message: String) {
        #expect { try Expression(text) } throws: { ("\($0)").contains(message) }
    }

    @Test("A text that is one expression becomes its value, and an expression in a longer text becomes text")
    func templates() throws {
        let value = try JSONValue(
            Array(#"{"a":"{{input.list}}","b":"{{input.n}} {{input.text}}!","c":[1,"{{input?.no}}"]}"#.utf8))
        let made = try Template(value).render(in: Scope(fuel: Fuel()) { names[$0] })
        #expect(String(decoding: made.encoded(), as: UTF8.self) == #"{"a":[1,2],"b":"5 ants!","c":[1,null]}"#)
    }
}

@Suite("The state of an execution")
struct ExecutionTests {
    /// Steps with and without lists, limits, undos and `on_fail`.
    private func randomWorkflow(_ rng: inout SeededRandom) throws -> Workflow {
        let steps = (0...Int(rng.below(4))).map { number -> JSONValue in
            let isList = rng.below(3) > 0
            return .members([
                "id": .string("s\(number)"), "agent_id": "ada", "for_each": isList ? "input" : nil,
                "max_parallel": isList && rng.below(2) == 0 ? .number(1 + Int(rng.below(3))) : nil,
                "depends_on": .array((0..<number).filter { _ in rng.below(2) == 0 }.map { .string("s\($0)") }),
                "on_fail": rng.below(2) == 0 ? "continue" : nil, "undo": rng.below(2) == 0 ? ["agent_id": "ada"] : nil,
            ])
        }
        return try Workflow(["steps": .array(steps)])
    }

    private func summary(_ execution: Execution) -> String {
        let steps = execution.steps.indices.map {
            "\(execution.status(ofStep: $0)) \(execution.steps[$0].output.plain)"
        }
        let open = execution.open.map { "\($0.name) \($0.isDraining)" }
        return "\(steps) \(open) \(String(describing: execution.outcome)) \(execution.weight) \(execution.byteCount)"
    }

    @Test(
        "Applying changes one after another gives the same state as reading all fields",
        arguments: 0..<Soak.share(20, of: 600))
    func updates(seed: UInt64) throws {
        var rng = SeededRandom(seed: seed)
        let (workflow, created) = (try randomWorkflow(&rng), HybridTimestamp(milliseconds: 1, replica: ReplicaID(1)))
        let terms = ExecutionTerms(workflow: "w", version: workflow.version, input: .array((0..<6).map { .number($0) }))
        var (documents, nowMs) = (DocumentMap(), UInt64(0))
        func write(_ change: DocumentMap.Change) throws {
            var put: [UInt8] = []
            DocumentMap.encode("x", [change], into: &put)
            nowMs += 1
            try documents.apply(put.span.bytes, at: HybridTimestamp(milliseconds: nowMs, replica: ReplicaID(1)))
        }
        func read() throws -> Execution {
            try Execution("x", terms, workflow, created: created, documents.fields(of: "x"), Meter())
        }
        try write(.create)
        var (updated, position) = (try read(), DocumentMap.ReadPosition())
        var known: [(part: String, basis: Basis)] = []
        for _ in 0..<60 {
            let before = updated.openParts.keys
            _ = updated.takeChanges()
            // Most writes are about open parts. The others are as from the other side of a partition.
            let open = updated.open.map { ($0.name, updated.basis($0)) }
            let all = updated.steps.indices.flatMap { at in
                updated.parts(ofStep: at).map { ($0.name, updated.steps[at].basis) }
            }
            for _ in 0...rng.below(2) {
                guard
                    let (part, basis) = (rng.below(6) > 0 ? open : rng.below(2) == 0 ? known : all).randomElement(&rng)
                else { continue }
                known.append((part, basis))
                let (prefix, node) = (ExecutionField.taskPrefix(part, basis), ReplicaID(1 + rng.below(2)))
                let state = ["claimed", "claimed", "claimed", "waiting", "open", "failed"][Int(rng.below(6))]
                let (field, text) =
                    rng.below(2) == 0
                    ? ("done", #"{"agent":"ada","token":1,"result":\#(nowMs),"at":\#(rng.below(100))}"#)
                    : ("claim", #"{"agent":"ada","token":\#(nowMs),"until":1,"attempt":1,"state":"\#(state)"}"#)
                try write(.set(field: "\(prefix)\(field)/\(node)", value: Array(text.utf8)))
            }
            if rng.below(100) == 0 {
                try write(.set(field: "wish/\(ReplicaID(1))", value: Array(#"{"state":"cancelled"}"#.utf8)))
            }
            let changed = documents.fields(of: "x", after: &position)
            try updated.update(try #require(changed), Meter())
            let expected = summary(try read())
            try #require(summary(updated) == expected)
            updated.checkInvariants()
            #expect(
                updated.changes.isWide
                    || updated.changes.parts.isSuperset(of: Set(before).symmetricDifference(updated.openParts.keys)))
        }
    }

    @Test("The work for one element does not depend on the length of the list")
    func elementCost() throws {
        let workflow = try Workflow(["steps": [["id": "each", "agent_id": "ada", "for_each": "input"]]])
        let costs = try [100, 10_000].map { count in
            let terms = ExecutionTerms(workflow: "w", input: .array(Array(repeating: .null, count: count)))
            var execution = try Execution("x", terms, workflow, created: .none, [], Meter())
            let (meter, prefix) = (Meter(), ExecutionField.taskPrefix("each.7", execution.steps[0].basis))
            let result = Array(#"{"agent":"ada","token":1}"#.utf8)
            try execution.update([.init(name: "\(prefix)done/\(ReplicaID(1))", value: result, stamp: .none)], meter)
            #expect(execution.openParts.count == count - 1)
            return meter.total
        }
        #expect(costs[0] == costs[1])
    }

    @Test("A cancellation outranks a later resumption from another node", arguments: [(1, 2), (2, 1)])
    func cancellationStays(canceller: UInt64, resumer: UInt64) throws {
        let workflow = try Workflow(try JSONValue(Array(#"{"steps":[{"id":"a","agent_id":"ada"}]}"#.utf8)))
        let terms = ExecutionTerms(
            workflow: "w", version: workflow.version, input: .null, by: "", author: Author(), definers: [])
        let fields = [(canceller, "cancelled", UInt64(2)), (resumer, "running", 3)].map { log, state, ms in
            DocumentMap.Field(
                name: "wish/\(ReplicaID(log))", value: JSONValue.object([("state", .string(state))]).encoded(),
                stamp: HybridTimestamp(milliseconds: ms, replica: ReplicaID(log)))
        }
        let created = HybridTimestamp(milliseconds: 1, replica: ReplicaID(1))
        let execution = try Execution("x", terms, workflow, created: created, fields, Meter())
        #expect(execution.outcome?.status == .cancelled)
    }
}

extension Array {
    fileprivate func randomElement(_ rng: inout SeededRandom) -> Element? {
        isEmpty ? nil : self[Int(rng.below(UInt64(count)))]
    }
}

@Suite("Due times of schedules")
struct ScheduleTests {
    @Test(arguments: [
        ("30 8 * * 1-5", "2026-12-25T08:30:00.000Z", "2026-12-28T08:30:00.000Z"),
        ("*/20 * * * *", "2026-12-24T23:50:00.000Z", "2026-12-25T00:00:00.000Z"),
        ("0 0 29 2 *", "2026-01-01T00:00:00.000Z", "2028-02-29T00:00:00.000Z"),
        ("0 12 13 * 5", "2026-11-01T00:00:00.000Z", "2026-11-06T12:00:00.000Z"),
        ("0 0 * * 7", "2026-12-24T00:00:00.000Z", "2026-12-27T00:00:00.000Z"),
    ]) func crontabLines(line: String, after: String, next: String) throws {
        let found = try CronTimes(line).next(after: try #require(ISOTime.milliseconds(after)), in: .utc)
        #expect(found.map { ISOTime.text(milliseconds: $0) } == next)
    }

    @Test func aDamagedTimeZoneFileIsRefused() {
        var rng = SeededRandom(seed: 1)
        let header =
            Array("TZif2".utf8) + [UInt8](repeating: 0, count: 31) + [0, 0, 0, 1, 0, 0, 0, 0] + [0, 0, 14, 16, 0, 0]
        let file = header + header + Array("\nCET-1CEST,M3.5.0,M10.5.0/3\n".utf8)
        #expect(TimeZone(tzif: file)?.period(at: 1_814_400_000).offset == 7_200)
        for count in 0...2 * header.count { #expect(TimeZone(tzif: Array(file.prefix(count))) == nil) }
        for _ in 0..<2_000 {
            var damaged = file
            damaged[Int(rng.below(UInt64(file.count)))] = UInt8(rng.below(256))
            #expect(TimeZone(tzif: damaged)?.period(at: 1_814_400_000).end ?? .max > 1_814_400_000)
        }
    }

    @Test(arguments: [
        "* * * *", "60 * * * *", "* * 0 * *", "5-1 * * * *", "*/0 * * * *", "a * * * *", "1, * * * *", "* * * * 8",
        "0 0 30 2 *",
    ])
    func badLinesAreRefused(line: String) { #expect(throws: NodeError.self) { try CronTimes(line) } }

    @Test func missedTimesAreMadeUpForAsWished() throws {
        func due(_ missed: String) throws -> [UInt64]? {
            var schedule = try Schedule(
                json: .object([
                    ("workflow", .string("w")), ("every_ms", .number(1_000)), ("missed", .string(missed)),
                    ("overlap", "allow"),
                ]))
            schedule.lastMs = 100_000_000
            return schedule.due(at: 100_003_500)?.start
        }
        #expect(try due("last") == [100_003_000])
        #expect(try due("all") == [100_001_000, 100_002_000, 100_003_000])
        var late = try Schedule(
            json: .object([("workflow", .string("w")), ("every_ms", .number(3_600_000)), ("missed", .string("none"))]))
        late.lastMs = 3_600_000 * 10
        #expect(late.due(at: 3_600_000 * 11 - 1) == nil)
        #expect(late.due(at: 3_600_000 * 11 + 59_000)?.start == [3_600_000 * 11])
        #expect(late.due(at: 3_600_000 * 11 + 61_000)?.start == [])
    }
}

@Suite("Agents of a restarted node")
struct RestartedWorkerTests {
    @Test("A step follows its agent when only the new link shows that the agent's node has restarted")
    func link() {
        var world = NodeWorld(clocksAheadMs: [0, 0])
        world.link(0, 1)
        func connect(at i: Int) {
            world.open(1, at: i)
            world.sendText(1, #"{"type":"identify","agent_id":"ada"}"#, to: i)
            world.sendText(1, #"{"type":"work"}"#, to: i)
            world.deliver()
        }
        func tasks(at i: Int) -> Int { world.sent[i].count { $0.text.hasPrefix(#"{"type":"task""#) } }
        connect(at: 1)
        #expect(
            world.send(0, .post("/api/executions?wait_ms=0"), #"{"steps":[{"id":"a","agent_id":"ada"}]}"#).status == 202
        )
        connect(at: 0)
        #expect([0, 1].map(tasks) == [0, 1])
        let peer = world.nodes[1].engine.kernel.replica
        world.act(0) { core, reaction in core.engine.linked(peer, nonce: 1, &reaction) }
        #expect(tasks(at: 0) == 1)
    }
}

@Suite("Retention of executions")
struct KeptExecutionTests {
    @Test("When executions take too much memory, finished ones move to the disk and running ones are refused")
    func memory() {
        var world = NodeWorld(clocksAheadMs: [])
        world.hasNetwork = true
        let unit = Soak.share(1 << 17, of: 1 << 20)
        world.add(profile: .fast, documentsBytes: 8 * unit)
        world.run(milliseconds: 5_000)
        let text = String(repeating: "x", count: (600_000 * unit) >> 20)
        func run(_ id: String, _ step: String) -> TestResponse {
            world.send(
                0, .post("/api/executions?wait_ms=0"),
                #"{"id":"\#(id)","input":"\#(text)","steps":[{"id":"a",\#(step)}]}"#)
        }
        #expect(run("stays", #""agent_id":"nobody""#).status == 202)
        for number in 0..<20 {
            #expect(run("x\(number)", #""wait":{"for_ms":1}"#).status == 202)
            world.run(milliseconds: 200)
        }
        #expect(world.metric(0, "executions_bytes")! <= 2 * unit)
        for id in ["stays", "x3", "x19"] { #expect(world.send(0, .get("/api/executions/\(id)")).status == 200) }
        // Those that are under way stay, and others have to wait.
        for number in 0..<6 { _ = run("y\(number)", #""agent_id":"nobody""#) }
        #expect(run("no", #""agent_id":"nobody""#).status == 507)
    }

    @Test("Cancelled executions do not block waiting ones")
    func cancelled() {
        var world = NodeWorld(clocksAheadMs: [])
        world.add()
        for id in ["x1", "x2", "x3"] {
            let steps = #"{"id":"\#(id)","steps":[{"id":"a","agent_id":"ada"}]}"#
            #expect(world.send(0, .post("/api/executions?wait_ms=0"), steps).status == 202)
        }
        for id in ["x1", "x2"] { #expect(world.send(0, .post("/api/executions/\(id)/cancel")).status < 300) }
        world.run(milliseconds: 20)
        #expect(world.metric(0, "tasks_waiting") == 1)
        #expect(world.send(0, .post("/api/tasks/claim"), #"{"agent_id":"ada","wait_ms":1000}"#).text.contains("x3"))
    }

    @Test("Many removals are remembered only for minutes")
    func tombstones() {
        var world = NodeWorld(clocksAheadMs: [], profile: .fast)
        world.hasNetwork = true
        var settings = Replication.Settings(operationsMs: 2_000)
        settings.maximumTombstones = 100
        for _ in 0..<2 { world.add(replication: settings, profile: .fast) }
        world.run(milliseconds: 1_000)
        func write(_ rest: String, _ range: Range<Int>) {
            let writes = range.map { #"{"context":{"namespace":"n","key":"k\#($0)"\#(rest)}"# }
            #expect(world.send(0, .post("/api/batch"), #"{"writes":[\#(writes.joined(separator: ","))]}"#).status < 300)
        }
        write(#","value":1}"#, 0..<200)
        write(#"},"method":"DELETE""#, 0..<30)
        world.run(milliseconds: 10_000)
        #expect((0..<2).allSatisfy { world.metric($0, "tombstones")! >= 30 }, "a few are kept for a day")
        write(#"},"method":"DELETE""#, 30..<200)
        world.run(milliseconds: 10_000)
        #expect((0..<2).allSatisfy { world.metric($0, "tombstones")! <= 100 })
        #expect((0..<2).allSatisfy { world.metric($0, "state_mismatches_total") == 0 })
    }
}
