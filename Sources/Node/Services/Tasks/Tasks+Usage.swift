import CRDT
import Engine
import JSON
import Kit
import Spending

/// The model calls that gateways report, which are recorded with the attempts that made them.
extension Tasks {
    static let usageRoute: Route<Self> =
        Route(
            .post, "/api/costs", "Count a model call",
            about: """
                For gateways: it needs `write cluster gateway`. A request with an `id` can be repeated. One without a model \
                and tokens only returns its reservation.
                """, tag: Spending.tag, needs: [.write(.cluster, "gateway")],
            statuses: [201: "The call is counted.", 200: "It was counted before."]
        ) { try $0.count($1, &$2) }.idempotent(.byID).with { $0.body?.isRequired = true }

    /// Counts a call once, however often the gateway reports it.
    private mutating func count(_ report: CallReport, _ tx: inout Transaction) throws -> Response<MessageView> {
        let (call, usage) = (report.call, report.call.usage == Usage() ? nil : report.call.usage)
        let fields: [(key: String, value: JSONValue)] = [
            ("topic", .string(Spending.topic)), ("type", "asked"),
            ("source", .string(call.agent?.text ?? "gateway")), ("correlation_id", .optional(call.task?.text)),
            ("data", call.json),
        ]
        let event = JSONValue.object(fields + (report.id.map { [("id", .string($0.text))] } ?? [])).encoded()
        // The topic is reserved and the source is the agent that spent, so the node publishes the event.
        let status = try tx.acting(as: .node) {
            try $0.posting.post(BusDraft(event.span.bytes), event.span.bytes).status
        }
        guard status == 201 else { return .ok(MessageView(message: "It was counted before")) }
        if let reservation = report.reservation {
            try tx.with(Spending.self) { try $0.settle(reservation, usage, &$1) }
        }
        if let usage {
            let isFirst = try call.task.map { try record(usage, for: $0, &tx) }
            try Spending.count([usage], by: call.agent ?? "", isFirst: isFirst ?? false, &tx)
        }
        return .created(MessageView(message: "Counted"))
    }

    /// Records a model call with the latest attempt at a task, if there is such a task.
    ///
    /// - Returns: Whether it is the first call of an execution.
    private mutating func record(_ usage: Usage, for task: Name, _ tx: inout Transaction) throws(NodeError) -> Bool {
        guard let state = try find(task, tx) else { return false }
        let token = state.result?.token ?? state.highest?.firstToken ?? .lowest
        let field = Self.usageField(token, tx)
        let earlier = try Stored(state.address.kind, state.address.prefix + field.name, [Usage].jsonType).value(
            of: state.address.key, tx)
        try put(field.set((earlier ?? []).suffix(Usage.maximumCalls - 1) + [usage]), in: state, isLimited: false, &tx)
        return state.offer?.isWithoutUsage ?? false
    }

    /// This node's field for the model calls of the attempt with a first token.
    static func usageField(_ token: FencingToken, _ tx: borrowing Transaction) -> Stored<[Usage]> {
        TaskField.usage["\(token.rawValue)/\(tx.cluster.myLog)"]
    }
}

private struct CallReport: JSONRecord {
    /// The `data` of the published event.
    struct ModelCall: JSONRecord {
        var agent: Name?, task: Name?
        var usage = Usage()

        static let fields: [JSONField<Self>] = [
            .field("agent_id", \.agent, .optional(.name)), .field("task_id", \.task, .optional(.name)),
            .inline(\.usage),
        ]
    }

    var id: UUID?
    var call = ModelCall()
    var reservation: String?

    static let fields: [JSONField<Self>] = [
        .field("id", \.id, .optional(.uuid)), .inline(\.call),
        .field("reservation", \.reservation, .optional(.shortText), "From `POST /api/budgets/{agent_id}/reserve`."),
    ]
}
