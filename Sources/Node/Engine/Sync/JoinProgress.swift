import CRDT
import Gossip
import JSON

/// The timers and copy sources of a node that is not a voter yet (`Admission`).
struct JoinProgress: Sendable {
    /// How long a node that has the state waits for links to the other alive members, in dial intervals.
    static let linkIntervals: UInt64 = 3

    /// How long a node that was restored without peers listens for some, in announce intervals.
    static let listeningIntervals: UInt64 = 3
    /// How long a node looks for its cluster before it warns. Nodes that start together take a moment to found one.
    static let warningDelayMs: UInt64 = 3_000

    /// When such a node becomes the only voter, unless a member has called; nil for any other node.
    private var aloneAt: Instant?
    /// The end of the wait for links; nil if the node does not wait.
    private(set) var linksUntil: Instant?
    private var hasWarned = false

    /// Handles a new link. If a provisional voter's first peer already has the state, the cluster exists, so the node joins it.
    mutating func noteLink(to peer: ReplicaID, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        if exchange(&kernel.conditions.isProvisional, with: false), kernel.cluster.isLinkedToMember {
            aloneAt = nil
            reaction.log(.warning, "the cluster has existed before this node started; this node joins it")
            kernel.cluster.handle(
                .declare(.joining, isImpaired: true), RawSpan(), now: reaction.now, into: &kernel.clusterEffects,
                &reaction.bytes)
        }
        guard !kernel.admission.isComplete, let member = kernel.cluster.membership.member(peer) else { return }
        if member.isDurable, member.admission.hasState { kernel.conditions.historySources.insert(peer) }
    }

    mutating func nextAdmission(
        _ history: inout History, _ blobs: BlobStore, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> Admission {
        let now = reaction.now
        switch kernel.admission {
        case .founding, .joining:
            guard !kernel.conditions.isMerging else { return kernel.admission }
            guard !kernel.conditions.recovery.isUnderWay else {
                redialNewMember(&kernel, &reaction)
                return kernel.admission
            }
            if kernel.cluster.isLinkedToMember { self.aloneAt = nil }
            if let aloneAt = self.aloneAt { return now < aloneAt ? .founding : .voter }
            if kernel.cluster.hasMergedWithMember {
                linksUntil = now.advanced(
                    milliseconds: JoinProgress.linkIntervals * kernel.settings.profile.dialIntervalMs)
                history.restartCopying()
                return .copying(percent: 0)
            }
            redialNewMember(&kernel, &reaction)
            let isOverdue = now >= kernel.settledAt.advanced(milliseconds: JoinProgress.warningDelayMs)
            if isOverdue, !kernel.cluster.isLinkedToMember, !exchange(&hasWarned, with: true) {
                reaction.log(.warning, kernel.joiningProblem.reason)
            }
            guard Founder.isReadyToFound(at: now, kernel) else { return .joining }
            guard kernel.cluster.isChosenFounder else { return .founding }
            // The first founder may have been lost before this node learned the cluster's version.
            if kernel.settings.hosts == nil, kernel.cluster.log.everKnown.entries.isEmpty,
                let newest = Founder.newestCommonVersion(kernel)
            {
                kernel.adopt(version: newest, &reaction)
            }
            return .voter
        case .copying(let percent):
            if let until = linksUntil, now >= until || kernel.cluster.hasMetAlive { linksUntil = nil }
            guard hasAllData(history, blobs, kernel) else {
                return .copying(percent: max(percent, copiedPercent(history)))
            }
            if !history.missing(kernel).isEmpty, history.archive != nil,
                !kernel.conditions.historySources.allSatisfy(kernel.cluster.roster.contains)
            {
                reaction.log(
                    .error,
                    "a member was replaced or removed while this node copied its history; \(history.missing(kernel).count) old "
                        + "entries, which may include pending events, are lost unless its disk or a backup returns")
            }
            self = JoinProgress()
            (kernel.conditions.isProvisional, kernel.conditions.historySources) = (false, [])
            return .pending
        // The members that complete its majority may have been away while it copied, and have data that the others lack.
        case .pending where !hasAllData(history, blobs, kernel): return .pending
        case .pending:
            warnOfLostMajority(kernel, &reaction)
            return needsNoAdmission(kernel) || kernel.cluster.isAdmitted(mayFound: now >= kernel.settledAt)
                ? .voter : .pending
        case .voter: return .voter
        }
    }

    /// Tells the operator once that this node cannot become a voter by waiting.
    private mutating func warnOfLostMajority(_ kernel: borrowing Kernel, _ reaction: inout Reaction) {
        guard !hasWarned, kernel.cluster.hasTableOfMember, kernel.cluster.roster.hasLostMajority else { return }
        hasWarned = true
        reaction.log(.warning, Majority.lostAdvice)
    }

    /// Renews the link to a peer that has received the state since its handshake, if no link leads to a member.
    private func redialNewMember(_ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard !kernel.cluster.isLinkedToMember, let link = kernel.cluster.linkToNewMember else { return }
        // Dial again at once. After the usual delay, this node would serve for a while without that link.
        let address = kernel.cluster.mesh.peer(on: link).flatMap { kernel.cluster.membership.member($0)?.gossip }
        kernel.close(link, &reaction)
        kernel.cluster.call(
            address.map { [$0] } ?? [], now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        kernel.forward(&reaction)
    }

    /// Whether this core has its host's vote, or an operator has removed every member that could admit it.
    private func needsNoAdmission(_ kernel: borrowing Kernel) -> Bool {
        kernel.settings.inheritsVote
            || !kernel.cluster.removed.isEmpty && kernel.cluster.roster.members.map(\.replica) == [kernel.replica]
    }

    /// Whether this node has copied the log entries and the history of the reachable members.
    func hasAllData(_ history: History, _ blobs: BlobStore, _ kernel: borrowing Kernel) -> Bool {
        linksUntil == nil && !kernel.conditions.isMerging && kernel.cluster.replication.hasReadHandshakes != false
            && history.archive?.copying.isComplete != false && hasCopiedBlobs(blobs, kernel)
    }

    /// A blob that the linked peers lack is given up only if no other source of this node's history may have it.
    private func hasCopiedBlobs(_ blobs: BlobStore, _ kernel: borrowing Kernel) -> Bool {
        blobs.table.missingCount == 0
            || !blobs.isBehind && !kernel.awaitsHistory(besides: Set(kernel.cluster.mesh.linkedPeers))
    }

    /// The share of the missing history that is copied, in steps of 5, since each change is gossiped.
    private func copiedPercent(_ history: History) -> UInt8 {
        guard let copying = history.archive?.copying, copying.copied > 0 else { return 0 }
        return UInt8(min(19, 20 * copying.copied / (copying.copied + copying.missing)) * 5)
    }

    /// Call it when a node that was restored without peers starts.
    mutating func listenForMembers(now: Instant, _ kernel: borrowing Kernel) {
        aloneAt = now.advanced(
            milliseconds: JoinProgress.listeningIntervals * kernel.settings.profile.announceIntervalMs)
    }
}
