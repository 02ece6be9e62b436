import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The reconciler of executions.
extension Workflows {
    /// The work of checking one execution, in steps of the `Meter`, besides reading it.
    private static let stepsPerCheck = 300
    /// While a merge passes from children to their parents, an ending may be overruled and then hold again. The report waits
    /// for that.
    private static let reportDelayMs: UInt64 = 250

    /// What `load` has found out about an execution.
    struct Loaded {
        fileprivate let key: Name
        fileprivate let changes: Execution.Changes
        fileprivate let agenda: Agenda
        fileprivate let keptUntilMs: UInt64?
        /// Whether earlier changes were loaded, but their conflicts were not reported.
        fileprivate let isUnreported: Bool
    }

    /// The input of `decide`.
    enum Work {
        case check(Loaded)
        /// The retention of a moved execution has ended.
        case expire(Name)
    }

    /// Updates the indexes after an execution has changed.
    mutating func load(_ key: Name, _ tx: borrowing Transaction) throws(NodeError) -> Reconciler<Self>.Finding<Work> {
        executions.index.release(key)
        tx.meter.charge(steps: Self.stepsPerCheck)
        let (agenda, summary) = (
            executions.agendas.removeValue(forKey: key) ?? Agenda(), Executions.summary(ifMoved: key, tx)
        )
        if let summary, !needsDetails(key, summary, tx) { return load(key, summary, retryMs: nil, tx) }
        let execution: Execution
        do throws(NodeError) { execution = try self.executions.execution(key, for: .node, tx) } catch {
            return try load(unreadable: key, error, tx)
        }
        let (name, changes) = (DocumentKind.execution.name(key), executions.cache.takeChanges(of: key))
        follow(execution, changes, tx)
        mover.note(
            key, isMovable: summary == nil && execution.isAtRest && executions.index.all[key]?.isAwaited != true, tx)
        let keptUntilMs = execution.end.flatMap { self.keptUntilMs(key, endMs: $0.atMs, tx) }
        let isPartitioned = tx.cluster.partitionedSinceMs != nil
        guard isPartitioned || tx.coordinates(name) else {
            unreported.remove(key)
            return .settled(try nextCheck(elsewhere: execution, keptUntilMs, tx))
        }
        let isUnreported = isPartitioned && !unreported.insert(key).inserted
        return .undecided(
            .check(
                Loaded(key: key, changes: changes, agenda: agenda, keptUntilMs: keptUntilMs, isUnreported: isUnreported)
            ))
    }

    /// Handles an execution that was deleted or cannot be read. One that has a summary stays in the index.
    private mutating func load(unreadable key: Name, _ error: NodeError, _ tx: borrowing Transaction) throws(NodeError)
        -> Reconciler<Self>.Finding<Work>
    {
        let name = DocumentKind.execution.name(key)
        if error == .blobIsSlow {
            tx.cluster.beginExamination(of: name)
        } else {
            tx.cluster.endExamination(of: name, wasRead: false)
        }
        if let summary = Executions.lastSummary(of: key, tx) {
            guard error == .blobIsSlow else {
                tx.report(error, while: "reading execution \(key.shown)")
                return load(key, summary, retryMs: tx.nowMs + Executions.finishedRetryMs, tx)
            }
            if executions.index.all[key] == nil { follow(key, summary, tx) }
            throw error
        }
        if let parent = executions.index.all[key]?.parent { executions.wake(parent, hasNewEnding: false, tx) }
        executions.index.remove(key)
        executions.underReview.remove(key)
        forgetDetails(of: key, tx)
        guard error.category == .absent else { throw error }
        return .settled(.onChange)
    }

    /// Drops everything that this node has derived from an execution, except its entry in the index.
    mutating func forgetDetails(of key: Name, _ tx: borrowing Transaction) {
        executions.cache.forget(key)
        unreported.remove(key)
        dueReports[key] = nil
        waits.forget(key)
        reviews.reviewCallers(in: key, executions)
        mover.note(key, isMovable: false, tx)
        executions.changedSteps.executions.append(key)
    }

