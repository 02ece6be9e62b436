import JSON
import ServiceKit

/// The decisions that depend on a task's journal.
extension TaskDecider {
    /// Refuses a report that follows from other outcomes than the recorded ones. Nil is accepted at any head.
    func checkIsHead(_ head: JournalCommit.ID?) throws(NodeError) {
        if let head, head != state.record.line.head { throw .journalChanged(state) }
    }

    mutating func adopt(into effects: inout [Effect]) throws(NodeError) {
        guard let claimed = state.claimed, claimed.holds(at: cluster.nowMs) else { return }
        try renew(claimed, forMs: claimed.lease.untilMs - cluster.nowMs, into: &effects)
    }

    /// A suspension is not recorded as an attempt, because a task may be suspended thousands of times. It shows that the
    /// task makes progress, so earlier losses of its agent no longer count.
    mutating func suspend(
        _ agent: Name, _ token: FencingToken, at head: JournalCommit.ID?, into effects: inout [Effect]
    ) throws(NodeError) {
        // A repeated request.
        if state.status == .open, state.highest?.covers(agent, token) == true { return }
        let instance = try checkHolds(agent, token).instance
        try checkIsHead(head)
        endPause(into: &effects)
        // A pause may have refused a call, which the function has to begin when it is resumed.
        let waits = head != nil && state.demand != .paused
        reopen("it is suspended", isRecorded: false, into: &effects) {
            ($0.attempt, $0.losses, $0.journal, $0.isSuspension) = ($0.attempt - 1, 0, head, waits)
            $0.instance = instance
        }
    }
}

extension TaskRecord {
    /// Whether a field that has been read is the latest commit of a running function that waits for nothing, and has only
    /// steps. No decision, timer or notice follows from such a commit, so the task need not be reconciled.
    func onlyRecordsSteps(in field: String) -> Bool {
        guard JournalCommit.isField(field), isClaimed, !journal.hasBranches, case let line = journal.leadingLine,
            line.openWaitNames.isEmpty, let commit = line.commits.last, commit.field == field
        else { return false }
        // A reset removes an operation of any kind.
        return commit.entries.allSatisfy { $0.kind == .step && $0.status != .reset }
    }
}

extension TaskState {
    /// Whether the attempt of a claim has recorded an outcome.
    func hasProgressed(under claim: TaskClaim) -> Bool {
        record.line.progressToken.map { $0 >= claim.firstToken } ?? false
    }
}
