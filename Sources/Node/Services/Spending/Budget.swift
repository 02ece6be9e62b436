import CRDT
import Engine
import JSON

extension DocumentKind {
    /// The model usage of one day.
    static let spend = DocumentKind(rawValue: "spend")
    /// An agent's budget for one period, by `AGENT@TIME`: one `BoundedCounter` slot per unit and node.
    static let budget = DocumentKind(rawValue: "budget")
}

/// An agent's spending limits, stored in the shared context `budgets/AGENT`.
struct Budget: Equatable, Sendable {
    enum Period: String, CaseIterable, Sendable {
        case day, month, total

        /// The period's name, as used in document names, for the day that is `offset` days after `nowMs`.
        func name(_ nowMs: UInt64, days offset: UInt64 = 0) -> String {
            let text = ISOTime.text(milliseconds: nowMs + offset * 86_400_000)
            return switch self {
            case .day: String(text.prefix(10))
            case .month: String(text.prefix(7))
            case .total: "all"
            }
        }
    }

    /// Dollars are counted in millionths.
    enum Unit: String, CaseIterable, Sendable { case usd, tokens }

    let agent: Name
    let period: Period
    let limits: [Unit: UInt64]
    /// The node that wrote the budget. Only it creates each period's initial shares: two creators would double the
    /// budget.
    let owner: ReplicaID

    init?(_ agent: Name, _ documents: borrowing DocumentMap) {
        guard let field = documents.field("key/\(agent)", of: "context/budgets"),
            let value = (try? JSONValue(field.value))?["value"]
        else { return nil }
        (self.agent, owner) = (agent, field.stamp.replica)
        period = value["per"]?.string.flatMap { Period(rawValue: $0) } ?? .total
        var limits: [Unit: UInt64] = [:]
        if let usd = value["usd"]?.double, usd >= 0 { limits[.usd] = UInt64(min(usd, 1e9) * 1_000_000) }
        if let tokens = value["tokens"]?.double, tokens >= 0 { limits[.tokens] = UInt64(min(tokens, 1e15)) }
        guard !limits.isEmpty else { return nil }
        self.limits = limits
    }

    /// The budget that a period's document belongs to; nil for any other document.
    init?(of document: String, _ documents: borrowing DocumentMap) {
        guard let key = document.dropping(prefix: DocumentKind.budget.prefix)?.utf8,
            let end = key.lastIndex(of: UInt8(ascii: "@"))
        else { return nil }
        self.init(Name(bytes: key[..<end]), documents)
    }

    /// The budgets of all agents.
    static func all(_ documents: borrowing DocumentMap) -> [Budget] {
        var all: [Budget] = []
        for field in documents.fields(of: "context/budgets", prefix: "key/") {
            if let budget = Budget(Name(field.name.dropping(bytes: 4)), documents) { all.append(budget) }
        }
        return all
    }

    func document(_ time: String) -> String { DocumentKind.budget.name("\(agent)@\(time)") }

    /// The documents of the periods that today and tomorrow belong to.
    func documents(_ nowMs: UInt64) -> [String] {
        Set([period.name(nowMs), period.name(nowMs, days: 1)]).sorted().map(document)
    }
}
