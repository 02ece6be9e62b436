import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit
import Spending

/// Lists the model calls of executions, with their costs.
package enum Costs {
    private static let searchedExecutions = 1_000

    package static func costs(_ query: CostQuery, _ executions: inout Executions, _ tx: borrowing Transaction) throws
        -> Response<[CallCost]>
    {
        let others = try CallsOutsideExecutions(query, tx)
        var (found, stop) = try callsOfExecutions(query, &executions, tx)
        // Beyond the point where either search has stopped, the other one's results would be incomplete.
        if let end = others.end, stop?.created ?? end <= end { stop = .init(created: end) }
        found = (found + others.found).filter { $0.position.created >= stop?.created ?? $0.position.created }
        found.sort { $0.position.precedes($1.position) }
        return try query.page.response(of: found, tx.meter, stoppedAt: stop, position: \.position, element: \.call)
    }

    private static func callsOfExecutions(
        _ query: CostQuery, _ executions: inout Executions, _ tx: borrowing Transaction
    ) throws -> (
        found: [(position: CostQuery.Position, call: CallCost)], stop: CostQuery.Position?
    ) {
        let (last, slice) = (query.page.cursor, tx.meter.slice(steps: Meter.stepsPerPage))
        let family = query.execution.map { executions.index.family(of: $0) }
        tx.meter.charge(steps: 4 * (family?.count ?? 0))
        func isWanted(_: Name, _ entry: ExecutionIndex.Entry) -> Bool {
            entry.hasUsage && entry.created <= last?.created ?? entry.created && query.matches(entry, tx)
                && entry.isReadable(by: tx.caller)
        }
        let ids =
            if let family {
                executions.index.all.newest(Self.searchedExecutions, among: family, before: nil, where: isWanted)
            } else {
                executions.index.all.newest(Self.searchedExecutions, before: nil, where: isWanted)
            }
        // Without a filter on calls, this many executions fill the page, even if the cursor is at the end of the first.
        let ready = try tx.prefetchDetails(
            of: ids.prefix(query.page.lookahead + 1).map { DocumentKind.execution.name($0) })
        var (found, stop) = ([(position: CostQuery.Position, call: CallCost)](), CostQuery.Position?.none)
        for (number, id) in ids.enumerated() where found.count < query.page.lookahead && stop == nil {
            guard let created = executions.index.all[id]?.created, created != last?.created || last?.part != nil else {
                continue
            }
            tx.meter.charge(steps: 20)
            for call in try calls(of: id, &executions, tx) where query.matches(call) {
                if let last, last.created == created, (call.part, call.number) <= (last.part ?? "", last.number) {
                    continue
                }
                found.append((CostQuery.Position(created: created, part: call.part, number: call.number), call))
            }
            let isNextOnDisk = (ready..<ids.count).contains(number + 1) && WorkID.execution(ids[number + 1]).isMoved(tx)
            if number == Self.searchedExecutions - 1 || isNextOnDisk || tx.meter.isOver(slice) {
                stop = .init(created: created)
            }
        }
        return (found, stop)
    }

    /// An execution and its ancestors, whose budgets all cover its model calls. The root comes last.
    package static func ancestry(of execution: Name?, _ executions: borrowing Executions) -> [ExecutionReference] {
        var (found, next) = ([ExecutionReference](), execution)
        while let id = next, let entry = executions.index.all[id], found.count < 1_000 {
            // A poster may choose a workflow's name as the id of its task. No budget has the empty name.
            let workflow: Name = entry.isForPostedTask ? "" : entry.workflow
            found.append(ExecutionReference(id: id, workflow: workflow, createdMs: entry.created.milliseconds))
            next = entry.parent?.id
        }
        return found
    }

    /// The model calls of the child executions that an execution's agents have started, as one sum for each child.
    static func usageOfCalls(of id: Name, _ executions: borrowing Executions) -> [CallCost] {
        var numbers: [String: Int] = [:]
        return (executions.index.calls[id] ?? [:]).sorted { $0.key < $1.key }.compactMap { child, link in
            guard let entry = executions.index.all[child], let usage = entry.usage else { return nil }
            defer { numbers[link.part, default: 0] += 1 }
            return CallCost(
                execution: id, workflow: entry.workflow, agent: "", part: link.part, number: numbers[link.part] ?? 0,
                usage: usage, atMs: entry.createdMs)
        }
    }

    /// The calls of an execution's finished attempts, in the order of their parts' names; none if the caller cannot
    /// read it.
    static func calls(of id: Name, _ executions: inout Executions, _ tx: borrowing Transaction) throws(NodeError)
        -> [CallCost]
    {
        guard executions.index.all[id]?.hasUsage == true else { return [] }
        do throws(NodeError) {
            let known = try executions.execution(id, for: tx.caller, tx)
            return (known.hasUsage ? known.tasks.keys.sorted() : []).flatMap { part -> [CallCost] in
                (known.task(part)?.finishedUsage ?? []).enumerated().map {
                    CallCost(
                        execution: id, workflow: known.terms.workflow, agent: $1.agent, part: part, number: $0,
                        usage: $1.usage, atMs: $1.atMs)
                }
            }
        } catch {
            guard error.category != .notReady else { throw error }
            if error.code == .unreadableValue { tx.report(error, while: "reading the costs of execution \(id.shown)") }
            return []
        }
    }
}

