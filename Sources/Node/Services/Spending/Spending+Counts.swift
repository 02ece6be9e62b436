import CRDT
import Engine
import Gossip
import JSON
import Kit

extension DocumentKind {
    /// The model usage of one day.
    static let spend = DocumentKind(rawValue: "spend")
}

/// Model calls and their costs, counted by agent, model, workflow and day.
extension Spending {
    /// The limit on the fields of one day. Further combinations of agent, model and workflow are counted under the model `others`.
    private static let maximumSpendFields = 1_000

    /// Adds model calls to today's counts. `isFirst` means that they are the first calls of an execution.
    package static func count(
        _ usages: [Usage], by agent: Name, in workflow: Name?, isFirst: Bool, _ tx: inout Transaction
    ) throws(NodeError) {
        guard !usages.isEmpty else { return }
        var isFirst = isFirst
        let day = Name(String(ISOTime.text(milliseconds: tx.nowMs).prefix(10)))
        let document = DocumentKind.spend.name(day)
        var counts: [String: SpendCount] = [:]
        for usage in usages {
            var blank = SpendCount(model: usage.model, agent: agent, workflow: workflow ?? "")
            var field = blank.field(of: tx.cluster.myLog)
            if tx.documents.value(of: field.name, in: document) == nil, counts[field.name] == nil,
                tx.documents.fieldCount(of: document) + counts.count >= maximumSpendFields
            {
                blank = SpendCount(model: "others")
                field = blank.field(of: tx.cluster.myLog)
            }
            if counts[field.name] == nil { counts[field.name] = try field.value(of: day, tx) }
            var count = counts[field.name] ?? blank
            count.add(SpendCount(usage, executions: exchange(&isFirst, with: false) ? 1 : 0))
            counts[field.name] = count
        }
        try tx.putOrCreate(
            document, counts.sorted { $0.key < $1.key }.map { .set(field: $0.key, value: $0.value.encoded()) })
    }
}

/// One field of the document `spend/<day>`: one log's counts for one agent, model and workflow on that day. Only that log writes
/// the field, so the sums are exact after any partition.
private struct SpendCount: JSONRecord {
    var model: Name = "", agent: Name = ""
    /// Empty for calls outside executions.
    var workflow: Name = ""
    var calls = 0, tokens = 0, unpricedTokens = 0, cost = 0.0
    /// The executions whose first call is among these.
    var executions = 0

    static let fields: [JSONField<Self>] = [
        .required("model", \.model, .anyName), .required("agent", \.agent, .anyName), .field("calls", \.calls, count),
        .field("executions", \.executions, count), .field("tokens", \.tokens, count),
        .field("unpriced", \.unpricedTokens, count), .field("cost", \.cost, .number),
        .field("workflow", \.workflow, .anyName),
    ]
    private static let count = JSONType<Int>.integer(0...Usage.maximum)

    mutating func add(_ other: SpendCount) {
        for path in [\Self.calls, \.tokens, \.unpricedTokens, \.executions] {
            self[keyPath: path] = min(self[keyPath: path] + other[keyPath: path], Usage.maximum)
        }
        cost += other.cost
    }

    func field(of log: ReplicaID) -> Stored<SpendCount> {
        let key = model.bytes + [0] + agent.bytes + [0] + workflow.bytes
        var hash: [UInt8] = []
        hash.append(hex: XXH64.hash(key.span.bytes), digits: 16)
        return Stored(.spend, "\(log)/\(Name(bytes: hash))", .record)
    }
}

extension SpendCount {
    init(_ call: Usage, executions: Int) {
        self.init(
            calls: 1, tokens: call.tokens, unpricedTokens: call.cost == nil ? call.tokens : 0, cost: call.cost ?? 0,
            executions: executions)
    }
}

/// The costs of all model calls, in dollars.
struct CostSummary: JSONView {
    private struct Sum: JSONView {
        var count = SpendCount()

        static let fields: [JSONField<Self>] = [
            .computed("count", \.count.calls, .count), .computed("tokens", \.count.tokens, .count),
            .computed("cost", \.count.cost, .number),
        ]
    }

    private var total = SpendCount()
    private var byModel: [Name: Sum] = [:], byAgent: [Name: Sum] = [:], byDay: [Name: Sum] = [:],
        byWorkflow: [Name: Sum] = [:]

    static let schemaName: String? = "CostSummary"
    static let fields: [JSONField<Self>] = [
        .computed("total", \.total.cost, .number), .computed("total_tokens", \.total.tokens, .count),
        .computed("execution_count", \.total.executions, .count),
        .computed("unpriced_tokens", \.total.unpricedTokens, .count),
        .computed("by_model", \.byModel, .map(of: .record)), .computed("by_agent", \.byAgent, .map(of: .record)),
        .computed("by_day", \.byDay, .map(of: .record)),
        .computed("by_workflow", \.byWorkflow, .map(of: .record), "Excludes calls outside executions."),
    ]

    init(_ tx: borrowing Transaction) throws(NodeError) {
        for day in tx.keys(of: .spend).sorted() {
            let fields = tx.documents.fields(of: DocumentKind.spend.name(day))
            tx.meter.charge(steps: fields.parseSteps)
            for field in fields {
                let count = try SpendCount.jsonType.read(stored: field.value, at: "\(field.name) of spend/\(day)")
                total.add(count)
                byModel[count.model, default: Sum()].count.add(count)
                byAgent[count.agent, default: Sum()].count.add(count)
                byDay[day, default: Sum()].count.add(count)
                if count.workflow != "" { byWorkflow[count.workflow, default: Sum()].count.add(count) }
            }
        }
    }
}
