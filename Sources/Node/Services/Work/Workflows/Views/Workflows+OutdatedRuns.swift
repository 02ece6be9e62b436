import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// How far agents have got with an execution and its children.
enum RunProgress: String, CaseIterable, Comparable {
    /// Nodes may have started children, waits and approvals, but no agent has a step and no approver has answered.
    case untouched
    /// A coordinator has assigned a step to an agent at another node, which may yet return it undelivered.
    case assigned
    case begun

    static func < (a: Self, b: Self) -> Bool { a != b && (a == .untouched || b == .begun) }
}

/// Whether the steps of a scheduled run may be handed out.
enum RunVerdict: Equatable {
    case proceed
    /// It depends on whether an assigned step has reached its agent.
    case wait
    case cancel(reason: String)

    /// - Parameters:
    ///   - change: The first change that has superseded the run's version before its time.
    ///   - rival: The furthest progress of the runs that other versions have started for the same time.
    init(_ progress: RunProgress, supersededBy change: ScheduleChange.Kind?, rival: RunProgress) {
        let reason =
            change.map { "\($0.rawValue) before this run was due" }
            ?? (rival == .begun ? "another version has run at this time" : nil)
        switch (progress, reason) {
        case (.begun, _): self = .proceed
        case (.untouched, let reason?): self = .cancel(reason: reason)
        case (.assigned, .some): self = .wait
        case (.untouched, nil), (.assigned, nil): self = rival == .assigned ? .wait : .proceed
        }
    }
}

/// Cancels the runs that a node has started before it learned of a change of their schedule.
///
/// Every node derives the `RunVerdict` from the documents that it has, and withholds the steps of such a run at once
/// (`Offer.Demand.blocked`). The run's coordinator then cancels it.
extension Workflows {
    /// `proceed` for any execution that no schedule has started.
    mutating func verdict(on execution: Execution, _ tx: borrowing Transaction) -> RunVerdict {
        guard let name = execution.terms.schedule, execution.end == nil, !execution.isCancelled else { return .proceed }
        let change = Self.change(superseding: execution.terms, of: name, tx)
        var furthest = RunProgress.untouched
        for id in Self.rivals(of: execution, tx) {
            guard let rival = try? findUnlessMoved(id, tx) else {
                if Self.lastSummary(of: id, tx)?.progress == .begun { furthest = .begun }
                continue
            }
            let progress = progress(of: rival, tx)
            // Nothing more is decided about the assigned steps of an execution that has stopped.
            if progress == .begun || rival.end == nil && !rival.isCancelled { furthest = max(furthest, progress) }
        }
        guard change != nil || furthest != .untouched else { return .proceed }
        return RunVerdict(progress(of: execution, tx), supersededBy: change?.kind, rival: furthest)
    }

    /// Whether the verdict on an execution is `proceed`. One that has to be cancelled is queued, because the cause may
    /// be a change in one of its children.
    mutating func mayHandOutSteps(of execution: Execution, _ tx: borrowing Transaction) -> Bool {
        let verdict = verdict(on: execution, tx)
        if case .cancel = verdict { documents.recheck(execution.id) }
        return verdict == .proceed
    }

    private static func change(
        superseding terms: ExecutionTerms, of name: Name, _ tx: borrowing Transaction
    ) -> ScheduleChange? {
        guard let version = terms.scheduleVersion, version != Self.version(ofSchedule: name, tx) else { return nil }
        let changes = ((try? ScheduleHistory.changes.entries(of: name, tx)) ?? []).map(\.value)
        return changes.filter { $0.supersedes(version, atMs: terms.scheduledMs) }.min { $0.stamp < $1.stamp }
    }

    /// The runs that other versions of the schedule have started for the same time.
    private static func rivals(of execution: Execution, _ tx: borrowing Transaction) -> [Name] {
        guard let name = execution.terms.schedule, let own = execution.terms.scheduleVersion?.id else { return [] }
        let atMs = execution.terms.scheduledMs
        let runs = ((try? ScheduleHistory.runs.entries(of: name, tx)) ?? []).map(\.value)
        let versions = Set(runs.filter { $0.version != own && $0.atMs >= atMs }.map(\.version))
        return versions.sorted().map { ScheduledRun(version: $0, atMs: atMs).execution(of: name) }
    }

