import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// A budget, by `BudgetScope.key`.
    package static let budget = DocumentKind(rawValue: "budget")
    package static let lockedBudget = DocumentKind(rawValue: "locked_budget")
    /// The kind under which `Workflows` keeps an execution. A budget's period can be an execution.
    static let execution = DocumentKind(rawValue: "execution")
}

extension SettingKind {
    static let budgets = SettingKind("budgets", .budget, locked: .lockedBudget, remedy: "delete some")
}

/// The model calls that a budget covers.
package struct BudgetScope: Hashable, Sendable, CustomStringConvertible {
    package enum Kind: String, CaseIterable, Sendable { case cluster, agent, workflow, execution }

    let kind: Kind
    /// Empty for the cluster.
    let name: Name

    package static let cluster = BudgetScope(.cluster, "")

    package init(_ kind: Kind, _ name: Name) { (self.kind, self.name) = (kind, name) }

    init?(key: Name) {
        guard let (word, name) = key.splitAtSlash, let kind = Kind(rawValue: word.text) else { return nil }
        self.init(kind, name)
    }

    var key: Name { "\(kind.rawValue)/\(name)" }
    var path: String { "/api/budgets/" + (kind == .cluster ? "cluster" : "\(kind.rawValue)/\(name.shown)") }
    package var description: String { kind == .cluster ? "the cluster" : "\(kind.rawValue) \(name.shown)" }
}

extension Name {
    /// The parts before and after the first slash.
    package var splitAtSlash: (Name, Name)? {
        text.utf8.firstIndex(of: UInt8(ascii: "/")).map {
            (Name(bytes: text.utf8[..<$0]), Name(bytes: text.utf8[$0...].dropFirst()))
        }
    }
}

/// A unit of spending. Dollars are counted in millionths.
enum Unit: String, CaseIterable, Sendable { case tokens, usd }

/// The amounts that may be spent in each period.
struct Budget: JSONRecord {
    enum Period: String, CaseIterable, Sendable { case day, month, total, execution }

    static let stored = Stored(.budget, "terms", jsonType)
    /// One field for each node that has created the budget. The earliest stamp is when spending may have begun.
    static let creations = Table(.budget, "created", .bool)

    var tokens: UInt64?, microdollars: UInt64?
    var period = Period.total

    static let dollars = JSONType<Double>.number(0...1_000_000).converting(
        read: { UInt64(($0 * 1_000_000).rounded()) }, write: { Double($0) / 1_000_000 })
    static let fields: [JSONField<Self>] = [
        .ifSet(
            "usd", \.microdollars, dollars, "The limit in dollars. If it is set, models without a price are refused."),
        .ifSet("tokens", \.tokens, .integer(0...1_000_000_000_000), "The limit on prompt and completion tokens."),
        .field(
            "per", \.period, .choice,
            "Days and months are in UTC. `execution` gives each execution of a workflow the full amounts."),
    ]

    func validate() throws(NodeError) {
        guard tokens != nil || microdollars != nil else { throw .invalid(field: "usd", "set usd, tokens or both") }
    }

    func limit(_ unit: Unit) -> UInt64? { unit == .usd ? microdollars : tokens }

    var limits: [(unit: Unit, amount: UInt64)] { Unit.allCases.compactMap { unit in limit(unit).map { (unit, $0) } } }

    func exceeds(_ other: Budget) -> Bool { limits.contains { $0.amount > other.limit($0.unit) ?? .max } }

    /// Whether an amount is 0, which stops even calls that cost nothing.
    var isStop: Bool { tokens == 0 || microdollars == 0 }
}

/// An execution under which a model call is made.
package struct ExecutionReference: Hashable, Sendable {
    let id: Name, workflow: Name
    /// On the hybrid logical clock.
    let createdMs: UInt64

    package init(id: Name, workflow: Name, createdMs: UInt64) {
        (self.id, self.workflow, self.createdMs) = (id, workflow, createdMs)
    }
}

