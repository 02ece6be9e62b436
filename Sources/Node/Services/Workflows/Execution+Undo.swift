import JSON
import Tasks

/// Compensation after a failure, a cancellation or a deadline (Garcia-Molina and Salem, "Sagas", SIGMOD 1987).
///
/// The execution first waits for the running attempts of steps with an undo, and then undoes every finished part. A
/// result that arrives even later makes the ending void until it is undone too.
extension Execution {

    /// The running attempts of steps with an undo, and the children that have not ended.
    func draining() -> [Part] {
        let budget = Budget()
        return steps.indices.filter { workflow.steps[$0].undo != nil || workflow.steps[$0].work.isChild }.flatMap {
            parts(ofStep: $0)
        }.compactMap {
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
            // A fork does not undo the work of the original.
            guard results[part.name]?.contains(where: { $0.basis == nil }) != true, let value = resultToUndo(part.name),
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
        if workflow.steps[at].work.isChild,
            let error = parts(ofStep: at).lazy.compactMap({ decision($0.name)?.undoError }).first
        {
            return (.failed, error)
        }
        guard isCancelled || cause != nil, end?.status != .completed, case let all = undoParts(ofStep: at), !all.isEmpty
        else { return nil }
        if let failed = all.lazy.compactMap({ failure($0.name) }).first { return (.failed, failed.reason) }
        if all.allSatisfy({ result($0.name) != nil }) { return (.completed, nil) }
        return (all.contains { startMs($0.name) != nil } ? .running : .pending, nil)
    }

    /// Why it has not completed, followed by the undos that have failed.
    var error: String? {
        end?.error.map { [$0, undoError].compactMap { $0 }.joined(separator: "; ") }
    }

    /// The first undos that have failed; nil if there are none.
    var undoError: String? {
        let failed = steps.indices.compactMap { at in
            undo(ofStep: at)?.error.map { "the undo of \(workflow.steps[at].id) has failed: \($0)" }
        }
        return failed.isEmpty ? nil : failed.prefix(10).joined(separator: "; ")
    }

}
