import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Model calls and their costs, counted by agent, model and day.
extension Spending {
    private static let maximumSpendFields = 1_000

    /// Reads model prices from the context `prices`: `{input, output}` in dollars per million tokens.
    package static func prices(_ tx: borrowing Transaction) -> Prices {
        var prices = Prices()
        for field in tx.documents.fields(of: "context/prices", prefix: "key/") {
            guard let value = (try? JSONValue(field.value))?["value"], let input = value["input"]?.double else {
                continue
            }
            // Clients write the prices. Clamp them so that every cost can be counted in whole microdollars.
            func price(_ value: Double) -> Double { min(max(0, value), 1_000_000) }
            prices.byModel[Name(field.name.dropping(bytes: 4))] = (
                price(input), price(value["output"]?.double ?? input)
            )
        }
        return prices
    }

    /// Adds model calls to today's counts. `isFirst` means that they are the first calls of an execution.
    package static func count(
        _ usages: [Usage], by asker: Name, isFirst: Bool, _ tx: inout Transaction
    ) throws(NodeError) {
        guard !usages.isEmpty else { return }
        var isFirst = isFirst
        let day = Name(Budget.Period.day.name(tx.nowMs))
        let document = DocumentKind.spend.name(day)
        var counts: [String: SpendCount] = [:]
        for usage in usages {
            var blank = SpendCount(model: usage.model, agent: asker)
            var field = blank.field(of: tx.cluster.myLog)
            if tx.documents.value(of: field.name, in: document) == nil, counts[field.name] == nil,
                tx.documents.fieldCount(of: document) + counts.count >= maximumSpendFields
            {
                blank = SpendCount(model: "others")
                field = blank.field(of: tx.cluster.myLog)
            }
            if counts[field.name] == nil { counts[field.name] = try field.value(of: day, tx) }
            var count = counts[field.name] ?? blank
            count.add(usage)
            if exchange(&isFirst, with: false) { count.executions += 1 }
            counts[field.name] = count
        }
        try tx.putOrCreate(
            document, counts.sorted { $0.key < $1.key }.map { .set(field: $0.key, value: $0.value.encoded()) })
    }
}

extension SpendCount {
    fileprivate func field(of log: ReplicaID) -> Stored<SpendCount> {
        let key = model.bytes + [0] + agent.bytes
        var hash: [UInt8] = []
        hash.append(hex: XXH64.hash(key.span.bytes), digits: 16)
        return Stored(.spend, "\(log)/\(Name(bytes: hash))", .record)
    }
}

/// The costs of all model calls, in dollars.
struct CostSummary: JSONView {
    private struct Sum: JSONView {
        var calls = 0, usage = Usage(), cost = 0.0

        static let fields: [JSONField<Self>] = [
            .computed("count", \.calls, .count), .computed("tokens", \.usage.tokens, .count),
            .computed("cost", \.cost, .number),
        ]

        mutating func add(_ spent: SpendCount, _ cost: Double?) {
            calls += spent.calls
            usage = usage + spent.usage
            self.cost += cost ?? 0
        }
    }

    private var total = Sum(), unpriced = Usage(), executions = 0
    private var byModel: [Name: Sum] = [:], byAgent: [Name: Sum] = [:], byDay: [Name: Sum] = [:]

    static let schemaName: String? = "CostSummary"
    static let fields: [JSONField<Self>] = [
        .computed("total", \.total.cost, .number), .computed("total_tokens", \.total.usage.tokens, .count),
        .computed("execution_count", \.executions, .count), .computed("unpriced_tokens", \.unpriced.tokens, .count),
        .computed("by_model", \.byModel, .map(of: .record)), .computed("by_agent", \.byAgent, .map(of: .record)),
        .computed("by_day", \.byDay, .map(of: .record)),
    ]

    init(_ tx: borrowing Transaction) throws(NodeError) {
        let prices = Spending.prices(tx)
        for day in tx.keys(of: .spend) {
            let fields = tx.documents.fields(of: DocumentKind.spend.name(day))
            tx.meter.charge(steps: fields.parseSteps)
            for field in fields {
                let count = try SpendCount.jsonType.read(stored: field.value, at: "\(field.name) of spend/\(day)")
                let cost = prices.cost(of: count.usage)
                if cost == nil { unpriced = unpriced + count.usage }
                total.add(count, cost)
                executions += count.executions
                byModel[count.model, default: Sum()].add(count, cost)
                byAgent[count.agent, default: Sum()].add(count, cost)
                byDay[day, default: Sum()].add(count, cost)
            }
        }
    }
}
