import CRDT
import ServiceKit
import Testing

@testable import Engine
@testable import JSON
@testable import Work

/// Two sides of a partition write to one execution, each according to its own state. Their writes are then merged in every
/// order, which includes orders that causal delivery rules out.
@Suite("Merging executions")
struct ExecutionMergeTests {
    enum Write: Sendable {
        case claim(String), complete(String), completeDifferently(String)
        /// A timer ends the last attempt, or the agent reports a final failure.
        case timeOut(String), fail(String)
        /// The node fails a task that no agent has received, because its input cannot be computed.
        case reject(String)
        case answer(String, Bool)
        case startChild(String)
        case cancel, expire, orphan(Bool)
        /// The coordinator writes the ending that is due.
        case end
        case abort
    }

    enum Side: UInt64, Sendable { case a = 1, b = 2 }

    struct Row: Sendable, CustomTestStringConvertible {
        let testDescription: String
        var steps = order
        /// The writes before the partition, and those during it in the order of their stamps.
        var before: [Write] = [.complete("reserve"), .claim("charge")]
        let during: [(Side, Write)]
        /// The undos that remain after the merge, in their order, and the status after them.
        var undos: [String] = []
        let status: Execution.Status
        /// The `lost` of the reported conflict.
        var lost: String?
    }

    private static func step(_ id: String, after: String? = nil, _ more: String = "") -> String {
        #"{"id":"\#(id)","agent_id":"ada","depends_on":\#(after.map { [$0] } ?? []),"undo":{"agent_id":"ada"}\#(more)}"#
    }

    private static let order = [step("reserve"), step("charge", after: "reserve")]
    private static let approval = #"{"id":"ask","approve":{}}"#