// MARK: - Model calls

package struct CostQuery: JSONRecord {
    /// A call of the execution with this stamp, or without `part` the end of its calls. A call outside executions has
    /// the stamp of its event.
    package struct Position: JSONRecord {
        var created = HybridTimestamp(time: 0, replica: ReplicaID(0))
        var part: String?, number = 0

        package static let fields: [JSONField<Self>] = [
            .required("created", \.created, .stamp), .ifSet("part", \.part, .text), .field("number", \.number, .count),
        ]

        package init() {}

        init(created: HybridTimestamp, part: String? = nil, number: Int = 0) {
            (self.created, self.part, self.number) = (created, part, number)
        }

        func precedes(_ other: Position) -> Bool {
            (other.created, part ?? "", number) < (created, other.part ?? "", other.number)
        }
    }

    package var agent: Name?, workflow: Name?, execution: Name?, model: Name?
    package var fromMs: UInt64?, toMs: UInt64?
    package var page = Page<Position>()

    package static let fields: [JSONField<Self>] = [
        .ifSet("agent_id", \.agent, .anyName, "Only calls of this agent."),
        .ifSet("workflow", \.workflow, .anyName, "Only calls of this workflow."),
        .ifSet("execution_id", \.execution, .anyName, "Only calls of this execution and of its descendants."),
        .ifSet("model", \.model, .anyName, "Only calls of this model."),
        .ifSet("start_at", \.fromMs, .time, "Only executions and other calls from this time on."),
        .ifSet("end_at", \.toMs, .time, "Only executions and other calls up to this time."), .inline(\.page),
    ]

    package init() {}

    package init(limit: Int) { page.limit = limit }

    func matches(_ call: CallCost) -> Bool {
        agent ?? call.agent == call.agent && model ?? call.usage.model == call.usage.model
    }

    func matches(_ entry: ExecutionIndex.Entry, _ tx: borrowing Transaction) -> Bool {
        workflow ?? entry.workflow == entry.workflow && includes(timeMs: tx.wallMs(of: entry.created))
            && agent.map(entry.mayInvolve) ?? true
    }

    func includes(timeMs: UInt64) -> Bool { timeMs >= fromMs ?? 0 && timeMs <= toMs ?? .max }
}

package struct CallCost: JSONView {
    let execution: Name, workflow: Name, agent: Name
    /// The step; for a call outside executions, the id of its event.
    let part: String
    let number: Int
    let usage: Usage
    let atMs: UInt64

    package static let schemaName: String? = "ModelCall"
    package static let fields: [JSONField<Self>] = [
        .computed("id", { $0.execution.isEmpty ? $0.part : "\($0.execution):\($0.part)#\($0.number)" }, .text),
        .computed("execution_id", \.execution, .anyName, "Empty for a call outside executions."),
        .computed("workflow", \.workflow, .anyName, "Empty for a call outside executions."),
        .computed("agent_id", \.agent, .anyName), .computed("model", \.usage.model, .anyName),
        .inline(computed: { TokenCounts([$0.usage]) }),
        .computed("cost", { $0.usage.cost ?? 0 }, .number, "In dollars."),
        .computed("has_price", { $0.usage.cost != nil }, .bool, "False if the model had no price at the time."),
        .computed("created_at", \.atMs, .time, "When its attempt ended, or else the call itself."),
    ]
}

