import JSON
import Kit

/// How long work still needs a `Permit`. Of several needs, the greatest counts.
package enum PermitNeed: Comparable, Sendable {
    case over
    /// A slot is granted, but its agent has not taken the task.
    case unused
    /// The work has ended, but an agent may be busy with it until this time, in milliseconds since the Unix epoch.
    case stopping(untilMs: UInt64)
    /// Until the work changes.
    case ongoing
}

extension TaskRecord {
    /// How long an agent has to stop after its task was taken away, and after each further heartbeat, in milliseconds.
    static let stopGraceMs: UInt64 = 10_000
    /// The limit with heartbeats, so that a handler that never stops does not keep its key forever.
    static let stopLimitMs: UInt64 = 600_000

    /// For a task that has ended: the attempt that was running at that time, until its agent reports that it has stopped.
    var interruptedAttempt: TaskAttempt? {
        guard let decision, stopped != decision.firstToken else { return nil }
        switch decision.state {
        case .claimed:
            let attempt = TaskAttempt(decision)
            return decision.isGranted && !hasEnded(attempt) && !wasReturned(decision) ? attempt : nil
        case .cancelled, .expired, .superseded: break
        // The result of an earlier attempt has ended this one.
        case .open where result?.atMs == decision.atMs: break
        case .open where decision.reason == TaskDecider.executionWasCancelled: break
        case .open, .waiting, .failed: return nil
        }
        return attempts.last { $0.token == decision.firstToken && $0.error == decision.reason }
    }

    /// The need of a task that has ended. The agent of a strict one may be cut off, so it has its whole lease.
    package func permitNeed(afterEndAt endMs: UInt64, isStrict: Bool) -> PermitNeed {
        guard let attempt = interruptedAttempt, let leaseMs = decision?.lease.untilMs else { return .over }
        let endMs = min(attempt.endedMs ?? endMs, endMs)
        let silentMs = isStrict ? leaseMs : min(leaseMs, endMs + Self.stopGraceMs)
        return .stopping(untilMs: max(silentMs, min(stoppingMs + Self.stopGraceMs, endMs + Self.stopLimitMs)))
    }
}

extension TaskState {
    /// A task keeps its key between attempts, but an agent's slot only during one.
    func need(for permit: Permit) -> PermitNeed {
        guard !status.isFinal else {
            guard permit.state != .waiting, permit.resource == .key || last == permit.name else { return .over }
            return record.permitNeed(afterEndAt: offer?.endedMs ?? endedMs ?? record.updatedMs, isStrict: terms.strict)
        }
        if permit.resource == .key || claimed?.agent == permit.name { return .ongoing }
        guard isAvailable else { return .over }
        return permit.state == .granted ? .unused : .ongoing
    }
}