    mutating func progress(of execution: Execution, depth: Int = 0, _ tx: borrowing Transaction) -> RunProgress {
        tx.meter.charge(steps: execution.tasks.count + execution.results.count)
        let isAnswered = execution.results.contains { name, results in
            execution.parse(name).map { execution.workflow.steps[$0.step].isApproval } == true
                && results.contains { !$0.isTimeout }
        }
        guard !isAnswered, !execution.tasks.keys.contains(where: { execution.task($0)?.line.head != nil }) else {
            return .begun
        }
        var furthest = RunProgress.untouched
        for record in execution.tasks.values.lazy.flatMap(\.records.values) where !record.attempts.isEmpty {
            guard record.attempts.count == 1, record.claimed?.mayBeUndelivered == true else { return .begun }
            furthest = .assigned
        }
        for at in execution.steps.indices
        where execution.workflow.steps[at].work.isChild && execution.steps[at].hasBegun && depth < Self.maximumDepth {
            for part in execution.parts(ofStep: at) where furthest != .begun {
                let id = Self.child(for: part, execution)
                if let child = try? findUnlessMoved(id, tx) {
                    furthest = max(furthest, progress(of: child, depth: depth + 1, tx))
                } else if let summary = Self.lastSummary(of: id, tx) {
                    furthest = max(furthest, summary.progress)
                } else if execution.isOver(part.name) {
                    // The child has ended, and was deleted.
                    furthest = .begun
                }
            }
        }
        return furthest
    }

    /// Cancels a scheduled run that must not happen. Returns whether it wrote anything.
    mutating func cancelIfOutdated(_ execution: Execution, _ tx: inout Transaction) throws(NodeError) -> Bool {
        guard case .cancel(let reason) = verdict(on: execution, tx), let name = execution.terms.schedule else {
            return false
        }
        let wish = ExecutionWish(
            state: .cancelled, by: "schedule \(name) (\(reason))", incarnation: execution.incarnation)
        try tx.atomically { tx in
            try ExecutionField.wish.put(wish.encoded(), of: execution.id, &tx)
            replace(execution, of: name, &tx)
        }
        return true
    }

    /// Queues the runs for the same time that have to be cancelled because of this one.
    mutating func reviewRivals(of execution: Execution, _ tx: borrowing Transaction) {
        for id in Self.rivals(of: execution, tx) {
            guard let rival = try? findUnlessMoved(id, tx) else { continue }
            // Two outdated runs must not queue each other for ever, so only one that has begun does it.
            guard case .cancel = verdict(on: rival, tx), progress(of: execution, tx) == .begun else { continue }
            documents.recheck(rival.id)
        }
    }

    /// Queues all running executions when a schedule has a new change, and deletes the history of a deleted schedule.
    mutating func checkHistory(_ name: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let document = DocumentKind.scheduleHistory.name(name)
        let changes = tx.documents.fields(of: document, prefix: ScheduleHistory.changes.prefix)
        let digest = changes.isEmpty ? nil : Basis(digesting: changes.flatMap(\.name.utf8))
        if exchange(&scheduleChanges[name], with: digest) != digest { documents.recheckLive() }
        guard tx.documents.exists(document), !tx.documents.exists(DocumentKind.schedule.name(name)) else {
            return .onChange
        }
        let dueMs = (changes.map(\.wallMs).max() ?? 0) + ScheduleHistory.keptMs
        let untilMs = histories.keptUntilMs(name, dueMs: dueMs, keptMs: ScheduleHistory.keptMs, tx)
        guard untilMs == nil, tx.coordinates(document) else {
            return NextCheck(atMs: untilMs ?? dueMs, isLive: false)
        }
        try tx.cluster.forgetFinished(document)
        return .onChange
    }
}
