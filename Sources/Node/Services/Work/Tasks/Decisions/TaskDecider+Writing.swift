import CRDT
import Engine
import JSON
import ServiceKit

/// Turns decisions into fields and events.
extension TaskDecider {
    /// Every failure of a task, a step or an undo passes through here, whichever protocol has reported it. Events,
    /// executions and traces copy the stored reason, so none of them has its secrets.
    static func storedReason(_ reason: String) -> String {
        String(decoding: SecretScrubber.clean(reason).utf8.prefix(Name.maximumBytes), as: UTF8.self)
    }

    var nextToken: FencingToken {
        if let last = state.claims.lastToken { return .next(after: last, by: cluster.me) }
        let first = state.incarnation?.firstToken ?? .next(after: nil, by: cluster.me)
        if let void = state.lastVoidToken { return max(void.firstOfNextTerm, first) }
        // Only the node that created the document begins with the first term, so a successor's tokens are higher.
        let creator = state.created.replica == cluster.log ? cluster.me : state.created.replica
        return cluster.me == creator ? first : .next(after: (first, creator), by: cluster.me)
    }

    var seen: SeenTokens { state.claims.seen(by: cluster.me, at: cluster.nowMs) }

    /// This node's decision about the claim that counts: under the same token if this node granted it, else under a
    /// higher one.
    func decision(_ new: TaskClaim.State) -> TaskClaim {
        let highest = state.highest
        var claim = TaskClaim(
            node: cluster.me, agent: highest?.agent ?? "",
            token: highest.flatMap { $0.node == cluster.me ? $0.token : nil } ?? nextToken,
            lease: highest?.lease ?? Lease(untilMs: cluster.nowMs), state: new, attempt: highest?.attempt ?? 0,
            atMs: cluster.nowMs, seen: seen)
        if let highest {
            (claim.revision, claim.losses, claim.hasHeartbeats) = (
                highest.revision, highest.losses, highest.hasHeartbeats
            )
            (claim.firstToken, claim.startedMs) = (highest.firstToken, highest.startedMs)
            claim.namesBasis = highest.namesBasis
            (claim.gateway, claim.defaults) = (highest.gateway, highest.defaults)
            claim.defaults.isStrict = state.record.hasStrictDefaults
            if new == .claimed { claim.waiting = highest.waiting }
            if new == .claimed {
                (claim.seat, claim.instance, claim.version) = (highest.seat, highest.instance, highest.version)
            }
        }
        if new == .claimed || new == .cancelled {
            claim.revision += 1
        } else {
            claim.ending = Ending(after: highest, lacksMajority: lacksMajority)
        }
        return claim
    }

    /// The effect of a new decision on the attempt of an earlier claim.
    private enum AttemptFate {
        /// The decision renews it.
        case continues
        /// The decision ends it, but it does not count as an attempt.
        case isWithdrawn
        /// Its end is in the document already.
        case wasRecorded
        case ends
        /// The decision is about another attempt.
        case isSuperseded
    }

    private func fate(of attempt: TaskAttempt, isWinning: Bool, after claim: TaskClaim, isRecorded: Bool) -> AttemptFate
    {
        guard attempt.isSame(as: TaskAttempt(claim)) else {
            return state.record.hasEnded(attempt) ? .wasRecorded : .isSuperseded
        }
        if claim.state == .claimed { return .continues }
        guard isRecorded else { return .isWithdrawn }
        // The end of the winning claim replaces a record from the other side of a partition.
        return isWinning || !state.record.hasEnded(attempt) ? .ends : .wasRecorded
    }

    /// Writes a decision, and records the attempts that it ends: that of the winning claim, and that of a losing claim
    /// whose field it overwrites.
    mutating func write(
        _ claim: TaskClaim, isRecorded: Bool = true, into effects: inout [Effect]
    ) {
        var claim = claim
        let (replaced, winning) = (state.claims.first { $0.node == claim.node }, state.highest)
        claim.confirmed = claim.confirmed ?? replaced?.confirmed
        if claim.state != .superseded { claim.retry = claim.retry ?? currentRetry }
        claim.writer = cluster.decisionField("", of: claim.node)
        // A revocation concerns only the losing claim, and leaves the winning one running.
        let endsWinning = isRecorded && claim.state != .superseded
        for case let old? in [endsWinning ? winning : nil, replaced]
        where old.isGranted && !state.record.wasReturned(old) {
            var attempt = TaskAttempt(old)
            switch fate(of: attempt, isWinning: old.node == winning?.node, after: claim, isRecorded: isRecorded) {
            case .continues, .isWithdrawn, .wasRecorded: continue
            case .ends: attempt.error = claim.reason
            case .isSuperseded: attempt.error = "another decision has superseded its claim"
            }
            attempt.endedMs = cluster.nowMs
            let key = "\(attempt.token.rawValue)/\(old.node)"
            state.record.set(attempt, key: key)
            effects.append(.set(field: TaskField.attempts.prefix + key, attempt.encoded()))
        }
        state.record.set(claim)
        effects.append(.set(field: TaskField.claims.prefix + claim.writer, claim.encoded()))
    }

    mutating func write(_ result: TaskResult, into effects: inout [Effect]) {
        state.record.set(result)
        effects.append(.set(field: TaskField.results.prefix + result.writer, result.encoded()))
    }

    func publish(
        _ kind: TaskEvent.Kind, _ claim: TaskClaim, by: Name? = nil, untilMs: UInt64? = nil, reason: String? = nil,
        isFinal: Bool = false, into effects: inout [Effect]
    ) {
        let event = TaskEvent(
            kind: kind, agent: claim.agent, by: by, token: claim.token, untilMs: untilMs, attempt: claim.attempt,
            reason: reason, isFinal: isFinal)
        effects.append(.publish(event))
    }
}
