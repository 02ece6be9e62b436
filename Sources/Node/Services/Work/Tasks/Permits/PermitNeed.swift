import JSON
import ServiceKit

/// How long work still needs a `Permit`. Of several needs, the greatest counts.
enum PermitNeed: Comparable, Sendable {
    case over
    /// A slot is granted, but its agent has not taken the task.
    case unused
    /// An attempt has ended, but an agent may be busy with it until this time, in milliseconds since the Unix epoch.
    case stopping(untilMs: UInt64)
    /// Until the work changes.
    case ongoing
}

extension TaskRecord {
    /// How long an agent has to stop after its task was taken away, and after each further heartbeat, in milliseconds.
    static let stopGraceMs: UInt64 = 10_000
    /// The limit with heartbeats, so that a handler that never stops does not keep its key forever.
    static let stopLimitMs: UInt64 = 600_000

    /// The attempts whose agents have received the task, and have sent neither a result nor another last report.
    var unreportedAttempts: [TaskAttempt] {
        attempts.filter { attempt in
            stoppedMs[attempt.stopKey] == nil && !results.contains { attempt.covers($0.agent, $0.token) }
                && !claims.contains { attempt.isSame(as: TaskAttempt($0)) && wasReturned($0) }
        }
    }

    /// The time until which the agent of an unreported attempt counts as busy, however the attempt has ended.
    ///
    /// - Parameter workEndMs: The end of the task or its execution, if any. That also ends a running attempt.
    func busyUntilMs(_ attempt: TaskAttempt, workEndMs: UInt64?, isStrict: Bool, isKeyed: Bool) -> UInt64 {
        // An undo begins after the cancellation of its execution.
        let interruptedMs = workEndMs.flatMap { $0 >= attempt.startedMs ? $0 : nil }
        let endMs = [attempt.endedMs, interruptedMs].compactMap { $0 }.min() ?? attempt.startedMs
        let heardMs = max(endMs, stoppingMs[attempt.stopKey] ?? 0)
        let untilMs = min(heardMs + Self.stopGraceMs, endMs + Self.stopLimitMs)
        // The agent may be cut off. It has its whole lease for a strict task, and under a key until it stops by itself.
        guard isStrict || isKeyed, let claim = lastDecision(about: attempt) else { return untilMs }
        return max(untilMs, isStrict ? claim.lease.untilMs : claim.exclusiveUntilMs)
    }

    /// The decision with an attempt's lease, unless a retry delay or another attempt has replaced it.
    private func lastDecision(about attempt: TaskAttempt) -> TaskClaim? {
        guard let decision, attempt.isSame(as: TaskAttempt(decision)), decision.state != .waiting,
            decision.state == .claimed || decision.reason == attempt.error
        else { return nil }
        return decision
    }

    /// The need of the attempts that have ended: those of one agent, or of all.
    func permitNeed(of agent: Name? = nil, afterEndAt endMs: UInt64?, isStrict: Bool, isKeyed: Bool)
        -> PermitNeed
    {
        unreportedAttempts.filter { agent == nil || $0.agent == agent }
            .map {
                PermitNeed.stopping(untilMs: busyUntilMs($0, workEndMs: endMs, isStrict: isStrict, isKeyed: isKeyed))
            }.max() ?? .over
    }
}

extension TaskAttempt {
    /// Its key in `TaskField.stopping` and `TaskField.stopped`.
    var stopKey: Name { "\(token.rawValue)" }
}

extension TaskState {
    /// A task keeps its key between attempts, but an agent's slot only until that agent has stopped.
    func need(for permit: Permit, nowMs: UInt64) -> PermitNeed {
        let agent = permit.resource == .agent ? permit.name : nil
        if !status.isFinal, agent == nil || claimed?.agent == agent { return .ongoing }
        if permit.state != .waiting {
            let endMs = status.isFinal ? inheritedEndMs ?? endedMs ?? record.updatedMs : nil
            let need = record.permitNeed(of: agent, afterEndAt: endMs, isStrict: terms.strict, isKeyed: agent == nil)
            if need > .stopping(untilMs: nowMs) { return need }
        }
        guard isAvailable else { return .over }
        return permit.state == .granted ? .unused : .ongoing
    }
}
