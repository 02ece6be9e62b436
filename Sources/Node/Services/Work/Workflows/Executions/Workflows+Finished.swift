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
    /// The pause before another check of a finished execution that waits for its blob or its parent.
    static let finishedRetryMs: UInt64 = 60_000
    /// The memory of a document with one field, beyond the names and the value.
    private static let summaryOverheadBytes = 192
    /// A page ends after this many executions, including related ones. Finding and rendering one takes about 30 µs, which
    /// the meter does not count. An `OffsetWindow` needs up to this many.
    private static let maximumPerPage = 12_000

    // MARK: - Reading

    /// Takes constant time, however large a running execution is.
    static func summary(ifMoved id: Name, _ tx: borrowing Transaction) -> ExecutionSummary? {
        tx.documents.fieldCount(of: DocumentKind.execution.name(id)) == 1 ? lastSummary(of: id, tx) : nil
    }

    /// The summary from an execution's last move, which later writes may have made stale. It is nil if it is unreadable;
    /// `execution` reports that.
    static func lastSummary(of id: Name, _ tx: borrowing Transaction) -> ExecutionSummary? {
        try? MovedDetails(of: DocumentKind.execution.name(id), tx)?.summary(ExecutionSummary.jsonType)
    }

    /// Nil if an execution is missing, unreadable or hidden from the reader.
    ///
    /// - Throws: A `notReady` error if it exists, but its details are not at hand.
    mutating func find(_ id: Name, for reader: Caller, _ tx: borrowing Transaction) throws(NodeError) -> Execution? {
        do throws(NodeError) { return try execution(id, for: reader, tx) } catch {
            switch error.category {
            case .absent, .other: return nil
            case .notReady: throw error
            }
        }
    }

    /// Like `find`, for callers to whom a finished execution is as good as none. It does not read a moved one.
    mutating func findUnlessMoved(_ id: Name, _ tx: borrowing Transaction) throws(NodeError) -> Execution? {
        WorkID.execution(id).isMoved(tx) ? nil : try find(id, for: .node, tx)
    }

    /// Whether the index has an execution as finished.
    package func hasEnded(_ id: Name) -> Bool { index.all[id]?.status.isFinal == true }

    /// Builds a page of executions, newest first. Their details are read from the disk together, and the page ends early
    /// if they do not all fit into memory.
    ///
    /// - Parameter related: For an execution, the others whose details `element` reads.
    mutating func response<Element>(
        for page: Page<HybridTimestamp>, among keys: [Name]? = nil, _ tx: borrowing Transaction,
        where isWanted: (Name, ExecutionIndex.Entry) -> Bool,
        related: (borrowing Self, Name) -> [Name] = { _, _ in [] },
        element: (inout Self, Name) throws -> Element?
    ) throws(NodeError) -> Response<[Element]> {
        var page = page
        page.limit = min(page.limit, Self.maximumPerPage)
        let all = index.all
        let ids =
            keys.map { all.newest(page.lookahead, among: $0, before: page.cursor, where: isWanted) }
            ?? all.newest(page.lookahead, before: page.cursor, where: isWanted)
        var (needed, count) = ([(item: Int, id: Name)](), 0)
        while count < ids.count, needed.count <= Self.maximumPerPage {
            for id in [ids[count]] + related(self, ids[count]) { needed.append((count, id)) }
            count += 1
        }
        let ready = try tx.prefetchDetails(of: needed.map { DocumentKind.execution.name($0.id) })
        if ready < needed.count { count = max(1, needed[ready].item) }
        return try page.response(
            of: Array(ids.prefix(count)), tx.meter, stoppedAt: count < ids.count ? all[ids[count - 1]]?.created : nil,
            position: { all[$0]?.created }, element: { try element(&self, $0) })
    }

    // MARK: - Moving

    /// The summary that replaces a finished execution's details; nil if those are still needed.
    mutating func summary(toMove key: Name, _ tx: borrowing Transaction) throws(NodeError) -> ExecutionSummary? {
        guard let execution = try findUnlessMoved(key, tx), let end = execution.end, execution.isAtRest else {
            return nil
        }
        // An absent member may have an event that was in time for a wait that has timed out here.
        let mayLackEvents = !execution.expiredWaits.isEmpty && !tx.cluster.hasAllWrites(through: end.stamp)
        let isUnneeded = try isUnneeded(key, execution, tx)
        guard !mayLackEvents, isUnneeded == execution.isOrphan, try !isAwaitedByParent(key, execution.parent, tx),
            !WorkID.execution(key).hasPermit(tx),
            !WorkID.execution(index.root(of: key)).hasPermit(tx)
                || end.status == .completed && !execution.hasUnreportedAttempt
        else {
            // None of these ends with a write to this document. The next check offers it to the mover again.
            documents.retry(key, tx)
            return nil
        }
        var summary = ExecutionSummary(execution)
        summary.progress = progress(of: execution, tx)
        return summary
    }

    // MARK: - Reconciling

    /// Whether a moved execution needs a decision, because its parent or one of its children has changed, or may have
    /// conflicts to report.
    mutating func needsDetails(_ key: Name, _ summary: ExecutionSummary, _ tx: borrowing Transaction) -> Bool {
        if underReview.contains(key) || tx.cluster.awaitsExamination(of: DocumentKind.execution.name(key)) {
            return true
        }
        guard let child = summary.child, child.parent.call == nil || child.isOrphan else { return false }
        if let call = child.parent.call {
            return (try? callingTaskUnlessMoved(child.parent.task, tx))?.needs(key, call) == true
        }
        // A parent that cannot be read now reviews its children once it can.
        if index.isUnneeded[key] == nil, let parent = try? findUnlessMoved(child.parent.id, tx) {
            index.isUnneeded[key] = !parent.needs(key, child.parent)
        }
        return index.isUnneeded[key] == !child.isOrphan
    }

    /// Lets a moved execution return to its summary after its details have been checked.
    mutating func endReview(of key: Name) {
        if underReview.remove(key) != nil { documents.recheck(key) }
    }

    /// Updates the index from a summary.
    mutating func follow(_ key: Name, _ summary: ExecutionSummary, _ tx: borrowing Transaction) {
        let (name, before) = (DocumentKind.execution.name(key), index.all[key])
        guard let created = tx.documents.created(name) else { return }
        let bytes = Self.summaryOverheadBytes + name.utf8.count + tx.documents.fields(of: name).byteCount
        let entry = index.note(key, summary, ExecutionIndex.Activity(), created: created, bytes: bytes)
        reviewCaller(of: entry, before: before)
        // A node that was behind may get the summary without having seen the end.
        if let parent = entry.parent, before?.ending != entry.ending { wake(parent, hasNewEnding: before != nil, tx) }
        tx.wake(Self.end(of: key))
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
        return documents.keptUntilMs(key, dueMs: endMs + keptMs, keptMs: keptMs, tx)
    }

    private static func expiresSoon(endMs: UInt64, _ tx: borrowing Transaction) -> Bool {
        endMs + tx.settings.keepFinishedMs <= tx.nowMs + 2 * sweepMs
    }

    mutating func sweep(_ tx: borrowing Transaction) {
        guard let due = nextSweep, due <= tx.now else { return }
        nextSweep = index.all.count > 0 ? tx.now.advanced(milliseconds: Self.sweepMs) : nil
        tx.meter.charge(steps: index.all.count)
        let expiring = index.all.newest(.max, before: nil) {
            $0.status.isFinal && Self.expiresSoon(endMs: $0.endMs, tx)
        }
        for key in expiring { documents.retry(key, tx) }
    }

    /// Deletes an execution whose retention has ended, unless it is still needed.
    mutating func expire(_ key: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        // New work with its id would find a detached child that has outlived it.
        let hasDetached = index.calls[key]?.values.contains { $0.call?.isDetached == true } == true
        if !hasDetached, try !isAwaitedByParent(key, index.all[key]?.parent, tx), !WorkID.execution(key).hasPermit(tx) {
            _ = try? tx.cluster.forgetFinished(DocumentKind.execution.name(key))
        }
        return NextCheck(atMs: tx.nowMs + Self.finishedRetryMs, isLive: true)
    }
}

extension Execution {
    /// Whether it has ended, has nothing to report, and expects no response that it would have to undo.
    var isAtRest: Bool { end != nil && !awaitsLateAnswers && unreportedOverruled.isEmpty }
}
