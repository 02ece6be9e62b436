import Engine
import JSON
import ServiceKit
import Spending

extension Execution {
    /// The sum of its own model calls; nil if there are none.
    var totalUsage: Usage? { hasUsage ? tasks.keys.sorted().flatMap { task($0)?.modelCalls ?? [] }.total : nil }

    /// The first warnings of its own tasks and messages.
    var warnings: [WorkWarning] {
        var found = messageWarnings
        let suspects = tasks.filter { _, all in all.records.contains { $0 != all.basis || $1.mayHaveWarnings } }
        for (part, all) in suspects.sorted(by: { $0.key < $1.key }) where found.count < WorkTotals.maximumWarnings {
            let name: Name = "\(id):\(part)"
            // An undo runs once for each basis on which its step was finished.
            if parse(part)?.isUndo != true, all.records.contains(where: { $0 != all.basis && !$1.results.isEmpty }) {
                let message = "The step \(part) has a result that no longer counts after a merge"
                found.append(WorkWarning(.doubleExecution, message, task: name))
            }
            found += task(part)?.warnings(of: name) ?? []
        }
        return found
    }
}

extension ExecutionIndex {
    /// The totals of children or calls, from their summaries. The fixed order makes every node round the cost alike.
    func totals(of members: [Name], _ meter: Meter) -> WorkTotals {
        meter.charge(steps: 4 * members.count)
        var totals = WorkTotals()
        for id in members.filter({ all[$0]?.usage != nil || all[$0]?.hasWarnings == true }).sorted() {
            totals.add(WorkTotals(usage: all[id]?.usage))
            guard all[id]?.hasWarnings == true else { continue }
            let warning = WorkWarning(.child, "The child execution \(id) has warnings", execution: id)
            totals.add(WorkTotals(warnings: [warning]))
        }
        return totals
    }

    func totals(of execution: Execution, _ meter: Meter) -> WorkTotals {
        meter.charge(steps: execution.tasks.count)
        var sum = WorkTotals(usage: execution.totalUsage, warnings: execution.warnings)
        if children[execution.id] != nil || calls[execution.id] != nil {
            sum.add(totals(of: family(of: execution.id).filter { $0 != execution.id }, meter))
        }
        return sum
    }
}
