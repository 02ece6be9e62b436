import CRDT
import Gossip
import JSON

/// The system time of this node's machine, which may be set while the node runs (docs/explanation/clocks.md).
///
/// One machine's step is no evidence that the cluster's time is wrong. So a node whose system time differs from its clock
/// asks its peers for theirs, and follows once a majority agrees.
///
/// A frame has a byte, 1 for a question and 0 for the response, and the sender's system time in milliseconds as a varint.
package struct SystemTime: Sendable {
    /// A larger step needs an operator, because one wrong time server could otherwise make old data expire everywhere.
    static let maximumStepMs: Int64 = 86_400_000
    fileprivate static let askEveryMs: UInt64 = 2_000

    /// Added to monotonic milliseconds to give the system time; nil until that has changed.
    private var offsetMs: Int64?
    /// The peers whose system time has agreed with this one since the last question.
    fileprivate var agreeing: Set<ReplicaID> = []
    fileprivate var nextQuestion = Instant(microseconds: 0)

    /// How far the system time is ahead of this node's clock, in milliseconds; nil within `--max-skew`.
    private func aheadOfClockMs(_ kernel: borrowing Kernel) -> Int64? {
        let aheadMs = systemOffsetMs(kernel) - kernel.cluster.clock.offsetMs
        return aheadMs.magnitude > kernel.settings.replication.maxSkewMs ? aheadMs : nil
    }

    private func systemOffsetMs(_ kernel: borrowing Kernel) -> Int64 { offsetMs ?? kernel.cluster.clock.ownOffsetMs }

    package mutating func set(wallMs: UInt64, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        self = SystemTime(offsetMs: Int64(wallMs) - Int64(reaction.now.milliseconds))
        compare(&kernel, &reaction)
    }

    /// Asks the peers for their system times, for as long as this one differs from the clock. Call it on each tick.
    mutating func compare(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard let aheadMs = aheadOfClockMs(kernel), abs(aheadMs) <= SystemTime.maximumStepMs,
            reaction.now >= nextQuestion
        else { return }
        nextQuestion = reaction.now.advanced(milliseconds: SystemTime.askEveryMs)
        agreeing = []
        for peer in kernel.cluster.mesh.linkedPeers { send(to: peer, isQuestion: true, &kernel, &reaction) }
    }

    private func send(to peer: ReplicaID, isQuestion: Bool, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        let wallMs = UInt64(clamping: systemOffsetMs(kernel) + Int64(reaction.now.milliseconds))
        kernel.send(.systemTime, to: peer, &reaction) {
            $0.append(isQuestion ? 1 : 0)
            $0.append(varint: wallMs)
        }
    }

    mutating func receive(_ bytes: RawSpan, from peer: ReplicaID, _ kernel: inout Kernel, _ reaction: inout Reaction)
        throws(DecodeError)
    {
        var cursor = ByteCursor(bytes)
        let (isQuestion, wallMs) = (try cursor.u8(bytes) == 1, try cursor.varint(bytes))
        if isQuestion { send(to: peer, isQuestion: false, &kernel, &reaction) }
        let differenceMs = Int64(min(wallMs, 1 << 48)) - Int64(reaction.now.milliseconds) - systemOffsetMs(kernel)
        guard let aheadMs = aheadOfClockMs(kernel), abs(aheadMs) <= SystemTime.maximumStepMs,
            differenceMs.magnitude <= kernel.settings.replication.maxSkewMs
        else { return }
        self.agreeing.insert(peer)
        let agreeing = self.agreeing.union([kernel.replica])
        guard kernel.majority(of: { agreeing.contains($0.replica) }).isHere else { return }
        kernel.cluster.adoptSystemTime(
            offsetMs: systemOffsetMs(kernel), now: reaction.now, into: &kernel.clusterEffects)
        reaction.log(.warning, "the system time of most machines was set by \(aheadMs) ms; following it")
    }

    func warning(_ kernel: borrowing Kernel) -> HealthWarning? {
        guard let aheadMs = aheadOfClockMs(kernel) else { return nil }
        let difference = "\(abs(aheadMs) / 1_000) s \(aheadMs > 0 ? "ahead of" : "behind")"
        return HealthWarning(
            .systemTime, tenant: kernel.settings.tenant,
            "the system time is \(difference) the clock of this node; if it is wrong, correct it. If it is right, "
                + "correct the other machines too, and then restart each node that still has this warning")
    }
}
