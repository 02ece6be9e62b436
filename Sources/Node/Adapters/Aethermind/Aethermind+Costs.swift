import CRDT
import Engine
import JSON
import Kit
import Spending
import Workflows

extension Aethermind {
    static let costRoutes: [Route<Self>] = [
        Route(
            .get, "/api/costs", "List model calls and their costs",
            about:
                "It covers the newest 1,000 executions. `hasPrice` is false if the context `prices` lacks the model.",
            tag: logTag, needs: [.read(.task)]
        ) { (_, query: CostQuery, tx) -> Response<[CallCost]> in
            .ok(try tx.with(Workflows.self) { try costs(query, &$0, $1) })
        }.with { $0.listSource = Workflows.self },
        Route(
            .post, "/api/costs", "Count a model call",
            about: "For gateways: it needs `write cluster gateway`. A request with an `id` can be repeated.",
            tag: logTag,
            needs: [.write(.cluster, "gateway")],
            statuses: [201: "The call is counted.", 200: "It was counted before."]
        ) { try count($1, &$2) }.with { $0.body?.isRequired = true },
        Route(
            .post, "/api/workflows/{name}/estimate", "Estimate the cost of an execution",
            about: """
                Each step counts with its earlier average, or else with 1,000 prompt and 500 completion tokens. The prices \
                are in the context `prices`.
                """, tag: agentTag, needs: [.read(.task, "{name}")], traits: .read,
            statuses: [200: "The estimate, in dollars.", 404: "There is no such workflow."]
        ) { (_, request: EstimateRequest, tx) -> Response<CostEstimate> in
            .ok(try tx.with(Workflows.self) { try CostEstimate(request.workflow, &$0, $1) })
        },
    ]

    /// Counts a call once, however often the gateway reports it.
    private static func count(_ report: CallReport, _ tx: inout Transaction) throws -> Response<Confirmation> {
        let (call, usage) = (report.call, report.call.usage)
        let fields: [(key: String, value: JSONValue)] = [
            ("topic", .string(Spending.topic)), ("type", "asked"),
            ("source", .string(call.agent?.text ?? tx.settings.name)), ("correlation_id", .optional(call.task?.text)),
            ("data", call.json),
        ]
        let event = JSONValue.object(fields + (report.id.map { [("id", .string($0.text))] } ?? [])).encoded()
        // The topic is reserved and the source is the agent that spent, so the node publishes the event.
        let status = try tx.acting(as: .node) {
            try $0.posting.post(BusDraft(event.span.bytes), event.span.bytes).status
        }
        guard status == 201 else { return .ok(Confirmation(message: "It was counted before")) }
        if let reservation = report.reservation {
            try tx.with(Spending.self) { try $0.settle(reservation, usage, &$1) }
        }
        if let usage {
            let isFirst = try call.task.map { task in
                try tx.with(Workflows.self) { try $0.record(usage, for: task, &$1) }
            }
            try Spending.count([usage], by: call.agent ?? "", isFirst: isFirst ?? false, &tx)
        }
        return .created(Confirmation(message: "Counted"))
    }

    private static func costs(
        _ query: CostQuery, _ workflows: inout Workflows, _ tx: borrowing Transaction
    ) throws -> [CallCost] {
        let prices = Spending.prices(tx)
        let ids = workflows.newestExecutions(1_000) { workflow, created, _ in
            tx.may(.read, .task, workflow) && query.workflow ?? workflow == workflow
                && tx.wallMs(of: created) >= query.fromMs ?? 0 && tx.wallMs(of: created) <= query.toMs ?? .max
        }
        var found: [CallCost] = []
        for id in ids where found.count < query.limit {
            try tx.meter.require(steps: 20, for: "listing the costs of so many executions")
            guard let (workflow, parts) = workflows.usage(of: id, tx) else { continue }
            for part in parts where query.agent.map({ $0 == part.agent || $0 == Workflows.id(of: part.agent) }) ?? true
            {
                found += part.calls.enumerated().map {
                    CallCost(execution: id, workflow: workflow, part: part, number: $0, cost: prices.cost(of: $1))
                }
            }
        }
        return Array(found.prefix(query.limit))
    }
}

// MARK: - Model calls

private struct CallReport: JSONRecord {
    /// The `data` of the published event.
    struct ModelCall: JSONRecord {
        var agent: Name?, task: Name?, model: Name?
        var promptTokens: Int?, completionTokens: Int?

        /// Nil if the call has failed.
        var usage: Usage? { model == nil ? nil : Usage(json) }

        static let fields: [JSONField<Self>] = [
            .field("agentId", \.agent, .optional(.name)), .field("taskId", \.task, .optional(.name)),
            .field("model", \.model, .optional(.name)),
            .field("promptTokens", \.promptTokens, .optional(.integer(Usage.reportable))).omittingNull,
            .field("completionTokens", \.completionTokens, .optional(.integer(Usage.reportable))).omittingNull,
        ]
    }

    var id: UUID?
    var call = ModelCall()
    var reservation: String?

    static let fields: [JSONField<Self>] = [
        .field("id", \.id, .optional(.uuid)), .inline(\.call),
        .field("reservation", \.reservation, .optional(.shortText), "From `POST /api/budgets/{agent}/reserve`."),
    ]
}

private struct CostQuery: JSONRecord {
    var agent: Name?, workflow: Name?
    var fromMs: UInt64?, toMs: UInt64?
    var limit = 1_000

