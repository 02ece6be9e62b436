import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Finished executions, whose details move to a blob (`DetailMover`).
///
/// An execution is *moved* while its document has only an `ExecutionSummary`. Background work then uses that summary,
/// and requests wait for the blob. A late write, such as a result that has to be undone, makes it an ordinary execution
/// again: the reconciler reads the blob and decides as usual, and afterwards it moves once more.
extension Workflows {
    /// A timer for each moved execution would take more memory than its entry in the index. A sweep at this interval
    /// therefore finds those whose retention ends within two intervals, and only they get one.
    private static let sweepMs: UInt64 = 3_600_000
    /// The memory of a document with one field, beyond the names and the value.
    private static let summaryOverheadBytes = 192

    // MARK: - Moving

    /// The summary that replaces a finished execution's details; nil if those are still needed.
    mutating func summary(toMove key: Name, _ tx: borrowing Transaction) throws(NodeError) -> ExecutionSummary? {
        guard let execution = try executions.findUnlessMoved(key, tx), let end = execution.end, execution.isAtRest
        else {
            return nil
        }
        // An absent member may have an event that was in time for a wait that has timed out here.
        let mayLackEvents = !execution.expiredWaits.isEmpty && !tx.cluster.hasAllWrites(through: end.stamp)
        let isUnneeded = try executions.isUnneeded(key, execution, tx)
        guard !mayLackEvents, isUnneeded == execution.isOrphan,
            try !executions.isAwaitedByParent(key, execution.parent, tx),
            !WorkID.execution(key).hasPermit(tx),
            !WorkID.execution(executions.index.root(of: key)).hasPermit(tx)
                || end.status == .completed && !execution.hasUnreportedAttempt
        else {
            // None of these ends with a write to this document. The next check offers it to the mover again.
            executions.documents.retry(key, tx)
            return nil
        }
        var summary = ExecutionSummary(execution)
        summary.progress = OutdatedRuns.progress(of: execution, &executions, tx)
        return summary
    }

    // MARK: - Reconciling

    /// Whether a moved execution needs a decision, because its parent or one of its children has changed, or may have
    /// conflicts to report.
    mutating func needsDetails(_ key: Name, _ summary: ExecutionSummary, _ tx: borrowing Transaction) -> Bool {
        if executions.underReview.contains(key) || tx.cluster.awaitsExamination(of: DocumentKind.execution.name(key)) {
            return true
        }
        guard let child = summary.child, child.parent.call == nil || child.isOrphan else { return false }
        if let call = child.parent.call {
            return (try? executions.callingTaskUnlessMoved(child.parent.task, tx))?.needs(key, call) == true
        }
        // A parent that cannot be read now reviews its children once it can.
        if executions.index.isUnneeded[key] == nil, let parent = try? executions.findUnlessMoved(child.parent.id, tx) {
            executions.index.isUnneeded[key] = !parent.needs(key, child.parent)
        }
        return executions.index.isUnneeded[key] == !child.isOrphan
    }

    /// Lets a moved execution return to its summary after its details have been checked.
    mutating func endReview(of key: Name) {
        if executions.underReview.remove(key) != nil { executions.documents.recheck(key) }
    }

    /// Updates the index from a summary.
    mutating func follow(_ key: Name, _ summary: ExecutionSummary, _ tx: borrowing Transaction) {
        let (name, before) = (DocumentKind.execution.name(key), executions.index.all[key])
        guard let created = tx.documents.created(name) else { return }
        let bytes = Self.summaryOverheadBytes + name.utf8.count + tx.documents.fields(of: name).byteCount
        let entry = executions.index.note(key, summary, ExecutionIndex.Activity(), created: created, bytes: bytes)
        reviews.reviewCaller(of: entry, before: before)
        // A node that was behind may get the summary without having seen the end.
        if let parent = entry.parent, before?.ending != entry.ending {
            executions.wake(parent, hasNewEnding: before != nil, tx)
        }
        tx.wake(Executions.end(of: key))
    }

    /// Reconciles an execution without its details.
    ///
    /// - Parameter retryMs: When to try again to read them; nil if they are not needed.
    mutating func load(_ key: Name, _ summary: ExecutionSummary, retryMs: UInt64?, _ tx: borrowing Transaction)
        -> Reconciler<Self>.Finding<Work>
    {
        follow(key, summary, tx)
        forgetDetails(of: key, tx)
        nextSweep = nextSweep ?? tx.now.advanced(milliseconds: Self.sweepMs)
        guard Self.expiresSoon(endMs: summary.endMs, tx) else {
            return .settled(NextCheck(atMs: retryMs, isLive: false))
        }
        let untilMs = keptUntilMs(key, endMs: summary.endMs, tx)
        if untilMs == nil, tx.coordinates(DocumentKind.execution.name(key)) { return .undecided(.expire(key)) }
        return .settled(NextCheck(atMs: retryMs ?? untilMs ?? summary.endMs, isLive: false))
    }

    // MARK: - Retention

    /// See `ReconcileQueue.keptUntilMs`.
    mutating func keptUntilMs(_ key: Name, endMs: UInt64, _ tx: borrowing Transaction) -> UInt64? {
        let keptMs = tx.settings.keepFinishedMs
        return executions.documents.keptUntilMs(key, dueMs: endMs + keptMs, keptMs: keptMs, tx)
    }

    private static func expiresSoon(endMs: UInt64, _ tx: borrowing Transaction) -> Bool {
        endMs + tx.settings.keepFinishedMs <= tx.nowMs + 2 * sweepMs
    }

    mutating func sweep(_ tx: borrowing Transaction) {
        guard let due = nextSweep, due <= tx.now else { return }
        nextSweep = executions.index.all.count > 0 ? tx.now.advanced(milliseconds: Self.sweepMs) : nil
        tx.meter.charge(steps: executions.index.all.count)
        let expiring = executions.index.all.newest(.max, before: nil) {
            $0.status.isFinal && Self.expiresSoon(endMs: $0.endMs, tx)
        }
        for key in expiring { executions.documents.retry(key, tx) }
    }

    /// Deletes an execution whose retention has ended, unless it is still needed.
    mutating func expire(_ key: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        // New work with its id would find a detached child that has outlived it.
        let hasDetached = executions.index.calls[key]?.values.contains { $0.call?.isDetached == true } == true
        if !hasDetached, try !executions.isAwaitedByParent(key, executions.index.all[key]?.parent, tx),
            !WorkID.execution(key).hasPermit(tx)
        {
            _ = try? tx.cluster.forgetFinished(DocumentKind.execution.name(key))
        }
        return NextCheck(atMs: tx.nowMs + Executions.finishedRetryMs, isLive: true)
    }
}

extension Execution {
    /// Whether it has ended, has nothing to report, and expects no response that it would have to undo.
    var isAtRest: Bool { end != nil && !awaitsLateAnswers && unreportedOverruled.isEmpty }
}