    /// For an execution that another node coordinates. One that has ended is removed by its coordinator at that time.
    private mutating func nextCheck(elsewhere execution: Execution, _ keptUntilMs: UInt64?, _ tx: borrowing Transaction)
        throws(NodeError) -> NextCheck
    {
        let isUnneeded = try executions.isUnneeded(execution.id, execution, tx)
        endReview(of: execution.id)
        return NextCheck(
            atMs: keptUntilMs ?? execution.end.map { $0.atMs + tx.settings.keepFinishedMs },
            isLive: execution.end == nil || isUnneeded != execution.isOrphan
                || !execution.unreportedOverruled.isEmpty)
    }

    mutating func decide(_ work: Work, _ timerMs: UInt64?, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        switch work {
        case .check(let loaded): try check(loaded, timerMs, &tx)
        case .expire(let key): try expire(key, &tx)
        }
    }

    /// Reports an execution's conflicts and, as its coordinator, makes the decisions that are due.
    private mutating func check(_ loaded: Loaded, _ timerMs: UInt64?, _ tx: inout Transaction) throws(NodeError)
        -> NextCheck
    {
        let (key, changes, keptUntilMs) = (loaded.key, loaded.changes, loaded.keptUntilMs)
        let (name, execution) = (DocumentKind.execution.name(key), try self.executions.execution(key, for: .node, tx))
        unreported.remove(key)
        if let since = tx.cluster.partitionedSinceMs {
            let isWide = changes.isWide || changes.parts.isEmpty || loaded.isUnreported
            for conflict in ExecutionConflicts.conflicts(
                in: isWide ? execution.begunParts : changes.parts, sinceMs: since, execution)
            {
                tx.cluster.noteConflict(conflict)
            }
            if tx.cluster.endExamination(of: name, wasRead: true) { executions.documents.recheck(key) }
        }
        guard tx.coordinates(name) else { return try nextCheck(elsewhere: execution, keptUntilMs, tx) }
        let reportMs = reportTimeMs(of: execution, tx)
        if let reportMs, reportMs <= max(timerMs ?? 0, tx.nowMs) {
            do throws(NodeError) { try ExecutionConflicts.reportOverruled(execution, &tx) } catch {
                tx.log(.warning, "execution \(key.shown): \(error.message)")
                return NextCheck(atMs: tx.nowMs + 1_000, isLive: true)
            }
            return .unchanged
        }
        // Report a lost start first, because a new decision or result may overwrite the field that shows its work.
        if let reportMs, execution.unreportedOverruled.contains(where: { $0.isStart }) {
            return NextCheck(atMs: reportMs, isLive: true)
        }
        if try RestoredExecutions.followRestore(execution, &tx) { return .unchanged }
        if execution.isHeld(by: RestorePause(tx)) { return NextCheck(atMs: nil, isLive: true) }
        var agenda = loaded.agenda
        if execution.end != nil, keptUntilMs == nil {
            if let reportMs { return NextCheck(atMs: reportMs, isLive: true) }
            return try expire(key, &tx)
        }
        if timerMs != nil { agenda.dueMs = nil }
        if exchange(&agenda.isStale, with: false) || changes.isWide || timerMs != nil {
            tx.meter.charge(steps: execution.openParts.count)
            agenda.add(execution.openParts.values.filter { !execution.work($0).isTask }.sorted().map(\.name))
            agenda.add(executions.index.children[key]?.values.map(\.part).sorted() ?? [])
        }
        agenda.add(
            changes.parts.sorted().filter { name in
                execution.openParts[name].map { !execution.work($0).isTask } ?? (execution.decisions[name] != nil)
            })
        // Without a backlog or an open `for_each`, the agenda is dropped, and the next check covers all parts.
        defer { if !agenda.isEmpty || execution.windows.count > 0 { executions.agendas[key] = agenda } }
        var decider = ExecutionDecider(execution, me: tx.cluster.me, nowMs: max(timerMs ?? 0, tx.nowMs))
        do throws(NodeError) {
            // A write comes back as a change of the document, and the same parts are then checked again.
            if try markOrphan(key, execution, &tx) { return .unchanged }
            if try CancelCommand.inheritForce(execution, &executions, &tx) { return .unchanged }
            if try revise(agenda.next, decider, &tx) { return .unchanged }
            if execution.end == nil, try decide(agenda.next, &decider, &tx) { return .unchanged }
            if try StepMessages.forwardMessages(of: execution, &executions, &tx) { return .unchanged }
        } catch {
            guard error != .blobIsSlow else { throw error }
            tx.log(.warning, "execution \(key.shown): \(error.message)")
            return NextCheck(atMs: tx.nowMs + 1_000, isLive: execution.end == nil)
        }
        agenda.removeNext()
        if decider.awaitsCapacity { agenda.awaitsCapacity = true }
        agenda.dueMs = [agenda.dueMs, decider.dueMs].compactMap { $0 }.min()
        if agenda.isEmpty { endReview(of: key) } else { executions.documents.recheck(key) }
        let dueMs = [keptUntilMs ?? agenda.dueMs, reportMs].compactMap { $0 }.min()
        return NextCheck(atMs: dueMs, isLive: execution.end == nil || reportMs != nil)
    }