/// A budget in one period.
package struct Allowance: Sendable, CustomStringConvertible {
    /// The most by which the clocks of two nodes may disagree about the start of a day.
    private static let clockSkewMs: UInt64 = 60_000

    let scope: BudgetScope
    let budget: Budget
    let document: SettingDocument
    /// The key of its `Ledger`: the period's name, a slash, and the key of the budget.
    let key: Name
    /// No node can have spent from it before this time on the hybrid logical clock, in milliseconds.
    let beganMs: UInt64

    /// The current period of a budget; nil if it does not exist. `execution` selects the period of a budget per
    /// execution.
    init?(_ document: SettingDocument, execution: ExecutionReference? = nil, _ tx: borrowing Transaction)
        throws(NodeError)
    {
        guard let scope = BudgetScope(key: document.subject), let budget = try document.read(Budget.stored, tx) else {
            return nil
        }
        let date = ISOTime.text(milliseconds: tx.nowMs)
        let period: Name =
            switch budget.period {
            case .day: "day \(date.prefix(10))"
            case .month: "month \(date.prefix(7))"
            case .total: "total"
            case .execution: "execution \(execution?.id ?? "")"
            }
        let calendarMs = Self.interval(of: period).map { $0.lowerBound - min($0.lowerBound, Self.clockSkewMs) }
        let startMs = budget.period == .execution ? execution?.createdMs : calendarMs
        let creations = tx.documents.fields(of: document.name).filter { $0.name != Budget.stored.name }
        let createdMs = creations.map(\.stamp.milliseconds).min() ?? 0
        (self.scope, self.budget, key) = (scope, budget, "\(period)/\(document.key)")
        self.document = document
        beganMs = max(createdMs, startMs ?? 0)
    }

    /// The start of a day or month with this name, and a time by which it has ended; nil for other periods.
    static func interval(of period: Name) -> Range<UInt64>? {
        let day = period.text.dropping(prefix: "day ")
        guard let date = day ?? period.text.dropping(prefix: "month ").map({ $0 + "-01" }),
            let startMs = ISOTime.milliseconds(date + "T00:00:00Z")
        else { return nil }
        return startMs..<startMs + (day == nil ? 31 : 1) * 86_400_000
    }

    /// The budgets that cover a call under an execution and its ancestors.
    static func all(
        for payers: Payers, under executions: [ExecutionReference], _ tx: borrowing Transaction
    ) throws(NodeError) -> [Allowance] {
        var found: [Allowance?] = []
        func add(_ scope: BudgetScope, execution: ExecutionReference? = nil) throws(NodeError) {
            for document in SettingKind.budgets.documents(for: scope.key, tx) {
                found.append(try Allowance(document, execution: execution, tx))
            }
        }
        try add(.cluster)
        for payer in payers.names { try add(BudgetScope(.agent, payer)) }
        for (index, execution) in executions.enumerated() {
            try add(BudgetScope(.execution, execution.id))
            // A child of the same workflow, such as a call of a workflow as code, spends from its ancestor's period.
            guard !executions[(index + 1)...].contains(where: { $0.workflow == execution.workflow }) else { continue }
            try add(BudgetScope(.workflow, execution.workflow), execution: execution)
        }
        return found.compactMap(\.self)
    }

    /// The error for a model whose cost this budget cannot count. A tenant's own price does not count for a locked budget.
    package func refusal(of model: Name, at price: Price?) -> NodeError? {
        guard budget.microdollars != nil, price.map({ isLocked && !$0.isLocked }) ?? true else { return nil }
        return NodeError(
            .budgetExceeded,
            "\(model.shown) has no \(isLocked ? "locked " : "")price, and this call is under a budget in dollars; "
                + "\(manager) can set one with PUT /api/prices/\(model.shown)"
                + (isLocked && !isCap ? " in this tenant" : ""))
    }

    private var isLocked: Bool { document.isLocked }
    private var isCap: Bool { isLocked && scope == .cluster }
    private var manager: String { isLocked ? "the cluster's operator" : "an operator" }

    package var description: String {
        isCap ? "the tenant's cap" : "the \(isLocked ? "locked " : "")budget of \(scope)"
    }
    var remedy: String { isLocked ? "ask the cluster's operator for more" : "raise the budget at \(scope.path)" }

    /// The error for all calls if an operator has set the budget to 0.
    package var stop: NodeError? {
        budget.isStop
            ? NodeError(.budgetExceeded, "\(self) is 0; \(manager) can raise it at \(scope.path)") : nil
    }
}
