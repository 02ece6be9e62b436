import JSON
import Kit
import Tasks

/// The failures of an execution in the form that programs read.
extension Execution {
    /// Why it has ended without completing, or the bug on which it has paused.
    var failure: WorkFailure? { end?.failure ?? bugPauses.first.map { locate($0.pause.failure, in: $0.part) } }

    /// In the order of the definition.
    var bugPauses: [(part: Part, pause: BugPause)] { standingPauses.filter { bugPause(of: $0.part.name) != nil } }

    /// Like `bugPauses`, but with the parts that another version is trying, or that are being resumed.
    var standingPauses: [(part: Part, pause: BugPause)] {
        everPaused.compactMap { openParts[$0] }.sorted().compactMap { part in
            pausableTask(part.name)?.standingPause.map { (part, $0) }
        }
    }

    func bugPause(of part: String) -> BugPause? { pausableTask(part)?.pause }

    private func pausableTask(_ part: String) -> TaskRecord? {
        guard openParts[part]?.isDraining == false, let record = task(part), record.cancellation == nil else {
            return nil
        }
        return record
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
