import CRDT
import Engine
import Gossip
import JSON
import Kit

/// What models were asked and what that cost, counted by agent, model and day.
extension Spending {
    private static let maximumSpendFields = 1_000

    /// What models cost: the context `prices`, `{input, output}` in dollars for a million tokens.
    package static func prices(_ tx: borrowing Transaction) -> Prices {
        var prices = Prices()
        for field in tx.documents.fields(of: "context/prices", prefix: "key/") {
            guard let value = (try? JSONValue(field.value))?["value"], let input = value["input"]?.double else {
                continue
            }
            // A client has written them: with any other number, a cost could not be counted in whole millionths.
            func price(_ value: Double) -> Double { min(max(0, value), 1_000_000) }
            prices.byModel[field.name.dropping(bytes: 4)] = (price(input), price(value["output"]?.double ?? input))
        }
        return prices
    }

    /// Adds questions to the counts of the day. `isFirst`: they are the first of an execution.
    package static func count(
        _ usages: [Usage], by asker: String, isFirst: Bool, _ tx: inout Transaction
    ) throws(NodeError) {
        guard !usages.isEmpty else { return }
        var isFirst = isFirst
        let document = DocumentKind.spend.name(String(ISOTime.text(milliseconds: tx.nowMs).prefix(10)))
        var counts: [String: SpendCount] = [:]
        for usage in usages {
            var (model, agent) = (usage.model, asker)
            func field() -> String {
                let name = Array("\(model)\u{0}\(agent)".utf8)
                var text: [UInt8] = []
                text.append(hex: XXH64.hash(name.span.bytes), digits: 16)
                return "\(tx.cluster.myLog)/\(String(decoding: text, as: UTF8.self))"
            }
            if tx.documents.value(of: field(), in: document) == nil, counts[field()] == nil,
                tx.documents.fieldCount(of: document) + counts.count >= maximumSpendFields
            {
                (model, agent) = ("others", "")
            }
            let stored = tx.documents.value(of: field(), in: document).flatMap { try? JSONValue($0) }
            var count = counts[field()] ?? stored.flatMap { SpendCount($0) } ?? SpendCount(model: model, agent: agent)
            count.add(usage)
            if isFirst { count.executions += 1 }
            isFirst = false
            counts[field()] = count
        }
        try tx.putOrCreate(
            document, counts.sorted { $0.key < $1.key }.map { .set(field: $0.key, value: $0.value.json.encoded()) })
    }

    static func summary(_ tx: borrowing Transaction) -> JSONValue {
        let prices = prices(tx)
        var (total, unpriced, executions) = (Sum(), Usage.zero, 0)
        var (byModel, byAgent, byDay) = ([String: Sum](), [String: Sum](), [String: Sum]())
        for key in tx.keys(of: .spend) {
            let day = String(decoding: key, as: UTF8.self)
            for field in tx.documents.fields(of: DocumentKind.spend.name(day)) {
                let stored = field.value
                guard let count = tx.meter.parse(stored.span.bytes).flatMap({ SpendCount($0) }) else { continue }
                let cost = prices.cost(of: count.usage)
                if cost == nil { unpriced = unpriced + count.usage }
                total.add(count, cost)
                executions += count.executions
                byModel[count.usage.model, default: Sum()].add(count, cost)
                byAgent[count.agent, default: Sum()].add(count, cost)
                byDay[day, default: Sum()].add(count, cost)
            }
        }
        func list(_ sums: [String: Sum]) -> JSONValue {
            .object(sums.sorted { $0.key < $1.key }.map { ($0.key, $0.value.json) })
        }
        return .object([
            ("total", .number("\(total.cost)")), ("totalTokens", .number(total.usage.tokens)),
            ("executionCount", .number(executions)),
            ("unpricedTokens", .number(unpriced.tokens)), ("byModel", list(byModel)), ("byAgent", list(byAgent)),
            ("byDay", list(byDay)),
        ])
    }

    private struct Sum {
        var (count, usage, cost) = (0, Usage.zero, 0.0)

        mutating func add(_ spent: SpendCount, _ cost: Double?) {
            count += spent.calls
            usage = usage + spent.usage
            self.cost += cost ?? 0
        }

        var json: JSONValue {
            .object([("count", .number(count)), ("tokens", .number(usage.tokens)), ("cost", .number("\(cost)"))])
        }
    }
}
