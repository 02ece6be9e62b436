import CRDT
import Gossip
import JSON

/// The cluster as this node sees it: its members, the coordinator of each key, and frames to peers.
package struct ClusterState: ~Copyable, EngineView {
    let scope: Transaction.Scope

    // MARK: - This node

    /// This node's id as a member.
    package var me: ReplicaID { engine.kernel.replica }

    /// The log that this node writes. Each start of a node begins another one.
    package var myLog: ReplicaID { logs.me }

    /// When this process started.
    package var nodeStartedAt: Instant { engine.kernel.startedAt }

    /// When this node last started, or resumed after it was suspended.
    package var awakeSince: Instant { engine.kernel.awakeSince }

    /// Whether this node's mode allows an activity (`NodeMode`). It is for the requests of clients and peers. Background
    /// work never asks: the core runs it only when it is allowed (`BackgroundWork`).
    package func allows(_ activity: NodeMode.Activity) -> Bool { engine.kernel.allows(activity) }

    /// For `Reconciler`, which the core runs.
    package var backgroundLevel: BackgroundLevel { engine.kernel.backgroundLevel }

    /// Refuse a request in a mode that forbids it. The core checks these for routes.
    package func checkReadable() throws(NodeError) { try engine.kernel.checkReadable() }
    package func checkWritable() throws(NodeError) { try engine.kernel.checkWritable() }
    /// For new content that does not arrive in a request or a command, whose writes check this by themselves.
    package func checkDiskSpace() throws(NodeError) { try engine.kernel.checkDiskSpace() }
    /// For the progress of work, whose writes are exempt from `checkDiskSpace`.
    package func checkRoomForWork() throws(NodeError) { try engine.kernel.checkRoomForWork() }

    package var pubSubAddress: String { engine.kernel.pubSubAddress }

    /// Set while the work of a restored backup has yet to be paused. The node decides nothing until `finishPausingWork`.
    package var restoredWork: RestoredWork? { engine.kernel.settings.restoredWork }
    package mutating func finishPausingWork() { engine.kernel.settings.restoredWork = nil }

    /// Whether every node knows a feature, so that it may be used.
    package func has(_ feature: ClusterFeature) -> Bool { engine.kernel.cluster.version.active >= feature.version }

    /// Throws 409 until every node knows a feature. `subject` is the singular subject of the message, such as
    /// "importing events".
    package func require(_ feature: ClusterFeature, for subject: String) throws(NodeError) {
        guard !has(feature) else { return }
        throw .conflict("\(subject) needs cluster version \(feature.version)")
            .because(.upgradeUnfinished, advice: "upgrade all nodes, and run `hypha upgrade finish`")
    }

    // MARK: - Members

    /// All members that this node knows, including itself and absent ones.
    package var members: [Member] { engine.kernel.cluster.membership.members }

    package func member(_ node: ReplicaID) -> Member? { engine.kernel.cluster.membership.member(node) }

    /// The name of a node, or its id if no member has it.
    package func name(of node: ReplicaID) -> String { engine.kernel.shownName(node) }

    /// The node that writes a log.
    package func node(of log: ReplicaID) -> ReplicaID { logs.node(of: log) }

    /// Whether a node is a member that is alive or suspect.
    package func isPresent(_ node: ReplicaID) -> Bool { engine.kernel.isPresent(node) }

    /// Whether a node may still serve clients although it is not present. A dead member may only be cut off. One that
    /// has left in order has closed its connections, and one that was replaced or removed is no longer on the roster.
    package func mayBeCutOff(_ node: ReplicaID) -> Bool {
        !isPresent(node) && engine.kernel.awayMembers.contains { $0.replica == node && $0.state != .left }
    }

    /// Whether an operator has removed a node from the cluster.
    package func isRemoved(_ node: ReplicaID) -> Bool { engine.kernel.cluster.removed.contains(node) }

    /// This node and the members that are present.
    package var presentNodes: Set<ReplicaID> { engine.kernel.cluster.membership.presentNodes }

    /// The peers to which this node has a link, in order.
    package var linkedPeers: [ReplicaID] { engine.kernel.cluster.mesh.linkedPeers }

    /// Increases whenever a member changes.
    package var memberChangeCount: Int { engine.kernel.cluster.memberChanges }

    /// Whether a member is suspect or dead, and was not removed.
    package var isMemberMissing: Bool {
        engine.kernel.cluster.membership.members.contains {
            $0.state != .alive && $0.state != .left && !isRemoved($0.replica)
        }
    }

    /// Whether all members of the roster are alive. Unlike `isMemberMissing`, it also considers members that have left with
    /// their disk, or have been dead for longer than `--forget-after`. Those may be running behind a partition.
    package var isWholeRosterAlive: Bool { !isMemberMissing && engine.kernel.awayMembers.isEmpty }

    /// The other nodes on the roster that have a disk, including absent ones, in order.
    package var durablePeers: [ReplicaID] {
        engine.kernel.cluster.roster.members.filter { $0.isDurable && $0.replica != me }.map(\.replica).sorted()
    }

    /// Throws 503 if this node is joining, and so lacks the cluster's state.
    package func checkJoined() throws(NodeError) { try engine.kernel.checkJoined() }

    /// The nodes that can coordinate work.
    package struct Availability {
        /// Reachable nodes that are neither impaired nor leaving. If there is none and this node's disk is full, all
        /// reachable ones, because finishing work is a way to free space.
        package let available: Set<ReplicaID>
        package let roster: Set<ReplicaID>
        /// Whether the reachable nodes, impaired or not, are a majority.
        package let hasMajority: Bool
    }

    package var availability: Availability {
        // A member that was declared dead counts as reachable if it has a link, because the link can open before the
        // gossip that it is alive arrives.
        let (linked, members) = (Set(engine.kernel.cluster.mesh.linkedPeers), engine.kernel.cluster.membership.members)
        let reachable = Set(
            members.filter { $0.isPresent || $0.state == .dead && linked.contains($0.replica) }.map(\.replica) + [me])
        let unfit = members.filter(\.isImpaired).map(\.replica) + (engine.kernel.isLeaving ? [me] : [])
        let fit = reachable.subtracting(unfit)
        let isLastResort = fit.isEmpty && engine.kernel.diskLevel != .ample && engine.problem == .diskFull
        return Availability(
            available: isLastResort ? reachable : fit, roster: Set(engine.kernel.cluster.roster.members.map(\.replica)),
            hasMajority: engine.kernel.majority { reachable.contains($0.replica) }.isHere)
    }

    /// Whether a majority is reachable, and this node has applied the entries that its peers had when their links opened.
    /// False if it knows of present members but has no link yet.
    package var isCaughtUpWithMajority: Bool {
        let isAlone = engine.kernel.cluster.membership.presentCount == 1
        return (engine.kernel.cluster.replication.hasReadHandshakes ?? isAlone) && availability.hasMajority
    }

    /// Whether a node is absent, all its logs have ended, and retention has dropped all their entries.
    package func isAbsentWithoutEntries(_ node: ReplicaID) -> Bool {
        node != me && !isPresent(node) && logs.allLogs(of: node).allSatisfy(logs.isFreed)
    }

    /// Decides who inherits the shares of a counter whose holders have left the roster. Returns those holders (possibly
    /// none) and the one member that inherits from them, or nil if no inheritance is possible now. A node that is
    /// merely absent keeps its share.
    ///
    /// - Parameter needsRemoval: If true, a holder must have been removed by an operator; being replaced is not enough.
    package func succession(
        of holders: [ReplicaID], in document: String, needsRemoval: @autoclosure () -> Bool
    ) -> (gone: [ReplicaID], heir: ReplicaID)? {
        let removed = engine.kernel.cluster.removed
        var gone = holders.filter { node in
            node != me && (removed.contains(node) || !isPresent(node) && logs.hasEnded(node: node))
        }
        // A node restored from a backup inherits nothing until it has rejoined its cluster, because it does not know
        // how much of the shares was spent since the backup.
        guard !gone.isEmpty, !engine.kernel.isAwaitingJoin else { return nil }
        let (roster, needsRemoval) = (engine.kernel.cluster.roster, needsRemoval())
        gone.removeAll {
            let lacksRemoval = needsRemoval && !removed.contains($0)
            return roster.contains($0) || lacksRemoval || !knowsAllWrites(outside: roster)
        }
        // Choose the heir by rendezvous hashing over the roster. The coordinator would be unsafe: it depends on the
        // health of members, on which two nodes may briefly disagree.
        let hash = XXH64.hash(Array(document.utf8).span.bytes)
        let heirs = roster.members.map { (XXH64.avalanche(hash ^ $0.replica.rawValue), $0.replica) }
        return heirs.max(by: <).map { (gone, $0.1) }
    }

    /// Whether entries of a member that has left without a disk may still be on their way. The news that it has left can
    /// overtake them, and it may have spent any share that it had inherited.
    private var awaitsLastEntries: Bool {
        guard let until = engine.kernel.cluster.drainingUntil else { return false }
        return reaction.now < until
            || engine.kernel.cluster.mesh.linkedPeers.contains {
                member($0).map { $0.state == .left && !$0.isDurable } ?? false
            }
    }

    /// Whether this node has every write of the nodes that have left the roster: all members are present, and none has
    /// applied more of them.
    ///
    /// The members' version vectors omit logs that have ended, so comparing vectors could miss the last entries of such
    /// a log. This node must therefore also have applied everything that its peers had when their links opened.
    private func knowsAllWrites(outside roster: Roster) -> Bool {
        guard engine.kernel.cluster.replication.hasReadHandshakes != false, !awaitsLastEntries else { return false }
        return roster.members.allSatisfy { member in
            guard member.replica != me else { return true }
            guard member.isPresent, let vector = engine.kernel.cluster.replication.vector(of: member.replica) else {
                return false
            }
            return vector.entries.allSatisfy {
                logs.hasRead($0.replica, $0.sequence)
                    || roster.contains(logs.node(of: $0.replica))
            }
        }
    }

    // MARK: - Partitions

    /// Whether a member may be serving clients on the other side of a partition: it was declared dead, was not removed,
    /// and this node has not caught up with its writes since.
    package var mayBePartitioned: Bool {
        engine.partitions.isWatching
            || engine.kernel.cluster.membership.absentMembers.contains {
                $0.state == .dead && engine.kernel.cluster.roster.contains($0.replica)
            }
    }

    /// The start of the partition whose conflicts are being collected, in milliseconds since the Unix epoch.
    package var partitionedSinceMs: UInt64? { engine.partitions.sinceMs }

    /// Adds a conflict to the report that is published when the current partition has healed.
    package mutating func noteConflict(_ conflict: Conflict) { engine.partitions.noteConflict(conflict) }

    /// Tells a writer that its write has lost, unless another node does that or has done it.
    package mutating func report(_ write: LostWrite) {
        if LostWrites.reports(write.stamp, engine.kernel) { engine.lostWrites.add(write) }
    }

    /// Delays the report of a heal, if there is one, while a service reads the details of a document from a blob.
    package func beginExamination(of document: String) {
        engine.partitions.beginExamination(of: document)
    }

    /// Whether the report waits for a document. Its service must read its details, even if they have moved again.
    package func awaitsExamination(of document: String) -> Bool { engine.partitions.unexamined.contains(document) }

    /// Ends that wait, and returns whether there was one. The report is incomplete unless the details were read.
    @discardableResult
    package func endExamination(of document: String, wasRead: Bool) -> Bool {
        engine.partitions.endExamination(of: document, wasRead: wasRead)
    }

    // MARK: - Coordinators

    /// The node that makes exclusive decisions for a key: the preferred node, or the writer of the preferred log, while
    /// that is present and healthy. Otherwise all nodes that see the same members choose the same one. It is this
    /// node only once the previous coordinator has handed over.
    package func coordinator(of key: String, preferred: ReplicaID?) -> ReplicaID {
        engine.handover.coordinator(of: Array(key.utf8), preferred: preferred, engine.kernel)
    }

    /// The names of the documents that services must not process because they have crashed nodes, sorted. The
    /// `Quarantine` service sets them.
    package var quarantined: [Name] {
        get { engine.kernel.quarantined.map { Name(bytes: $0) }.sorted() }
        set { engine.kernel.quarantined = Set(newValue.map(\.bytes)) }
    }

    /// Whether services must not process a document, because doing so has crashed a node.
    package func isQuarantined(_ kind: DocumentKind, _ key: Name) -> Bool {
        !engine.kernel.quarantined.isEmpty && engine.kernel.quarantined.contains(Array(kind.name(key).utf8))
    }

    /// The quorum according to the failure detector, which may be out of date.
    package var majority: Majority { engine.kernel.majority }

    /// The quorum for a decision that requires a majority. Only members that have granted this node the `MajorityLease`
    /// count as reachable.
    ///
    /// Two nodes that have each created a `document` both take themselves for its coordinator, and both can have the lease.
    /// So no member counts until a majority has stored the creation that this node knows; `Occurrence.creationStored` follows.
    /// From then on, a node with an earlier creation learns of this one before it can confirm anything (`Quorum.majority`).
    /// This is the first phase of Paxos, with the creation as the ballot.
    package mutating func leasedMajority(for document: DocumentID? = nil) -> Majority {
        engine.lease.leasedMajority(for: document, &engine.peerWaits, &engine.kernel, &reaction)
    }

    /// Since when this node has held the `MajorityLease` without a break, in milliseconds since the Unix epoch.
    package var leasedSinceMs: UInt64 { engine.lease.heldSinceMs }

    // MARK: - Waiting for peers

    /// Whether a quorum has stored the current value of a field. If not, the peers are asked to report it at once.
    ///
    /// Ask for a majority only with the lease (`leasedMajority`); `Occurrence.stored` follows. For a peer, ask again in
    /// a route's `confirm`.
    package mutating func isStored(_ field: String, of kind: DocumentKind, _ key: Name, by quorum: Quorum) -> Bool {
        engine.peerWaits.isStored(field, of: kind, key, by: quorum, &engine.kernel, &reaction)
    }

    /// The same for the write with a stamp, which this node has applied. Ask again in a route's `confirm`.
    package mutating func isStoredByMajority(_ stamp: HybridTimestamp) -> Bool {
        engine.peerWaits.isStored(stamp, by: .majority, otherwise: .peerResponded, &engine.kernel, &reaction)
    }

    /// How long a request waits for the writes of a peer, in milliseconds.
    package static let patienceMs = PeerWaits.patienceMs

    /// Whether a linked peer may have written something before `time` that this node has yet to apply. If so, the peers
    /// are asked for their last entries, and `WaitKey.peers` follows. Handlers use `Response.catchUp`.
    package mutating func awaitsPeers(before time: Instant) -> Bool {
        linkedPeers.count { engine.peerWaits.awaitsWrites(of: $0, before: time, &engine.kernel, &reaction) } > 0
    }

    /// The linked peers for which `awaitsPeers` has stopped waiting.
    package func unreadPeers(before time: Instant) -> [ReplicaID] {
        linkedPeers.filter { !engine.peerWaits.hasRead($0, until: time) }
    }

    // MARK: - Stamps

    /// The time on the hybrid logical clock, in milliseconds. It can be ahead of the wall clock.
    package var stampMs: UInt64 { engine.kernel.cluster.stampMs(reaction.now) }

    /// A lower limit for the hybrid clock value (`HybridTimestamp.time`) of this node's next write.
    package var earliestStampTime: UInt64 {
        max((engine.kernel.nowMs(reaction) + engine.kernel.cluster.leadMs) << 16, engine.kernel.cluster.hybrid.last)
    }

    /// A stamp that no other node or call gets, for names that must be unique and ordered by time.
    package mutating func uniqueStamp() -> HybridTimestamp { engine.kernel.nextStamp(now: reaction.now) }

    /// Whether this node has found that its wall clock is far ahead of its peers' clocks.
    package var isClockFarAhead: Bool { engine.kernel.cluster.isClockFarAhead }

    // MARK: - Deleting by age

    /// Nil if this node's mode lets it delete by age. Otherwise the time at which to check again, in milliseconds since
    /// the Unix epoch.
    package var clockDoubtMs: UInt64? {
        engine.kernel.allows(.deleteByAge) ? nil : engine.kernel.nowMs(reaction) + 10_000
    }

    /// The point up to which all members of the roster have applied all writes. Data from before it can be deleted
    /// safely.
    package struct Stability {
        /// Every member has applied all writes up to this time on the hybrid logical clock, in milliseconds.
        package let settledMs: UInt64
        /// Whether a long-absent member keeps `settledMs` from advancing.
        package let awaitsAbsent: Bool
        /// How many bytes of data may be retained only for the sake of absent members.
        package let bytesForAbsent: Int
    }

    package var stability: Stability {
        Stability(
            settledMs: engine.kernel.cluster.settledMs, awaitsAbsent: engine.kernel.cluster.awaitsAbsent,
            bytesForAbsent: engine.kernel.bytesForAbsent)
    }

    /// Whether the roster has no other node.
    package var isOnlyMember: Bool { engine.kernel.cluster.roster.members.allSatisfy { $0.replica == me } }

    /// Whether this node has applied all writes up to a stamp, including those of absent members.
    package func hasAllWrites(through stamp: HybridTimestamp) -> Bool {
        stamp.time <= engine.kernel.cluster.completeTime
    }

    /// Whether this node has applied a write, even if its log has ended.
    package func hasApplied(_ stamp: HybridTimestamp) -> Bool { logs.hasApplied(stamp) }

    /// Deletes a finished task, vote or execution. If an absent member has not seen it finish,
    /// `NodeCounters.compactedEarly` records that.
    ///
    /// The deletion takes effect right after the document's last write, so it spares a document of the same name that a
    /// partitioned node has created since. If some member may lack that write, the deletion takes effect now instead:
    /// that member may still be doing the work, and its fields would otherwise stay in memory without a document.
    @discardableResult
    package mutating func forgetFinished(_ document: String) throws(NodeError) -> HybridTimestamp {
        let last: HybridTimestamp? = engine.kernel.documents.fields(of: document).map(\.stamp).max()
        let isSettled = (last?.milliseconds ?? 0) <= engine.kernel.cluster.settledMs
        let isEarly = engine.kernel.cluster.awaitsAbsent && !isSettled
        var change = DocumentMap.Change.remove
        if isSettled, let last, let created = engine.kernel.documents.created(document) {
            change = .expireDocument(written: max(last, created))
        }
        let stamp = try engine.put(document, [change], &reaction)
        if isEarly { engine.kernel.counters.compactedEarly += 1 }
        return stamp
    }

    // MARK: - Keys and tenants

    /// Whether this node has been away for so long that it may not know yet that a token was revoked.
    package var mayLackRevocations: Bool { engine.kernel.mayLackRevocations }

    /// The cluster's keys; nil if it has none.
    package var keyRing: KeyRing? { engine.kernel.cluster.secrets?.authorizingRing }

    /// The cut-off of the latest revocation of the cluster key; nil if there was none, or this node has no keyset yet.
    package var tokenCutoff: TokenCutoff? { engine.kernel.cluster.secrets?.ring.keyset?.cutoff }

    /// Replaces the keys that this node trusts from one source, and returns the previous ones.
    package mutating func trust(_ signers: Set<String>, from source: SignerSource) -> Set<String> {
        engine.kernel.settings.signers.updateValue(signers, forKey: source) ?? []
    }

    /// Notifies the server of the tenants for which it must run a core.
    package mutating func serve(_ tenants: [TenantIdentity]) { reaction.effects.append(.tenants(tenants)) }

    // MARK: - Frames

    /// Sends a frame to the same service at a peer, which receives it as `Occurrence.frame`. Frames are neither stored
    /// nor retransmitted. Returns false if the peer is unreachable.
    @discardableResult
    package mutating func send(_ type: Frame.FrameType, to peer: ReplicaID, _ body: (inout [UInt8]) -> Void) -> Bool {
        engine.kernel.send(type, to: peer, &reaction, body)
    }

    /// Sends a frame to the same service at all linked peers. A service that broadcasts changes of its soft state
    /// sends the whole state to a peer on `Occurrence.linked`.
    package mutating func broadcast(_ type: Frame.FrameType, _ body: [UInt8]) {
        engine.kernel.broadcast(type, body, &reaction)
    }

    /// The bytes that wait to be sent to a peer.
    package func unsentBytes(to peer: ReplicaID) -> Int { engine.kernel.cluster.unsentBytes(to: peer) }

    /// Closes the link to a peer that has sent a malformed frame.
    package mutating func closeLink(to peer: ReplicaID, _ reason: String) {
        engine.kernel.closeLink(to: peer, reason, &reaction)
    }
}
