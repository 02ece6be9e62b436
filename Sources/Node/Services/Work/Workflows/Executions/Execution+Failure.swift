import JSON
import ServiceKit

/// The failures of an execution in the form that programs read.
extension Execution {
    /// Why it has ended without completing, or the bug on which it has paused.
    var failure: WorkFailure? {
        if let end { return end.failure }
        for part in resumableParts {
            if let pause = bugPause(of: part.name) { return locate(pause.failure, in: part) }
        }
        return nil
    }

    /// The parts that have paused on a bug, even if another version is trying them, in the order of the definition.
    var resumableParts: [Part] { everPaused.compactMap(resumablePart).sorted() }
    var isResumable: Bool { isPausedByRestore || everPaused.contains { resumablePart($0) != nil } }

    private func resumablePart(_ name: String) -> Part? {
        openParts[name].flatMap { pausableTask($0)?.standingPause == nil ? nil : $0 }
    }

    func bugPause(of name: String) -> BugPause? {
        openParts[name].flatMap { pausableTask($0)?.pause(after: cancellation(of: $0)) }
    }

    /// A draining part gets another attempt only for its cleanup.
    private func pausableTask(_ part: Part) -> TaskRecord? {
        part.isDraining && cancellation(of: part) == nil ? nil : task(part.name)
    }

    /// Nil unless the step has failed. For a `for_each`, the failure of its first failed element.
    func failure(ofStep at: Int) -> WorkFailure? {
        guard let message = steps[at].error else { return nil }
        for part in steps[at].hasBegun ? parts(ofStep: at) : [] {
            guard let reason = error(of: part) else { continue }
            // An approval that was not given has a result.
            let refusal = result(part.name).map { WorkFailure($0.isTimeout ? .timeout : .failed, reason) }
            let found = refusal ?? task(part.name)?.failure?.failure ?? decision(part.name)?.failure
            return locate(found ?? WorkFailure(.failed, reason), in: part)
        }
        return WorkFailure(steps[at].code, message, step: Name(workflow.steps[at].id))
    }

    /// Names the part as the failure's step. If one function is the whole workflow, its operation is more precise.
    private func locate(_ failure: WorkFailure, in part: Part) -> WorkFailure {
        let isWholeWorkflow = workflow.ownStepCount == 1 && part.index == nil && work(part).isTask
        var located = failure
        if failure.step == nil || !isWholeWorkflow { located.step = Name(part.name) }
        return located
    }
}