    private static let rows = [
        Row(
            testDescription: "an earlier result changes the output of a completion",
            during: [(.a, .completeDifferently("charge")), (.b, .complete("charge")), (.b, .end)],
            status: .completed, lost: "output"),
        Row(
            testDescription: "two completions with equal outputs are no conflict",
            during: [(.a, .complete("charge")), (.a, .end), (.b, .complete("charge")), (.b, .end)], status: .completed),
        Row(
            testDescription: "a cancellation whose undo was handed out outranks an earlier completion",
            during: [
                (.b, .complete("charge")), (.b, .end), (.a, .cancel), (.a, .timeOut("charge")),
                (.a, .claim("undo.reserve")),
            ],
            undos: ["undo.charge", "undo.reserve"], status: .cancelled, lost: "completed"),
        Row(
            testDescription: "a cancellation that has had no effect yields to a completion",
            during: [(.a, .cancel), (.b, .complete("charge")), (.b, .end)], status: .completed, lost: "cancelled"),
        Row(
            testDescription: "a cancelled execution undoes a result whose side has completed it later",
            steps: [step("charge")], before: [],
            during: [(.a, .cancel), (.a, .end), (.b, .complete("charge")), (.b, .end)],
            undos: ["undo.charge"], status: .cancelled, lost: "completed"),
        Row(
            testDescription: "a completion outranks a later cancellation without undos",
            steps: [step("charge")], before: [],
            during: [(.b, .complete("charge")), (.b, .end), (.a, .cancel), (.a, .end)],
            status: .completed, lost: "cancelled"),
        Row(
            testDescription: "a result overrules a timeout whose undo no agent has received",
            during: [(.a, .timeOut("charge")), (.b, .complete("charge"))], status: .completed),
        Row(
            testDescription: "an undo that failed before any agent received it does not count",
            during: [(.a, .timeOut("charge")), (.a, .reject("undo.reserve")), (.a, .end), (.b, .complete("charge"))],
            status: .completed, lost: "failed"),
        Row(
            testDescription: "a result does not overrule a timeout whose undo is running",
            during: [(.a, .timeOut("charge")), (.a, .claim("undo.reserve")), (.b, .complete("charge")), (.b, .end)],
            undos: ["undo.charge", "undo.reserve"], status: .failed, lost: "completed"),
        Row(
            testDescription: "a result does not overrule a reported failure whose undo is done",
            during: [(.b, .complete("charge")), (.a, .fail("charge")), (.a, .complete("undo.reserve")), (.a, .end)],
            undos: ["undo.charge"], status: .failed),
        Row(
            testDescription: "an undo counts after its own attempt has timed out",
            during: [
                (.a, .timeOut("charge")), (.a, .claim("undo.reserve")), (.a, .timeOut("undo.reserve")),
                (.b, .complete("charge")),
            ], undos: ["undo.charge"], status: .failed),
        Row(
            testDescription: "an undo that is a workflow counts when its child starts",
            steps: [#"{"id":"reserve","agent_id":"ada","undo":{"workflow":"release"}}"#, order[1]],
            during: [(.a, .timeOut("charge")), (.a, .startChild("undo.reserve")), (.b, .complete("charge"))],
            undos: ["undo.charge", "undo.reserve"], status: .failed),
        Row(
            testDescription: "a deadline whose undo was handed out outranks a completion in time",
            before: [.complete("reserve")],
            during: [
                (.b, .complete("charge")), (.b, .end), (.a, .expire), (.a, .complete("undo.reserve")), (.a, .end),
            ],
            undos: ["undo.charge"], status: .failed, lost: "completed"),
        Row(
            testDescription: "of a cancellation and a deadline, the earlier one counts", before: [],
            during: [(.a, .cancel), (.b, .expire), (.b, .end)], status: .cancelled, lost: "failed"),
        Row(
            testDescription: "a child that is needed again continues", before: [.complete("reserve")],
            during: [(.a, .orphan(true)), (.b, .orphan(false)), (.b, .complete("charge"))], status: .completed),
        Row(
            testDescription: "a child that is needed again stays cancelled if it has undone a step",
            before: [.complete("reserve")],
            during: [(.a, .orphan(true)), (.a, .complete("undo.reserve")), (.a, .end), (.b, .orphan(false))],
            status: .cancelled),
        Row(
            testDescription: "an abort ends an execution that still has undos", before: [],
            during: [(.a, .cancel), (.a, .end), (.b, .complete("reserve")), (.b, .abort)],
            status: .failed, lost: "cancelled"),
        Row(
            testDescription: "work that followed an overruled approval is undone",
            steps: [approval, step("ship", after: "ask", #","for_each":"input""#)], before: [],
            during: [(.a, .answer("ask", false)), (.a, .end), (.b, .answer("ask", true)), (.b, .complete("ship.1"))],
            undos: ["undo.ship.1"], status: .failed),
        Row(
            testDescription: "a step that both sides did on different bases is undone twice",
            steps: [#"{"id":"try","agent_id":"ada","on_fail":"continue"}"#, step("ship", after: "try")], before: [],
            during: [
                (.a, .timeOut("try")), (.a, .complete("ship")), (.b, .complete("try")), (.b, .complete("ship")),
                (.b, .cancel),
            ], undos: ["undo.ship", "undo.ship"], status: .cancelled),
    ]

    /// The fields that one side has, and the state that follows from them.
    private struct Replica {
        var execution: Execution
        var written: [DocumentMap.Field] = []

        init(steps: [String]) throws {
            let workflow = try Workflow(try JSONValue(Array(#"{"steps":[\#(steps.joined(separator: ","))]}"#.utf8)))
            let terms = ExecutionTerms(workflow: "w", input: ["first", "second"])
            execution = try Execution("x", terms, workflow, created: .none, [], Meter())
        }

        mutating func perform(_ write: Write, on side: Side, atMs ms: UInt64) throws {
            let node = ReplicaID(side.rawValue)
            let (name, value) = try encode(write, by: node, atMs: ms)
            let field = DocumentMap.Field(
                name: name, value: value, stamp: HybridTimestamp(milliseconds: ms, replica: node))
            written = written.filter { $0.name != name } + [field]
            try execution.update([field], Meter())
        }

        private func encode(_ write: Write, by node: ReplicaID, atMs ms: UInt64) throws -> (String, [UInt8]) {
            func task(_ part: String, _ kind: String, _ json: String) throws -> (String, [UInt8]) {
                let prefix = ExecutionField.taskPrefix(part, execution.basis(try #require(execution.openParts[part])))
                return ("\(prefix)\(kind)/\(node)", Array(#"{"token":\#(ms),"at":\#(ms),\#(json)}"#.utf8))
            }
            let claim = #""agent":"ada","until":1,"attempt":1,"state""#
            switch write {
            case .claim(let part): return try task(part, "claim", #"\#(claim):"claimed""#)
            case .timeOut(let part): return try task(part, "claim", #"\#(claim):"failed""#)
            case .fail(let part): return try task(part, "claim", #"\#(claim):"failed","reported":true"#)
            case .reject(let part): return try task(part, "claim", #""until":1,"state":"failed""#)
            case .complete(let part):
                guard execution.openParts[part].map({ execution.work($0).isChild }) == true else {
                    return try task(part, "done", #""agent":"ada","result":"\#(part)""#)
                }
                return ("result/\(node)/\(part)", PartResult(basis: execution.basis(ofPart: part)).stored)
            case .completeDifferently(let part): return try task(part, "done", #""agent":"ada","result":"other""#)
            case .answer(let part, let isApproved):
                let result = PartResult(value: ["approved": .bool(isApproved)], basis: execution.basis(ofPart: part))
                return ("result/\(node)/\(part)", result.stored)
            case .startChild(let part):
                return (
                    "claim/\(node)/\(part)", PartDecision(basis: try #require(execution.basis(ofPart: part))).encoded()
                )
            case .cancel: return ("wish/\(node)", ExecutionWish(state: .cancelled).encoded())
            case .expire: return ("wish/\(node)", ExecutionWish(state: .failed).encoded())
            case .orphan(let isSet): return ("orphan/\(node)", JSONValue.bool(isSet).encoded())
            case .end:
                let end = try #require(execution.outcome)
                return ("end/\(node)/\(end.key)", end.encoded())
            case .abort: return ("end/\(node)/failed", ExecutionEnd(status: .failed).encoded())
            }
        }
    }

    /// Returns the execution as it was before the partition, and the fields that the sides wrote during it.
    private func play(_ row: Row) throws -> (Replica, [DocumentMap.Field]) {
        var (common, ms) = (try Replica(steps: row.steps), UInt64(0))
        for write in row.before {
            ms += 1
            try common.perform(write, on: .a, atMs: ms)
        }
        common.written = []
        var sides = [Side.a: common, .b: common]
        for (side, write) in row.during {
            ms += 1
            try sides[side]?.perform(write, on: side, atMs: ms)
        }
        return (common, sides.values.flatMap(\.written).sorted { $0.stamp < $1.stamp })
    }

    private func merged(_ row: Row) throws -> Replica {
        let (common, fields) = try play(row)
        var replica = common
        try replica.execution.update(fields, Meter())
        return replica
    }

    @Test("Every order of delivery gives the same state", arguments: rows)
    func converges(row: Row) throws {
        let (expected, (common, fields)) = (try merged(row).execution.summary, try play(row))
        func deliver(_ fields: [DocumentMap.Field], to execution: Execution) throws {
            execution.checkInvariants()
            if fields.isEmpty { try #require(execution.summary == expected) }
            for next in fields {
                var execution = execution
                try execution.update([next], Meter())
                try deliver(fields.filter { $0 != next }, to: execution)
            }
        }
        try deliver(fields, to: common.execution)
    }

    @Test(
        "The merged execution runs the remaining undos, ends, and reports the endings that have lost", arguments: rows)
    func ends(row: Row) throws {
        var (replica, undos) = (try merged(row), [String]())
        for ms in UInt64(100)..<110 where replica.execution.end == nil {
            let part = replica.execution.open.first?.name
            undos += part.map { [$0] } ?? []
            try replica.perform(part.map(Write.complete) ?? .end, on: .a, atMs: ms)
        }
        let execution = replica.execution
        #expect(undos == row.undos)
        #expect(execution.status == row.status)
        #expect(execution.overruled.map(\.key).sorted().joined(separator: ", ") == row.lost ?? "")
    }

    @Test(
        "The undo of a void element receives its result, and its item only if the list cannot have changed",
        arguments: [("input", true), ("list.output", false)])
    func voidElement(list: String, hasItem: Bool) throws {
        let ship =
            #"{"id":"ship","agent_id":"ada","depends_on":["ask"],"for_each":"\#(list)","#
            + #""undo":{"agent_id":"ada","input":["{{ship.output}}","{{item}}"]}}"#
        var replica = try Replica(steps: [Self.approval, #"{"id":"list","agent_id":"ada"}"#, ship])
        let result = Array(#"{"agent":"ada","token":1,"result":["first","second"]}"#.utf8)
        let name = ExecutionField.taskPrefix("list", replica.execution.steps[1].basis) + "done/\(ReplicaID(1))"
        try replica.execution.update([.init(name: name, value: result, stamp: .none)], Meter())
        var other = replica
        try replica.perform(.answer("ask", false), on: .a, atMs: 1)
        try other.perform(.answer("ask", true), on: .b, atMs: 2)
        try other.perform(.complete("ship.1"), on: .b, atMs: 3)
        try replica.execution.update(other.written, Meter())
        let undo = try #require(replica.execution.openParts["undo.ship.1"])
        let input = try? replica.execution.input(undo, Meter())
        #expect(input == (hasItem ? ["ship.1", "second"] as JSONValue : nil))
    }

    @Test("A completed execution needs its children despite a cancellation that has lost")
    func childOfCompleted() throws {
        let steps = [#"{"id":"child","workflow":"w"}"#]
        for (writes, isNeeded) in [([(Side.b, Write.complete("child")), (.b, .end)], true), ([], false)] {
            let row = Row(
                testDescription: "", steps: steps, before: [], during: writes + [(.a, .cancel)], status: .running)
            let execution = try merged(row).execution
            #expect(execution.needsChild(for: "child", basis: execution.steps[0].basis) == isNeeded)
        }
    }
}
