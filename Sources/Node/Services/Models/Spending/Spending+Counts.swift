import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension DocumentKind {
    /// The model usage of one day.
    static let spend = DocumentKind(rawValue: "spend")
    /// The one document that holds `EarlierCounts`.
    static let earlierSpend = DocumentKind(rawValue: "earlier_spend")
}

/// Model calls and their costs, counted by agent, model, workflow and day.
extension Spending {
    /// The limit on the fields of one day. Further combinations of agent, model and workflow are counted under the model `others`.
    private static let maximumSpendFields = 1_000

    /// Adds model calls to today's counts. `isFirst` means that they are the first calls of an execution.
    package static func count(
        _ usages: [Usage], by agent: Name, in workflow: Name?, isFirst: Bool, _ tx: inout Transaction
    ) throws(NodeError) {
        let counts = usages.enumerated().map { index, usage in
            var count = SpendCount(model: usage.model, agent: agent, workflow: workflow ?? "")
            count.add(SpendCount(usage, executions: isFirst && index == 0 ? 1 : 0))
            return count
        }
        try tx.with(Self.self) { try $0.add(counts, to: today($1), &$1) }
    }

    /// Adds a call to today's counts of its payers. They have a document of their own, so that many payers do not use up
    /// the fields for agents and models.
    package static func count(_ usage: Usage, for payers: Payers, _ tx: inout Transaction) throws(NodeError) {
        let counts = payers.names.map { payer in
            var count = SpendCount(usage, executions: 0)
            count.agent = payer
            return count
        }
        try tx.with(Self.self) { try $0.add(counts, to: "\(today($1)) payers", &$1) }
    }

    private static func today(_ tx: borrowing Transaction) -> Name {
        Name(String(ISOTime.text(milliseconds: tx.nowMs).prefix(10)))
    }

    private mutating func add(_ added: [SpendCount], to key: Name, _ tx: inout Transaction) throws(NodeError) {
        guard !added.isEmpty else { return }
        let document = DocumentKind.spend.name(key)
        var counts: [String: SpendCount] = [:]
        for count in added {
            var blank = SpendCount(model: count.model, agent: count.agent, workflow: count.workflow)
            var field = blank.field(of: tx.cluster.myLog)
            if tx.documents.value(of: field, in: document) == nil, counts[field] == nil,
                tx.documents.fieldCount(of: document) + counts.count >= Self.maximumSpendFields
            {
                blank = .others(ofPayers: count.isOfPayer)
                field = blank.field(of: tx.cluster.myLog)
            }
            if counts[field] == nil, let bytes = tx.documents.value(of: field, in: document) {
                tx.meter.charge(steps: Meter.steps(toParse: bytes.span.bytes))
                counts[field] = try self.counts.decode(bytes, of: field, in: document)
            }
            counts[field, default: blank].add(count)
        }
        try tx.putOrCreate(
            document, counts.sorted { $0.key < $1.key }.map { self.counts.set($0.key, in: document, to: $0.value) })
    }
}

extension Spending {
    /// How long the counts of a day are kept apart: five weeks.
    private static let dayKeptMs: UInt64 = 35 * 86_400_000

    /// Moves the counts of an old day to `EarlierCounts`, once all members have them.
    mutating func checkDay(_ day: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let document = DocumentKind.spend.name(day)
        guard tx.documents.exists(document), let beganMs = ISOTime.milliseconds("\(day.text.prefix(10))T00:00:00Z")
        else {
            return .onChange
        }
        let dueMs = beganMs + Self.dayKeptMs
        if let untilMs = days.keptUntilMs(day, dueMs: dueMs, keptMs: Self.dayKeptMs, tx) {
            return NextCheck(atMs: untilMs, isLive: false)
        }
        guard tx.cluster.coordinator(of: EarlierCounts.document, preferred: nil) == tx.cluster.me,
            let last = tx.documents.fields(of: document).map(\.stamp).max(),
            last.milliseconds < tx.cluster.stability.settledMs
        else { return NextCheck(atMs: dueMs, isLive: false) }
        try tx.atomically { try EarlierCounts.advance(through: last, &$0) }
        return .onChange
    }
}

/// The sums of all daily counts that were written up to a stamp. Those counts are deleted in the same step.
///
/// Both sides of a partition may do this. Each result is a field of its own, and only the one with the highest stamp is
/// read. It includes the others, because a stamp is used only after all members have applied all writes up to it.
private struct EarlierCounts: JSONRecord {
    var through = HybridTimestamp(time: 0, replica: ReplicaID(0)), counts: [SpendCount] = []
    static let fields: [JSONField<Self>] = [
        .required("through", \.through, .stamp), .required("counts", \.counts, .record),
    ]

    private static let key: Name = "all"
    private static let versions = Table(.earlierSpend, "through", jsonType)
    static let document = DocumentKind.earlierSpend.name(key)
    /// The size of the counts that are kept by name. The cheapest beyond it are counted under the model `others`.
    private static let maximumBytes = 16 << 10

    static func current(_ tx: borrowing Transaction) throws(NodeError) -> Self {
        try versions.entries(of: key, tx).map(\.value).max { $0.through < $1.through } ?? Self()
    }

