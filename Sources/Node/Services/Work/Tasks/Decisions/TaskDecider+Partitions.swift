import CRDT
import Engine
import JSON
import ServiceKit

/// Settles the decisions that both sides of a partition have made.
extension TaskDecider {
    mutating func check(_ hasRetired: Bool, into effects: inout [Effect]) {
        revokeSuperseded(into: &effects)
        restoreFailureWithCleanup(into: &effects)
        guard cluster.decides, let claimed = state.claimed else { return }
        if hasRetired {
            reopen("\(claimed.agent.shown) has retired", into: &effects)
        } else if state.isReturned {
            returnTask("\(claimed.agent.shown) stopped waiting for the task", into: &effects)
        } else if state.isAmbiguous, !state.terms.strict {
            reopenAmbiguous(into: &effects)
        }
    }

    /// Repeats a failure that another side has overruled with an attempt or a retry, if its function has cleaned up. That
    /// side would otherwise build on operations that were undone.
    private mutating func restoreFailureWithCleanup(into effects: inout [Effect]) {
        guard let lost = state.record.failuresWithCleanup.first(where: { $0.cleanup == nil }),
            cluster.decides, !lacksMajority, !state.status.isFinal, !state.record.hasFailed,
            state.cancellation == nil
        else { return }
        endPause(into: &effects)
        var claim = decision(.failed)
        (claim.reason, claim.isReported, claim.report, claim.journal) = (lost.reason, true, lost.report, lost.journal)
        write(claim, into: &effects)
        publish(.failed, lost, reason: lost.reason, isFinal: true, into: &effects)
    }

    /// The attempt is recorded, but does not count. A strict one first keeps its lease, because its agent may still work.
    mutating func reopenAmbiguous(into effects: inout [Effect]) {
        reopen("the other side of a partition has handed out other work under its id", into: &effects) {
            $0.attempt -= 1
        }
    }

    /// Both sides of a partition may have decided. A result outranks any claim, and a higher token a lower one. The
    /// node that made the losing decision revokes it; the coordinator does if that node is gone.
    private mutating func revokeSuperseded(into effects: inout [Effect]) {
        func mayRevoke(_ node: ReplicaID) -> Bool {
            if node == cluster.me { true } else { cluster.decides && !cluster.present.contains(node) }
        }
        guard awaitsRevocation, let kept else { return }
        for var claim in superseded where mayRevoke(claim.node) {
            claim.state = .superseded
            claim.reason = "\(kept.how) by \(kept.agent.shown) on the other side of a partition"
            write(claim, into: &effects)
            publish(.revoked, claim, reason: claim.reason, into: &effects)
        }
        for var result in losingResults where !result.isSuperseded && mayRevoke(result.node) {
            result.isSuperseded = true
            write(result, into: &effects)
            let revoked = TaskEvent(
                kind: .revoked, agent: result.agent, token: result.token, attempt: result.attempt,
                reason: "also completed by \(kept.agent.shown), whose result is kept")
            effects.append(.publish(revoked))
        }
    }

    private var losingResults: [TaskResult] {
        state.record.losingResults
    }

    /// The outcome that counts: the result, or else the decision with the highest token.
    private var kept: (how: String, agent: Name, token: FencingToken)? {
        if let result = state.result { return ("completed", result.agent, result.token) }
        return state.highest.map { ("claimed", $0.agent, $0.grant?.token ?? $0.token) }
    }

    /// Running claims that have lost to a concurrent decision. A claim that has led to a result is excluded: that
    /// result counts, or is superseded itself.
    private var superseded: [TaskClaim] {
        var found = state.claims.superseded(at: cluster.nowMs)
        if state.record.isCompleted, let claim = state.highest, claim.holds(at: cluster.nowMs) { found.append(claim) }
        return found.filter { claim in
            !state.results.contains { $0.token == claim.firstToken && $0.agent == claim.agent }
        }
    }

    /// Whether a losing claim or result has yet to be revoked. The responsible node may be unable to write now, or may
    /// fail before it does.
    var awaitsRevocation: Bool {
        !superseded.isEmpty || losingResults.contains { !$0.isSuperseded }
    }

    /// The claims and results that have lost to the other side of a partition: those not yet revoked, and those revoked
    /// since `sinceMs`. Every node derives the same list from the document.
    func conflicts(sinceMs: UInt64) -> [Conflict] {
        guard let kept else { return [] }
        func conflict(_ how: String, _ agent: Name, _ token: FencingToken) -> Conflict {
            Conflict(
                kind: .doubleClaim, subject: id.text, detail: Conflict.both(agent.text, kept.agent.text),
                kept: "\(kept.how) by \(kept.agent), token \(kept.token.rawValue)",
                lost: "\(how) by \(agent), token \(token.rawValue)")
        }
        let unrevoked = Set(superseded.map(\.node))
        let claims = state.claims.filter { claim in
            let wasRevokedSince = claim.state == .superseded && claim.writtenMs >= sinceMs
            return wasRevokedSince || unrevoked.contains(claim.node)
        }.map { conflict("claimed", $0.agent, $0.token) }
        let results = losingResults.filter { !$0.isSuperseded || $0.writtenMs >= sinceMs }.map {
            conflict("completed", $0.agent, $0.token)
        }
        return claims + results
    }
}
