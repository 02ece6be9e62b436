import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Decides whether a scheduled run was started under a schedule that another side of a partition had changed.
enum OutdatedRuns {
    /// `proceed` for any execution that no schedule has started.
    static func verdict(on execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction)
        -> RunVerdict
    {
        guard let name = execution.terms.schedule, execution.end == nil, !execution.isCancelled else { return .proceed }
        let change = Self.change(superseding: execution.terms, of: name, tx)
        var furthest = RunProgress.untouched
        for id in Self.rivals(of: execution, tx) {
            guard let rival = try? executions.findUnlessMoved(id, tx) else {
                if Executions.lastSummary(of: id, tx)?.progress == .begun { furthest = .begun }
                continue
            }
            let progress = progress(of: rival, &executions, tx)
            // Nothing more is decided about the assigned steps of an execution that has stopped.
            if progress == .begun || rival.end == nil && !rival.isCancelled { furthest = max(furthest, progress) }
        }
        guard change != nil || furthest != .untouched else { return .proceed }
        return RunVerdict(progress(of: execution, &executions, tx), supersededBy: change?.kind, rival: furthest)
    }

    /// Whether the verdict on an execution is `proceed`. One that has to be cancelled is queued, because the cause may
    /// be a change in one of its children.
    static func mayHandOutSteps(of execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction)
        -> Bool
    {
        let verdict = verdict(on: execution, &executions, tx)
        if case .cancel = verdict { executions.documents.recheck(execution.id) }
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

    static func progress(
        of execution: Execution, depth: Int = 0, _ executions: inout Executions, _ tx: borrowing Transaction
    ) -> RunProgress {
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
        where execution.workflow.steps[at].work.isChild && execution.steps[at].hasBegun
            && depth < Executions.maximumDepth
        {
            for part in execution.parts(ofStep: at) where furthest != .begun {
                let id = Executions.child(for: part, execution)
                if let child = try? executions.findUnlessMoved(id, tx) {
                    furthest = max(furthest, progress(of: child, depth: depth + 1, &executions, tx))
                } else if let summary = Executions.lastSummary(of: id, tx) {
                    furthest = max(furthest, summary.progress)
                } else if execution.isOver(part.name) {
                    // The child has ended, and was deleted.
                    furthest = .begun
                }
            }
        }
        return furthest
    }

    /// Queues the runs for the same time that have to be cancelled because of this one.
    static func reviewRivals(of execution: Execution, _ executions: inout Executions, _ tx: borrowing Transaction) {
        for id in Self.rivals(of: execution, tx) {
            guard let rival = try? executions.findUnlessMoved(id, tx) else { continue }
            // Two outdated runs must not queue each other for ever, so only one that has begun does it.
            guard case .cancel = verdict(on: rival, &executions, tx), progress(of: execution, &executions, tx) == .begun
            else { continue }
            executions.documents.recheck(rival.id)
        }
    }

    /// Nil if there is no such schedule.
    static func version(ofSchedule name: Name, _ tx: borrowing Transaction) -> ScheduleVersion? {
        let document = DocumentKind.schedule.name(name)
        guard let created = tx.documents.created(document), let owner = try? Ownership(of: .schedule, name, tx),
            let plan = tx.documents.field(owner[Schedules.plan].name, of: document)
        else {
            return nil
        }
        let pause = tx.documents.field(owner[Schedules.paused].name, of: document)
        return ScheduleVersion(created: created, plan: plan.stamp, pause: pause?.stamp ?? created)
    }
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
