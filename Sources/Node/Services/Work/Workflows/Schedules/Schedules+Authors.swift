import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Ties a schedule to its author's credential and rate limits. An execution ends by itself and may outlive the credential,
/// but a schedule would start work forever.
extension Schedules {
    /// Whether the credential with which a schedule was put allows further runs. It is computed at each use, so a renewal
    /// resumes the schedule without a write.
    enum Standing {
        case valid
        /// The token has expired, and this newer token of the same subject may start the workflow. `hypha run` replaces
        /// tokens like this at each start. Runs need the rights of both, so the replacement widens nothing.
        case replaced(by: Author)
        case expired(reason: String)

        var successor: Author? { if case .replaced(let author) = self { author } else { nil } }
        var reason: String? { if case .expired(let reason) = self { reason } else { nil } }
    }

    mutating func standing(of schedule: Schedule, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> Standing
    {
        let author = schedule.author
        if let untilMs = schedule.owner.credentialEndMs, untilMs <= tx.nowMs {
            return .expired(
                reason: "the JWT or certificate of its author \(author.name.shown) has expired; put the schedule again "
                    + "with a current one, or with a token")
        }
        guard let token = author.token, try author.hasEndedToken(tx) else { return .valid }
        for successor in try successors.find(for: author, tx) {
            if (try? executions.check(successor, mayRun: schedule.workflow, tx)) != nil {
                return .replaced(by: successor)
            }
        }
        return .expired(
            reason: "token \(token.shown) of its author \(author.name.shown), or a parent of that token, has expired; "
                + "prolong it, create a new token for \(author.name.shown), or put the schedule again with a valid one")
    }

    /// Why a schedule starts no executions, unless that is a pause; nil if it starts them.
    mutating func reasonForStop(of schedule: Schedule, _ executions: inout Executions, _ tx: borrowing Transaction)
        throws(NodeError) -> String?
    {
        if let stopped = schedule.stopped { return stopped }
        guard let reason = try standing(of: schedule, &executions, tx).reason else { return nil }
        // The coordinator does not record the revocation of a paused schedule's author.
        do throws(NodeError) { _ = try executions.authors.caller(schedule.author, tx) } catch { return error.message }
        return reason
    }

    /// Counts a scheduled time as a request of the schedule's author.
    ///
    /// - Throws: 429.
    func chargeRun(of schedule: Schedule, bytes: Int, _ executions: inout Executions, _ tx: inout Transaction)
        throws(NodeError)
    {
        let (rights, now) = (try executions.authors.caller(schedule.author, tx).rights, tx.now)
        try tx.with(Access.self) { access, _ in try access.rates.chargeScheduledRun(bytes: bytes, to: rights, now: now)
        }
    }
}
