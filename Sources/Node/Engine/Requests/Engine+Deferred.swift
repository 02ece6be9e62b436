import CRDT
import JSON
import Gossip

/// Requests that are answered later than in the input in which they came: another node decides them, or they wait for an
/// event.
extension Engine {
    /// What the answer needs besides its body.
    struct Deferral: Sendable {
        /// What the write has to reach before it is answered.
        let goal: AckWaits.Goal?
        /// What of the request's causal token was not read here.
        let unmet: UnmetToken
        /// The entries that the request had written when its wait began.
        let written: VersionVector?
        /// Who waits.
        let caller: Caller
    }

    /// A service has not answered a request yet. `sequence` is that of the last own entry before the request.
    mutating func deferReply(_ id: RequestID, _ goal: AckWaits.Goal?, _ unmet: UnmetToken, after sequence: UInt64) {
        var written: VersionVector?
        let head = cluster.log.head(of: cluster.log.mine)
        if head > sequence {
            written = VersionVector()
            written?.advance(cluster.log.me, to: head)
        }
        deferrals[id] = Deferral(goal: goal, unmet: unmet, written: written, caller: caller)
    }

    /// The requests that wait for their responses, in order.
    package var waitingCallers: [(id: RequestID, caller: Caller)] {
        deferrals.map { ($0.key, $0.value.caller) }.sorted { $0.id.rawValue < $1.id.rawValue }
    }

    /// The caller of a waiting request, or `Caller.nobody` after its response. A request is refused as soon as its
    /// caller's rights change, so these rights are current.
    package func caller(of id: RequestID) -> Caller { deferrals[id]?.caller ?? .nobody }

    /// The caller of a session with its current rights; `Caller.nobody` if the session has ended.
    package func caller(of session: SessionID) -> Caller { sessions[session]?.caller ?? .nobody }

    /// Refuses a request that waits, and lets its service forget it.
    package mutating func dismiss(_ id: RequestID, _ error: NodeError, _ reaction: inout Reaction) {
        refuseDeferred(id, error, &reaction)
        occurrences.append(.abandoned(id))
    }

    /// Refuses a request that was not answered when it came.
    package mutating func refuseDeferred(_ id: RequestID, _ error: NodeError, _ reaction: inout Reaction) {
        refuse(id, error, &reaction)
        completeRefusal(id, &reaction)
    }

    /// Adds to the reply that was just given, after a wait, what every reply carries. `isWritten`: the last entry of the
    /// own log is what it tells of.
    package mutating func complete(_ id: RequestID, isWritten: Bool, _ reaction: inout Reaction) {
        let head = cluster.log.head(of: cluster.log.mine)
        complete(id, at: isWritten ? (cluster.log.me, head) : nil, &reaction)
    }

    /// The same for a reply that tells of this entry, whoever wrote it; nil for one that tells of what was read here.
    package mutating func complete(
        _ id: RequestID, at entry: (log: ReplicaID, sequence: UInt64)?, _ reaction: inout Reaction
    ) {
        guard let deferral = deferrals.removeValue(forKey: id) else { return }
        let text = readingText()
        Self.update(id, &reaction) { reply, bytes in
            let start = bytes.count
            if let entry {
                CompactVector.encode(entry.log, sequence: entry.sequence, into: &bytes)
            } else {
                bytes += text
            }
            deferral.unmet.finish(&reply, from: start, &bytes)
        }
        guard let goal = deferral.goal else { return }
        var written = deferral.written ?? reading.vector
        if let entry {
            written = VersionVector()
            written.advance(entry.log, to: entry.sequence)
        }
        holdReply(goal, written, &reaction)
    }

    /// The same for a refusal, which has written nothing and so has no clock.
    package mutating func completeRefusal(_ id: RequestID, _ reaction: inout Reaction) {
        guard let deferral = deferrals.removeValue(forKey: id) else { return }
        Self.update(id, &reaction) { deferral.unmet.finish(&$0, from: $1.count, &$1) }
    }
}