    /// When to report an execution's overruled starts and endings; nil if there are no new ones.
    private mutating func reportTimeMs(of execution: Execution, _ tx: borrowing Transaction) -> UInt64? {
        guard !execution.unreportedOverruled.isEmpty else {
            if !dueReports.isEmpty { dueReports[execution.id] = nil }
            return nil
        }
        let dueMs = min(dueReports[execution.id] ?? .max, tx.nowMs + Self.reportDelayMs)
        dueReports[execution.id] = dueMs
        return dueMs
    }

    /// Decides about an execution and some of its parts. Returns whether it wrote anything.
    ///
    /// An execution that cannot continue fails at once, without undoing anything: its authors have lost their access,
    /// or a write was refused that would be refused again.
    ///
    /// - Throws: 503 if this node cannot write now.
    private mutating func decide(
        _ names: ArraySlice<String>, _ decider: inout ExecutionDecider, _ tx: inout Transaction
    ) throws(NodeError) -> Bool {
        let execution = decider.execution
        do throws(NodeError) {
            let mandate = try executions.mandate(of: execution.terms, tx)
            if try schedules.cancelIfOutdated(execution, &executions, &tx) { return true }
            // Claims and attempts count too, and may exceed the limit for results.
            try execution.checkCapacity(for: [], added: -Execution.maximumWeight * 3 / 4)
            let names = execution.awaitsKey(tx) ? [] : names
            let parts = names.compactMap { execution.openParts[$0] }.filter { !execution.work($0).isTask }
            var ready: [Execution.Part] = []
            for part in parts where !executions.awaitsMemory(part, execution, tx) { ready.append(part) }
            let effects = decider.check(try outcomes(of: ready, execution, mandate, tx))
            if try carryOut(effects, of: decider, &tx) { return true }
            if !effects.isEmpty || ready.count < parts.count {
                decider.awaitCapacity(forMs: executions.capacityPauseMs)
            }
            return false
        } catch {
            guard error.category != .notReady else { throw error }
            return try carryOut(
                [.end(ExecutionEnd(status: .failed, error: error.message, cause: WorkFailure(error)))], of: decider, &tx
            )
        }
    }