    static func advance(through stamp: HybridTimestamp, _ tx: inout Transaction) throws(NodeError) {
        var next = try current(tx)
        next.through = max(next.through, stamp)
        for day in tx.keys(of: .spend) {
            let name = DocumentKind.spend.name(day)
            let fields = tx.documents.fields(of: name).filter { $0.stamp <= next.through }
            guard !fields.isEmpty else { continue }
            tx.meter.charge(steps: fields.parseSteps)
            for field in fields { next.counts.append(try SpendCount.jsonType.read(stored: field.value, at: name)) }
            // Each field expires at its own stamp, because a clone of a member may have counts that no other node knows.
            let expiries = fields.map { DocumentMap.Change.expire(field: $0.name, written: $0.stamp) }
            for start in stride(from: 0, to: expiries.count, by: DocumentMap.maximumChanges) {
                try tx.put(name, Array(expiries[start...].prefix(DocumentMap.maximumChanges)))
            }
        }
        next.counts = next.combined(ofPayers: false) + next.combined(ofPayers: true)
        let replaced = tx.documents.fields(of: document).map {
            DocumentMap.Change.expire(field: $0.name, written: $0.stamp)
        }
        try tx.putOrCreate(document, replaced + [versions["\(next.through)"].set(next)])
    }

    /// Adds up the counts with the same names, and applies `maximumBytes`.
    private func combined(ofPayers: Bool) -> [SpendCount] {
        var sums: [[UInt8]: SpendCount] = [:]
        for count in self.counts where count.isOfPayer == ofPayers {
            sums[count.key, default: SpendCount(model: count.model, agent: count.agent, workflow: count.workflow)].add(
                count)
        }
        var (others, bytes) = (SpendCount.others(ofPayers: ofPayers), 0)
        var counts: [SpendCount] = []
        let ranked = sums.values.sorted {
            ($1.cost, $1.tokens, $0.model, $0.agent, $0.workflow) < (
                $0.cost, $0.tokens, $1.model, $1.agent, $1.workflow
            )
        }
        for count in ranked {
            bytes += count.encoded().count
            if bytes > Self.maximumBytes || count.key == others.key { others.add(count) } else { counts.append(count) }
        }
        return counts + (others.calls > 0 ? [others] : [])
    }
}

/// One field of the document `spend/<day>`: one log's counts for one agent, model and workflow on that day. Only that log writes
/// the field, so the sums are exact after any partition.
struct SpendCount: JSONRecord {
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

    /// Whether `agent` is a payer of these calls. Such a count has no model, and is not a part of the totals.
    var isOfPayer: Bool { model.isEmpty }

    /// The count for the names that exceed a limit.
    static func others(ofPayers: Bool) -> SpendCount { SpendCount(model: ofPayers ? "" : "others") }

    mutating func add(_ other: SpendCount) {
        for path in [\Self.calls, \.tokens, \.unpricedTokens, \.executions] {
            self[keyPath: path] = min(self[keyPath: path] + other[keyPath: path], Usage.maximum)
        }
        cost += other.cost
    }

    var key: [UInt8] { model.bytes + [0] + agent.bytes + [0] + workflow.bytes }

    func field(of log: ReplicaID) -> String {
        let key = key
        var hash: [UInt8] = []
        hash.append(hex: XXH64.hash(key.span.bytes), digits: 16)
        return "\(log)/\(Name(bytes: hash))"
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
        byWorkflow: [Name: Sum] = [:], byPayer: [Name: Sum] = [:]

    static let schemaName: String? = "CostSummary"
    static let fields: [JSONField<Self>] = [
        .computed("total", \.total.cost, .number), .computed("total_tokens", \.total.tokens, .count),
        .computed("execution_count", \.total.executions, .count),
        .computed("unpriced_tokens", \.total.unpricedTokens, .count),
        .computed("by_model", \.byModel, .map(of: .record)), .computed("by_agent", \.byAgent, .map(of: .record)),
        .computed("by_day", \.byDay, .map(of: .record), "The last 35 days."),
        .computed("by_workflow", \.byWorkflow, .map(of: .record), "Excludes calls outside executions."),
        .computed(
            "by_payer", \.byPayer, .map(of: .record),
            "The calls that an agent's budget counts: its own, and those of the work that it has started."),
    ]

    init(_ tx: borrowing Transaction) throws(NodeError) {
        for count in try EarlierCounts.current(tx).counts { add(count) }
        for day in tx.keys(of: .spend).sorted() {
            let fields = tx.documents.fields(of: DocumentKind.spend.name(day))
            tx.meter.charge(steps: fields.parseSteps)
            for field in fields {
                let count = try SpendCount.jsonType.read(stored: field.value, at: "\(field.name) of spend/\(day)")
                add(count)
                if !count.isOfPayer { byDay[day, default: Sum()].count.add(count) }
            }
        }
    }

    private mutating func add(_ count: SpendCount) {
        guard !count.isOfPayer else { return byPayer[count.agent, default: Sum()].count.add(count) }
        total.add(count)
        byModel[count.model, default: Sum()].count.add(count)
        byAgent[count.agent, default: Sum()].count.add(count)
        if count.workflow != "" { byWorkflow[count.workflow, default: Sum()].count.add(count) }
    }
}
