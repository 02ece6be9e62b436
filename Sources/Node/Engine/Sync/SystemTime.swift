import CRDT
import Gossip

/// The system time of this node's machine, which may be set while the node runs (docs/explanation/clocks.md).
///
/// One machine's step is no evidence that the cluster's time is wrong. So a node whose system time differs from its clock
/// asks its peers for theirs, and follows once a majority agrees.
///
/// A frame has a byte, 1 for a question and 0 for the response, and the sender's system time in milliseconds as a varint.
struct SystemTime: Sendable {
    /// A larger step needs an operator, because one wrong time server could otherwise make old data expire everywhere.
    static let maximumStepMs: Int64 = 86_400_000
    fileprivate static let askEveryMs: UInt64 = 2_000

    /// Added to monotonic milliseconds to give the system time; nil until that has changed.
    var offsetMs: Int64?
    /// The peers whose system time has agreed with this one since the last question.
    fileprivate var agreeing: Set<ReplicaID> = []
    fileprivate var nextQuestion = Instant(microseconds: 0)
}

extension Engine {
    /// How far the system time is ahead of this node's clock, in milliseconds; nil within `--max-skew`.
    private var systemTimeAheadMs: Int64? {
        let aheadMs = systemOffsetMs - cluster.clock.offsetMs
        return aheadMs.magnitude > settings.replication.maxSkewMs ? aheadMs : nil
    }

    private var systemOffsetMs: Int64 { systemTime.offsetMs ?? cluster.clock.ownOffsetMs }

    package mutating func noteSystemTime(wallMs: UInt64, _ reaction: inout Reaction) {
        systemTime = SystemTime(offsetMs: Int64(wallMs) - Int64(reaction.now.milliseconds))
        compareSystemTime(&reaction)
    }

    /// Asks the peers for their system times, for as long as this one differs from the clock. Call it on each tick.
    mutating func compareSystemTime(_ reaction: inout Reaction) {
        guard let aheadMs = systemTimeAheadMs, abs(aheadMs) <= SystemTime.maximumStepMs,
            reaction.now >= systemTime.nextQuestion
        else { return }
        systemTime.nextQuestion = reaction.now.advanced(milliseconds: SystemTime.askEveryMs)
        systemTime.agreeing = []
        for peer in cluster.mesh.linkedPeers { sendSystemTime(to: peer, isQuestion: true, &reaction) }
    }

    private mutating func sendSystemTime(to peer: ReplicaID, isQuestion: Bool, _ reaction: inout Reaction) {
        let wallMs = UInt64(clamping: systemOffsetMs + Int64(reaction.now.milliseconds))
        send(.systemTime, to: peer, &reaction) {
            $0.append(isQuestion ? 1 : 0)
            $0.append(varint: wallMs)
        }
    }

    mutating func receiveSystemTime(_ bytes: RawSpan, from peer: ReplicaID, _ reaction: inout Reaction)
        throws(DecodeError)
    {
        var cursor = ByteCursor(bytes)
        let (isQuestion, wallMs) = (try cursor.u8(bytes) == 1, try cursor.varint(bytes))
        if isQuestion { sendSystemTime(to: peer, isQuestion: false, &reaction) }
        let differenceMs = Int64(min(wallMs, 1 << 48)) - Int64(reaction.now.milliseconds) - systemOffsetMs
        guard let aheadMs = systemTimeAheadMs, abs(aheadMs) <= SystemTime.maximumStepMs,
            differenceMs.magnitude <= settings.replication.maxSkewMs
        else { return }
        systemTime.agreeing.insert(peer)
        let agreeing = systemTime.agreeing.union([replica])
        guard majority(of: { agreeing.contains($0.replica) }).isHere else { return }
        cluster.adoptSystemTime(offsetMs: systemOffsetMs, now: reaction.now, into: &clusterEffects)
        reaction.log(.warning, "the system time of most machines was set by \(aheadMs) ms; following it")
    }

    var timeWarning: HealthWarning? {
        guard let aheadMs = systemTimeAheadMs else { return nil }
        let difference = "\(abs(aheadMs) / 1_000) s \(aheadMs > 0 ? "ahead of" : "behind")"
        return HealthWarning(
            .systemTime, tenant: settings.tenant,
            "the system time is \(difference) the clock of this node; if it is wrong, correct it. If it is right, "
                + "correct the other machines too, and then restart each node that still has this warning")
    }
}
