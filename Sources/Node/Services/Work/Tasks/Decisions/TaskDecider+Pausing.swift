import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension TaskDecider {
    /// Like a suspension, a pause is not recorded as an attempt.
    mutating func pause(_ claimed: TaskClaim, _ reason: String, _ report: FailureReport, into effects: inout [Effect]) {
        let failure = ReportedFailure(report, about: state)?.error ?? WorkFailure(.bug, reason)
        write(pause: BugPause(failure, under: claimed, in: state.record, after: state.cancellation), into: &effects)
        resetCleanupTime(into: &effects)
        var claim = decision(.open)
        (claim.reason, claim.attempt) = (reason, claimed.attempt - 1)
        write(claim, isRecorded: false, into: &effects)
        publish(.paused, claimed, by: claimed.agent, reason: reason, into: &effects)
    }

    mutating func endPause(into effects: inout [Effect]) {
        if state.record.latestPause != nil { write(pause: nil, into: &effects) }
    }

    private mutating func write(pause: BugPause?, into effects: inout [Effect]) {
        state.record.latestPause = pause
        effects.append(.set(field: TaskField.pause.name, pause?.encoded() ?? JSONValue.null.encoded()))
    }
}
