import Engine
import JSON
import ServiceKit
import Spending

/// The operations of a task as clients see them, in the order in which they began. Superseded ones come last.
struct JournalSteps {
    struct Item: JSONView {
        fileprivate let operation: JournalLine.Operation
        fileprivate var isSuperseded = false, isReplayed = false, tries = 1
        fileprivate var usage: Usage?, warning: WorkWarning?

        static let schemaName: String? = "TaskStep"
        static let fields: [JSONField<Self>] = [
            .inline(computed: { (step: Self) -> JournalEntry in
                var entry = step.operation.entry
                entry.startedMs = entry.startedMs ?? step.operation.begunMs
                return entry
            }),
            .computed("recorded_at", \.operation.recordedMs, .time, "When it got its status."),
            .computed("run", \.operation.run, .count, "The run of the function that recorded it; 0 for a fork's copy."),
            .computed("replayed", \.isReplayed, .bool, "A later run has begun, which reuses its outcome.")
                .omitting(json: "false"),
            .computed("tries", \.tries, .count, "How often it is known to have begun.").omitting(json: "1"),
            .computed("superseded", \.isSuperseded, .bool, "It ran on the losing side of a partition.")
                .omitting(json: "false"),
            .computed("token_usage", { $0.usage.map { TokenCounts([$0]) } }, .optional(.record)).omittingNull,
            .computed("cost", \.usage?.cost, .optional(.number), "In dollars.").omittingNull,
            .computed("warning", \.warning, .optional(.record)).omittingNull,
        ]
    }

    private let line: JournalLine, names: [Name], superseded: [JournalLine.Operation]
    private let latestRun: Int
    private let warnings: [Name?: [WorkWarning]]
    /// The model calls that were counted for the task, by their prompt and completion tokens.
    private let countedCalls: [[Int]: [Usage]]

    init(of state: TaskState, _ meter: Meter) {
        let (record, calls) = (state.record, state.record.modelCalls)
        line = record.line
        names = line.operations.map { ($0.value.position, $0.key) }.sorted { $0.0 < $1.0 }.map(\.1)
        superseded = record.journal.operations(supersededBy: line)
        // A run that finds all its operations in the journal writes nothing.
        let isUnrecorded = record.result?.token ?? .lowest > line.commits.last?.token ?? .lowest
        latestRun = line.history.runs + (isUnrecorded ? 1 : 0)
        warnings = Dictionary(grouping: record.warnings(of: state.id, limit: .max), by: \.step)
        countedCalls = Dictionary(grouping: calls) { [$0.promptTokens, $0.completionTokens] }
        meter.charge(steps: 4 * (names.count + calls.count + warnings.count))
    }

    var count: Int { names.count + superseded.count }

    func item(at index: Int, _ executions: ExecutionIndex, _ tx: borrowing Transaction) throws(NodeError) -> Item? {
        let isSuperseded = index >= names.count
        guard let operation = isSuperseded ? superseded[index - names.count] : line.operations[names[index]] else {
            return nil
        }
        let entry = operation.entry
        tx.meter.charge(steps: 30 + (entry.value?.valueCount ?? 0) + (entry.input?.valueCount ?? 0))
        var item = Item(operation: operation, isSuperseded: isSuperseded)
        // The original execution has paid for the steps that a fork has copied.
        let isCopy = operation.run == 0
        if !isCopy { item.usage = try usage(of: entry, tx) }
        guard !isSuperseded else { return item }
        item.isReplayed = operation.run < latestRun && (entry.status == .completed || entry.status == .failed)
        (item.tries, item.warning) = (line.history.tries(of: entry), warnings[entry.name]?.first)
        if !isCopy, let child = entry.child {
            let totals = executions.totals(of: executions.family(of: child), tx.meter)
            (item.usage, item.warning) = (totals.usage, totals.warnings.first)
        }
        return item
    }

    /// Prefers the counted call with the same tokens. It has the price of its time, and of the model behind an alias.
    private func usage(of entry: JournalEntry, _ tx: borrowing Transaction) throws(NodeError) -> Usage? {
        guard let span = entry.span, let current = try ReportedCall(within: span)?.priced(tx) else { return nil }
        let counted = countedCalls[[current.promptTokens, current.completionTokens]] ?? []
        return counted.first { $0.model == current.model } ?? counted.first ?? current
    }
}
