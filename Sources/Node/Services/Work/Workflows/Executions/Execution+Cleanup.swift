import JSON
import ServiceKit

/// The cleanup of the steps whose journals have asked for it, in an execution that will not complete.
///
/// Such a step stays open, as a draining part, until its task has ended. So the undos, the execution's end and the
/// release of its concurrency key all come later. Like an undo, a cleanup that was handed out is a point of no return.
extension Execution {
    /// The cancellation for which an open part has to clean up: that of the execution, or of the part's own task.
    func cancellation(of part: Part) -> Cancellation? {
        guard let record = task(part.name), needsCleanup(part.name) else { return nil }
        guard part.isDraining else { return record.cancellation?.notice }
        return skipsCleanup ? nil : record.cancellation?.notice ?? reversal?.notice
    }

    /// The parts that have to clean up before the undos begin, in no fixed order.
    var partsToCleanUp: [Part] {
        guard !skipsCleanup else { return [] }
        return tasks.keys.filter { needsCleanup($0) }.compactMap { part($0) }.filter { !$0.isUndo }
    }

    private func needsCleanup(_ part: String) -> Bool { task(part)?.needsCleanup == true || missedCancellation(part) }

    /// Whether a part has failed the execution on a side of a partition that did not have a client's cancellation. With
    /// it, that side would have written another ending. `Tasks` reopens the part.
    private func missedCancellation(_ part: String) -> Bool {
        guard task(part)?.hasFailedWithoutCleanup == true, cancellation?.state == .cancelled,
            let (at, _, _) = parse(part), workflow.steps[at].onFailure == .fail
        else { return false }
        return failure(part) != nil && ends.values.contains { $0.status == .failed }
    }

    /// Whether `Tasks` has reopened a part for its cleanup, while its step still counts as failed.
    func isReopenedForCleanup(_ part: Part) -> Bool {
        steps[part.step].status == .failed && task(part.name)?.round ?? 0 > round(ofPart: part.name)
    }

    /// Whether a step has cleaned up on one side of a partition, and has a result from another.
    var hasSupersededCleanup: Bool {
        tasks.keys.contains { task($0)?.cleanupEnding != nil && result($0) != nil }
    }

    /// Whether a step was told to clean up for this execution, on any basis, and has neither completed nor been retried.
    var hasBegunCleanup: Bool {
        tasks.contains { part, all in
            all.records.values.contains {
                $0.isCancelledByExecution && !$0.isCompleted && ($0.round >= round(ofPart: part) || hasCleanedUp($0))
            }
        }
    }

    /// The cleanup that needs most attention: an unfinished one, or else one that has not succeeded.
    var cleanup: Cleanup? {
        let all = cleanups.map { $0.cleanup }
        return Cleanup.Status.allCases.compactMap { status in all.first { $0.status == status } }.first
    }

    var cleanupErrors: [String] {
        cleanups.compactMap { part, cleanup in
            cleanup.error.map { "the cleanup of \(part) has failed: \($0.message.prefix(Name.maximumBytes))" }
        }
    }

    private var cleanups: [(part: String, cleanup: Cleanup)] {
        let isEnding = reversal != nil || end != nil
        var found: [(part: String, cleanup: Cleanup)] = []
        for (name, all) in tasks {
            let part = openParts[name]
            let cleanup = task(name)?.cleanup(
                under: part.flatMap { cancellation(of: $0) }, isWithdrawn: part?.isDraining ?? isEnding)
            if let cleanup { found.append((name, cleanup)) }
            // No agent can claim work that a merge has made void.
            let unfinished = all.records.filter { $0.value.needsCleanup && $0.value.decisionState != nil }
            if unfinished.keys.contains(where: { $0 != basis(ofPart: name) }) {
                found.append((name, Cleanup(.skipped)))
            }
        }
        return found.sorted { $0.part < $1.part }
    }
}

extension Execution.Reversal {
    fileprivate var notice: Cancellation {
        switch self {
        case .cancelled(let by, _): Cancellation(.cancelled, "cancelled by \(by)")
        case .expired: Cancellation(.deadline, "the deadline of its execution has passed")
        case .orphaned: Cancellation(.cancelled, "its parent no longer needs it")
        case .stepFailed, .undoBegun: Cancellation(.cancelled, "its execution has failed")
        }
    }
}

extension TaskRecord {
    /// For a step: whether its cleanup follows from its execution, so that its end is no failure of the step.
    var isCancelledByExecution: Bool { cancellation.map { $0.by == nil && $0.failureCode == nil } ?? false }
}