    /// Updates everything that this node derives from an execution, and passes the changes of its tasks on to `Tasks`.
    private mutating func follow(_ execution: Execution, _ changes: Execution.Changes, _ tx: borrowing Transaction) {
        let key = execution.id
        let isAwaited = reviews.isAwaitedCall(execution, &executions, tx)
        let (before, activity) = (executions.index.all[key], ExecutionIndex.Activity(execution, isAwaited: isAwaited))
        waits.holdEvents(of: execution, isAwaited: isAwaited)
        let entry = executions.index.note(
            key, ExecutionSummary(execution), activity, created: execution.created, bytes: execution.byteCount)
        // Its waits may have been collected while its details were still being read.
        if before?.status.isFinal == true, execution.end == nil { waits.reread(key) }
        // The parent that has retried it may not have been read again yet.
        if execution.rounds.current > 0, changes.isWide { executions.index.isUnneeded[key] = nil }
        OutdatedRuns.reviewRivals(of: execution, &executions, tx)
        reviews.reviewCaller(of: entry, before: before)
        if changes.isWide, execution.skipsCleanup { executions.recheckRunningChildren(of: key) }
        if changes.isWide {
            executions.reviewChildren(of: execution, tx)
            reviews.reviewCallers(in: key, executions)
            waits.closeParts(of: execution)
            executions.changedSteps.executions.append(key)
        }
        for name in changes.isWide ? changes.parts.union(execution.openParts.keys) : changes.parts {
            let part = execution.openParts[name]
            if part.map({ execution.work($0).isTask }) ?? (execution.tasks[name] != nil) {
                if changes.isWide || changes.concernsTasks { executions.changedSteps.tasks.append("\(key):\(name)") }
                if executions.index.calls[key] != nil { reviews.recheck("\(key):\(name)") }
            }
            if let part { waits.open(part, of: execution) }
        }
        if let parent = entry.parent, before == nil || before?.ending != nil || entry.ending != nil {
            if parent.call == nil || entry.isAwaited {
                executions.wake(parent, hasNewEnding: before?.ending != entry.ending, tx)
            }
        }
        guard let end = execution.end else { return }
        waits.noteEnd(of: execution)
        tx.wake(Executions.end(of: key))
        if before?.status.isFinal == false, end.stamp.replica == tx.cluster.myLog {
            Traces.export(execution, &executions, tx)
        }
    }

    /// Finds the outcomes of children and events, and refuses the parts that the authors may not do. It stops early if
    /// that takes long, because writing the outcomes leads to another decision.
    private mutating func outcomes(
        of parts: [Execution.Part], _ execution: Execution, _ mandate: Mandate, _ tx: borrowing Transaction
    ) throws(NodeError) -> [(part: Execution.Part, outcome: ExecutionDecider.PartOutcome?)] {
        var (found, hasOutcome) = ([(Execution.Part, ExecutionDecider.PartOutcome?)](), false)
        var events: EventFinder?
        let slice = tx.meter.slice()
        for part in parts where !hasOutcome || !tx.meter.isOver(slice) {
            tx.meter.charge(steps: 20)
            var outcome = mandate.refusal(of: part, execution, tx).map { ExecutionDecider.PartOutcome.failure($0) }
            if outcome == nil, execution.decision(part.name) != nil {
                if case .workflow = execution.work(part) { outcome = try self.outcome(ofChildFor: part, execution, tx) }
                if case .event = execution.work(part) {
                    if events == nil { events = try waits.eventFinder(for: execution, &executions, tx) }
                    // An event that is here before the deadline is in time, even if its node's clock is ahead.
                    let deadlineMs = execution.waitDeadlineMs(part.name) ?? .max
                    let untilMs = deadlineMs <= tx.nowMs ? deadlineMs : UInt64.max
                    outcome = events?.take(
                        for: part, of: execution, untilMs: untilMs, mandate, &waits.archivedWaits, &waits.heldEvents, tx
                    )
                    // The wait must not time out while the archive may have its event.
                    if events?.isPending == true { continue }
                }
            }
            found.append((part, outcome))
            hasOutcome = hasOutcome || outcome != nil
        }
        return found
    }

    mutating func outcome(
        ofChildFor part: Execution.Part, _ execution: Execution, _ tx: borrowing Transaction
    ) throws(NodeError) -> ExecutionDecider.PartOutcome? {
        let id = Executions.child(for: part, execution)
        guard tx.documents.exists(DocumentKind.execution.name(id)) else {
            return .failure("its child \(id) was deleted before its outcome was read", .deleted)
        }
        guard executions.index.all[id]?.status.isFinal == true,
            let child = try executions.find(id, for: .node, tx),
            let end = child.end, let ending = child.ending, !child.isOrphan || part.isDraining
        else { return nil }
        // A child's id is not a cryptographic hash, so it may collide.
        guard child.terms.parent == "\(execution.id)/\(part.name)", child.terms.author == execution.terms.author else {
            return .failure("the id \(id) of its child is in use by another execution; start it again with a new id")
        }
        return .child(
            .init(
                end: end, output: child.output, ending: ending,
                undoError: end.status == .completed
                    ? nil : child.undoError.map { String(decoding: $0.utf8.prefix(Name.maximumBytes), as: UTF8.self) }))
    }
}
