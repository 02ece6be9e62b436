import CRDT
import Engine
import JSON
import ServiceKit

/// A sign that work may have had an effect that its result does not show, such as a second payment, or that it has
/// missed a message.
///
/// Warnings are derived from attempts and journals when they are read, so all nodes agree on them after a merge.
struct WorkWarning: JSONView {
    enum Code: String, CaseIterable, Sendable {
        case repeatedStep = "repeated_step"
        case repeatedAttempt = "repeated_attempt"
        case abandonedStep = "abandoned_step"
        case doubleExecution = "double_execution"
        case unreadMessage = "unread_message"
        case child
    }

    private let code: Code, message: String
    private let task: Name?, execution: Name?
    let step: Name?
    private var messageIDs: [Name] = []

    init(_ code: Code, _ message: String, task: Name? = nil, step: Name? = nil, execution: Name? = nil) {
        (self.code, self.message, self.task, self.step, self.execution) = (code, message, task, step, execution)
    }

    /// The warning about work that has ended without receiving these messages; nil if there are none.
    static func unread(_ messages: [WorkMessage], task: Name?) -> WorkWarning? {
        guard !messages.isEmpty else { return nil }
        let topics = Set(messages.compactMap(\.topic)).sorted().prefix(5).map { $0.shown }
        var text = "The \(task == nil ? "execution" : "task") has ended with \(messages.count) unread message"
        if messages.count > 1 { text += "s" }
        if !topics.isEmpty { text += " (topics: \(topics.joined(separator: ", ")))" }
        var warning = WorkWarning(.unreadMessage, text, task: task)
        warning.messageIDs = messages.prefix(WorkTotals.maximumWarnings).map(\.id)
        return warning
    }

    static let schemaName: String? = "WorkWarning"
    static let fields: [JSONField<Self>] = [
        .computed("code", \.code, .choice), .computed("message", \.message, .text),
        .computed("task_id", \.task, .optional(.anyName)).omittingNull,
        .computed("step", \.step, .optional(.anyName), "The operation in that task's journal.").omittingNull,
        .computed("execution_id", \.execution, .optional(.anyName), "The descendant that has warnings.").omittingNull,
        .computed("message_ids", \.messageIDs, .list(of: .anyName), "The 20 oldest unread messages.")
            .omitting(json: "[]"),
    ]
}

extension TaskState {
    var warnings: [WorkWarning] {
        var queue = inbox.queue
        guard status.isFinal, !queue.isEmpty else { return record.warnings(of: id) }
        // A task that has ended may keep another line than the leading one.
        if hasOwnDocument { queue.follow(record.line, of: nil) }
        let unread = WorkWarning.unread(queue.unread.filter { $0.step == inbox.step }, task: id)
        return (unread.map { [$0] } ?? []) + record.warnings(of: id)
    }
}

extension TaskRecord {
    /// False for most tasks, and fast.
    var mayHaveWarnings: Bool {
        guard !hasEndedAttempts, claims.count <= 1, results.count <= 1, !journal.hasBranches else { return true }
        return journal.lines.contains { !$0.history.interruptions.isEmpty || !$0.history.abandonedSteps.isEmpty }
    }

    /// Those about the whole task come first. `limit` applies to those about steps, of which each has at most one.
    func warnings(of task: Name, limit: Int = WorkTotals.maximumWarnings) -> [WorkWarning] {
        guard mayHaveWarnings else { return [] }
        let (line, attempts) = (line, attempts)
        var found: [WorkWarning] = []
        if !losingResults.isEmpty || hasSupersededSteps(besides: line) {
            let message = "Two workers have run the task independently, and only the outcomes of one count"
            found.append(WorkWarning(.doubleExecution, message, task: task))
        } else if attempts.count > 1, !line.history.hasStepsOrCalls, line.restarts == 0 {
            let message = "The task was started \(attempts.count) times without recorded steps"
            found.append(WorkWarning(.repeatedAttempt, message + ", so it may have repeated its effects", task: task))
        }
        let (history, suspects) = (line.history, Set(interrupted(among: attempts).compactMap(line.stepInFlight)))
        for step in suspects.union(history.interruptions.keys).union(history.abandonedSteps).sorted().prefix(limit) {
            let (code, text): (WorkWarning.Code, String) =
                if history.interruptions[step] != nil {
                    (.repeatedStep, "was interrupted and ran again, so it may have had its effect twice")
                } else if suspects.contains(step) {
                    (.repeatedStep, "follows an interrupted attempt, which may or may not have already run it")
                } else {
                    (.abandonedStep, "was abandoned, but may have had its effect")
                }
            found.append(WorkWarning(code, "The step \(step) \(text)", task: task, step: step))
        }
        return found
    }

    /// Waits do not count, because both sides of a partition start the same children.
    private func hasSupersededSteps(besides line: JournalLine) -> Bool {
        guard journal.hasBranches else { return false }
        let others = journal.lines.filter { $0.restarts == line.restarts || round == 0 }.map(\.commits)
        return (others + journal.orphans.values).joined().contains { commit in
            !commit.isStrict && line.index(of: commit.id) == nil
                && commit.entries.contains { $0.kind == .step && $0.status != .reset && !$0.isInternal }
        }
    }

    /// The attempts that have timed out or lost their worker. After a loss, the next attempt has the same number.
    private func interrupted(among attempts: [TaskAttempt]) -> [TaskAttempt] {
        let nextNumbers = attempts.dropFirst().map(\.number) + [(decision?.attempt ?? 0) + 1]
        return zip(attempts, nextNumbers).filter { attempt, next in
            guard let error = attempt.error else { return false }
            return next <= attempt.number || error == WorkFailure.timedOut
                || error == WorkFailure.leaseHasEnded(of: attempt.agent)
        }.map(\.0)
    }
}

extension JournalLine {
    /// The step that may have been running at the end of an attempt: the first operation that a later one has recorded.
    ///
    /// Nil if the attempt has no commit, because no step begins before one. Also nil for a step that records its
    /// beginning, whose worker knows whether it was interrupted.
    fileprivate func stepInFlight(during attempt: TaskAttempt) -> Name? {
        let next = commits.partitionPoint { $0.token > attempt.lastToken }
        guard next > 0, commits[next - 1].token >= attempt.token,
            let entry = commits[next...].lazy.flatMap(\.entries).first(where: {
                $0.kind.isOperation && $0.status != .reset
            })
        else { return nil }
        let hasRun = entry.status == .completed || entry.error != nil
        return entry.kind == .step && hasRun && !entry.isInternal ? entry.name : nil
    }
}