// MARK: - Estimates

package struct CostEstimate: JSONView {
    enum Confidence: String, CaseIterable { case high, medium, low }

    struct Step: JSONView {
        let id: String, agent: Name
        let usage: Usage, cost: Double
        /// The number of earlier executions in which the step has called a model.
        let samples: Int

        var confidence: Confidence { samples >= 10 ? .high : samples == 0 ? .low : .medium }

        static let fields: [JSONField<Self>] = [
            .computed("step_id", \.id, .text), .computed("agent_id", \.agent, .anyName),
            .computed("model", \.usage.model, .anyName),
            .computed("estimated_tokens", { TokenCounts([$0.usage]) }, .record),
            .computed("estimated_cost", \.cost, .number), .computed("confidence", \.confidence, .choice),
        ]
    }

    let workflow: Name
    let steps: [Step]
    let confidence: Confidence
    let atMs: UInt64

    package static let schemaName: String? = "CostEstimate"
    package static let fields: [JSONField<Self>] = [
        .computed("workflow", \.workflow, .anyName),
        .computed("estimated_cost", { $0.steps.map(\.cost).reduce(0, +) }, .number),
        .computed("currency", { _ in "USD" }, .text), .computed("breakdown", \.steps, .record),
        .computed("token_count", { TokenCounts($0.steps.map(\.usage)) }, .record),
        .computed("confidence", \.confidence, .choice),
        .computed(
            "based_on", { $0.confidence == .low ? "heuristic" : "historical" }, .oneOf(["historical", "heuristic"])),
        .computed("created_at", \.atMs, .time),
    ]

    package init(_ name: Name, _ executions: inout Executions, _ tx: borrowing Transaction) throws {
        let planned = try executions.definitions.workflow(name, tx).1.steps
        let slice = tx.meter.slice(steps: Meter.stepsPerPage)
        let recent = executions.index.all.newest(100, before: nil) {
            $0.workflow == name && $0.status == .completed && $0.parent?.call == nil
        }
        let withUsage = recent.filter { executions.index.all[$0]?.hasUsage == true }
        let ready = try tx.prefetchDetails(of: withUsage.map { DocumentKind.execution.name($0) })
        // An estimate can do with fewer samples, so it leaves out those that it cannot read now.
        let past = recent.prefix { $0 != withUsage.dropFirst(ready).first }.compactMap {
            tx.meter.isOver(slice)
                ? nil : try? Costs.calls(of: $0, &executions, tx) + Costs.usageOfCalls(of: $0, executions)
        }
        let byStep = Dictionary(grouping: past.joined(), by: \.part)
        steps = try planned.compactMap { step in
            guard let agent = step.agentName else { return nil }
            let calls = byStep[step.id] ?? []
            let (samples, sum) = (calls.count { $0.number == 0 }, TokenCounts(calls.map(\.usage)).sum)
            let model = calls.last?.usage.model ?? Prompt(of: agent, tx)?.model ?? sum.model
            let tokens = TokenUsage(
                promptTokens: samples == 0 ? 1_000 : sum.promptTokens / samples,
                completionTokens: samples == 0 ? 500 : sum.completionTokens / samples)
            let usage = Usage(model: model, tokens, price: try Price.of(model, tx))
            return Step(id: step.id, agent: agent, usage: usage, cost: usage.cost ?? 0, samples: samples)
        }
        let known = steps.count { $0.samples > 0 }
        confidence = known == 0 ? .low : known == steps.count && past.count >= 10 ? .high : .medium
        (workflow, atMs) = (name, tx.nowMs)
    }
}
