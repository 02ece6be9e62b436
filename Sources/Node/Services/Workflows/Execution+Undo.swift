import JSON
import Tasks

/// Compensation after a failure, a cancellation or a deadline (Garcia-Molina and Salem, "Sagas", SIGMOD 1987).
///
/// The execution first waits for the running attempts of steps with an undo, and then undoes every finished part. A
/// result that arrives even later makes the ending void until it is undone too.
extension Execution {

    /// The running attempts of steps with an undo.
    func draining() -> [Part] {
        let budget = Budget()
        return steps.indices.filter { workflow.steps[$0].undo != nil }.flatMap { parts(ofStep: $0) }.compactMap {
            part in
            guard isRunning(part.name) else { return nil }
            var part = named(part, budget)
            part.isDraining = true
            return part
        }
    }

    /// Whether an agent that was asked by an event may still answer, with work that would have to be undone.
    var awaitsLateAnswers: Bool {
        guard isCancelled || cause != nil else { return false }
        return steps.indices.contains { at in
            guard case .request = workflow.steps[at].work, workflow.steps[at].undo != nil else { return false }
            return parts(ofStep: at).contains { task($0.name)?.results.isEmpty == true }
        }
    }

    /// The undos of a step's finished parts.
    private func undoParts(ofStep at: Int) -> [Part] {
        guard workflow.steps[at].undo != nil, steps[at].status != .skipped else { return [] }
        return zip(parts(ofStep: at), parts(ofStep: at, isUndo: true)).compactMap { part, undo in
            guard let value = resultToUndo(part.name),
                !workflow.steps[at].isApproval || value["approved"] == .bool(true)
            else { return nil }
            return undo
        }
    }

    /// The undos to do next: those of one step at a time, in reverse order.
    func undoing() -> (step: Int, parts: [Part])? {
        for at in workflow.order.reversed() {
            let unfinished = undoParts(ofStep: at).filter { !isOver($0.name) }
            if !unfinished.isEmpty { return (at, unfinished.reversed()) }
        }
        return nil
    }

    /// The state of a step's undo, and its first error; nil if nothing is to be undone.
    func undo(ofStep at: Int) -> (status: StepStatus, error: String?)? {
        guard isCancelled || cause != nil, end?.status != .completed, case let all = undoParts(ofStep: at), !all.isEmpty
        else { return nil }
        if let failed = all.lazy.compactMap({ failure($0.name) }).first { return (.failed, failed.reason) }
        if all.allSatisfy({ result($0.name) != nil }) { return (.completed, nil) }
        return (all.contains { startMs($0.name) != nil } ? .running : .pending, nil)
    }

    /// Why it has not completed, followed by the undos that have failed.
    var error: String? {
        guard let reason = end?.error else { return nil }
        let failed = steps.indices.compactMap { at in
            undo(ofStep: at)?.error.map { "the undo of \(workflow.steps[at].id) has failed: \($0)" }
        }
        return ([reason] + failed.prefix(10)).joined(separator: "; ")
    }

}