    static let fields: [JSONField<Self>] = [
        .field("agentId", \.agent, .optional(.anyName), "Only calls of this agent."),
        .field("workflowName", \.workflow, .optional(.anyName), "Only calls of this workflow."),
        .field(
            "startDate", \.fromMs, date(at: "T00:00:00Z"), "Only executions that began at this date or time, or later."),
        .field(
            "endDate", \.toMs, date(at: "T23:59:59Z"), "Only executions that began at this date or time, or earlier."),
        .limit(\.limit),
    ]

    /// A time, or a date that `time` completes. The dashboard sends an empty string for none.
    private static func date(at time: String) -> JSONType<UInt64?> {
        JSONType<String>.text.converting(
            expecting: "a date such as 2026-01-31, or a time",
            read: { text -> UInt64?? in
                if text.isEmpty { return .some(nil) }
                return (ISOTime.milliseconds(text) ?? ISOTime.milliseconds(text + time)).map { .some($0) }
            }, write: { $0.map { ISOTime.text(milliseconds: $0) } ?? "" })
    }
}

private struct CallCost: JSONView {
    let execution: Name, workflow: Name
    let part: PartUsage
    let number: Int
    let cost: Double?

    var usage: Usage { part.calls[number] }

    static let fields: [JSONField<Self>] = [
        .computed("id", { "\($0.execution):\($0.part.part)#\($0.number)" }, .text),
        .computed("executionId", \.execution, .anyName),
        .computed("agentId", { Workflows.id(of: $0.part.agent) }, .anyName),
        .computed("agentName", \.part.agent, .anyName), .computed("workflowName", \.workflow, .anyName),
        .computed("model", \.usage.model, .anyName), .inline(computed: \.usage), .computed("tokens", \.usage, .record),
        .computed("cost", { $0.cost ?? 0 }, .number), .computed("hasPrice", { $0.cost != nil }, .bool),
        .computed("currency", { _ in "USD" }, .text), .computed("timestamp", \.part.endMs, .time),
    ]
}

// MARK: - Estimates

private struct EstimateRequest: JSONRecord {
    var workflow: Name = ""
    /// The dashboard sends the `input` of the execution, on which the estimate does not depend.
    var others: [(key: Name, value: JSONValue)] = []

    static let fields: [JSONField<Self>] = [
        .required("name", \.workflow, .anyName, "The name of the workflow."), .rest(\.others),
    ]
}

private struct CostEstimate: JSONView {
    enum Confidence: String, CaseIterable { case high, medium, low }

    struct Step: JSONView {
        let id: String, agent: Name
        let usage: Usage, cost: Double
        /// The number of earlier executions in which the step has called a model.
        let samples: Int

        var confidence: Confidence { samples >= 10 ? .high : samples == 0 ? .low : .medium }

        static let fields: [JSONField<Self>] = [
            .computed("stepId", \.id, .text), .computed("agentName", \.agent, .anyName),
            .computed("model", \.usage.model, .anyName), .computed("estimatedTokens", \.usage, .record),
            .computed("estimatedCost", \.cost, .number), .computed("confidence", \.confidence, .choice),
        ]
    }

    let workflow: Name
    let steps: [Step]
    let confidence: Confidence
    let atMs: UInt64

    static let schemaName: String? = "CostEstimate"
    static let fields: [JSONField<Self>] = [
        .computed("workflowName", \.workflow, .anyName),
        .computed("estimatedCost", { $0.steps.map(\.cost).reduce(0, +) }, .number),
        .computed("currency", { _ in "USD" }, .text), .computed("breakdown", \.steps, .record),
        .computed("tokenCount", { $0.steps.map(\.usage).reduce(Usage.zero, +) }, .record),
        .computed("confidence", \.confidence, .choice),
        .computed(
            "basedOn", { $0.confidence == .low ? "heuristic" : "historical" }, .oneOf(["historical", "heuristic"])),
        .computed("timestamp", \.atMs, .time),
    ]

    init(_ name: Name, _ workflows: inout Workflows, _ tx: borrowing Transaction) throws {
        let planned = try workflows.agentSteps(of: name, tx)
        let (prices, slice) = (Spending.prices(tx), tx.meter.slice(steps: Meter.stepsPerPage))
        let past = workflows.newestExecutions(100) { workflow, _, isCompleted in workflow == name && isCompleted }
            .compactMap { tx.meter.isOver(slice) ? nil : workflows.usage(of: $0, tx)?.parts }
        let byStep = Dictionary(grouping: past.joined().filter { !$0.calls.isEmpty }, by: \.part)
        steps = planned.map { id, agent in
            let (samples, calls) = (byStep[id]?.count ?? 0, byStep[id]?.flatMap(\.calls) ?? [])
            let sum = calls.reduce(Usage.zero, +)
            let usage = Usage(
                model: calls.last?.model ?? Name(Workflows.settings(agent, tx)["model"]?.string ?? "unknown"),
                promptTokens: samples == 0 ? 1_000 : sum.promptTokens / samples,
                completionTokens: samples == 0 ? 500 : sum.completionTokens / samples)
            return Step(id: id, agent: agent, usage: usage, cost: prices.cost(of: usage) ?? 0, samples: samples)
        }
        let known = steps.count { $0.samples > 0 }
        confidence = known == 0 ? .low : known == steps.count && past.count >= 10 ? .high : .medium
        (workflow, atMs) = (name, tx.nowMs)
    }
}
