import CRDT
import Gossip
import JSON

/// The cluster as this node sees it: its members, the coordinator of each key, and frames to peers.
package struct ClusterState: ~Copyable, EngineView {
    let scope: Transaction.Scope

    // MARK: - This node

    /// This node's id as a member.
    package var me: ReplicaID { engine.replica }

    /// The log that this node writes. Each start of a node begins another one.
    package var myLog: ReplicaID { engine.cluster.log.me }

    /// When this process started.
    package var nodeStartedAt: Instant { engine.startedAt }

    /// When this node last started, or resumed after it was suspended.
    package var awakeSince: Instant { engine.awakeSince }

    /// Whether this node lacks state that its peers have, and must not show its own.
    package var isCatchingUp: Bool { engine.isCatchingUp }

    /// Whether this node has been away, and may still lack the entries written meanwhile.
    package var isStale: Bool { engine.isStale }

    /// Whether this node is leaving the cluster.
    package var isLeaving: Bool { engine.isLeaving }

    /// Whether the disk is so far behind that optional writes should wait.
    package var isDiskBehind: Bool { engine.journal?.takesMore == false }

    /// Whether this node is up to date, is not leaving, and has room in its journal.
    package var canServe: Bool { engine.canServe }

    /// Whether this node may make decisions now. It must not while it is catching up, stale, unable to write, leaving
    /// or in safe mode.
    package var canDecide: Bool { engine.canDecide }

    /// Refuses writes while the node leaves, merges a snapshot, or has a full disk. The core checks this for routes.
    package func checkWritable() throws(NodeError) { try engine.checkWritable() }

    // MARK: - Members

    /// All members that this node knows, including itself and absent ones.
    package var members: [Member] { engine.cluster.membership.members }

    package func member(_ node: ReplicaID) -> Member? { engine.cluster.membership.member(node) }

    /// The name of a node, or its id if no member has it.
    package func name(of node: ReplicaID) -> String { engine.shownName(node) }

    /// The node that writes a log.
    package func node(of log: ReplicaID) -> ReplicaID { engine.cluster.log.node(of: log) }

    /// Whether a node is a member that is alive or suspect.
    package func isPresent(_ node: ReplicaID) -> Bool { engine.isPresent(node) }

    /// This node and the members that are present.
    package var presentNodes: Set<ReplicaID> { Set(members.filter(\.isPresent).map(\.replica)).union([me]) }

    /// The peers to which this node has a link, in order.
    package var linkedPeers: [ReplicaID] { engine.cluster.mesh.linkedPeers }

    package var memberTally: (alive: Int, all: Int) {
        (engine.cluster.membership.aliveCount, engine.cluster.membership.members.count)
    }

    /// Increases whenever a member changes.
    package var memberChangeCount: Int { engine.cluster.memberChanges }

    /// Whether a member is suspect or dead.
    package var isMemberMissing: Bool {
        engine.cluster.membership.members.contains { $0.state != .alive && $0.state != .left }
    }

    /// The number of members that count towards a majority.
    package var voterCount: Int { engine.cluster.roster.electorate.count }

    /// The nodes that can coordinate work.
    package struct Availability {
        /// Reachable nodes that are neither impaired nor leaving.
        package let available: Set<ReplicaID>
        package let roster: Set<ReplicaID>
        /// Whether the reachable nodes, impaired or not, are a majority.
        package let hasMajority: Bool
    }

    package var availability: Availability {
        // A link to a member that was declared dead can open before the gossip that it is alive arrives.
        let (linked, members) = (Set(engine.cluster.mesh.linkedPeers), engine.cluster.membership.members)
        let reachable = Set(
            members.filter { $0.isPresent || $0.state == .dead && linked.contains($0.replica) }.map(\.replica) + [me])
        let unfit = members.filter(\.isImpaired).map(\.replica) + (engine.isLeaving ? [me] : [])
        return Availability(
            available: reachable.subtracting(unfit), roster: Set(engine.cluster.roster.members.map(\.replica)),
            hasMajority: engine.majority { reachable.contains($0.replica) }.isHere)
    }

    /// Whether a node is absent, and none of the entries of its logs is held.
    package func isAbsentWithoutEntries(_ node: ReplicaID) -> Bool {
        node != me && !isPresent(node) && engine.cluster.log.allLogs(of: node).allSatisfy(engine.cluster.log.isFreed)
    }

    /// The holders of shares in a document that have left the roster, and the one member that inherits their shares;
    /// nil if there are none. A node that is only absent keeps its share.
    ///
    /// - Parameter needsRemoval: Only an operator's removal counts, not the replacement of a node.
    package func succession(
        of holders: [ReplicaID], in document: String, needsRemoval: @autoclosure () -> Bool
    ) -> (gone: [ReplicaID], heir: ReplicaID)? {
        let removed = engine.cluster.removed
        var gone = holders.filter { node in
            node != me && (removed.contains(node) || !isPresent(node) && engine.cluster.log.hasEnded(node: node))
        }
        // Until a restored node meets its cluster, it misses the spending since the backup.
        guard !gone.isEmpty, !engine.isAwaitingJoin else { return nil }
        let (roster, needsRemoval) = (engine.cluster.roster, needsRemoval())
        gone.removeAll { roster.contains($0) || needsRemoval && !removed.contains($0) || !knowsAll(of: $0, roster) }
        // Not the coordinator: that changes with the health of members, which two nodes may see differently for a
        // moment.
        let hash = XXH64.hash(Array(document.utf8).span.bytes)
        let heirs = roster.members.map { (XXH64.avalanche(hash ^ $0.replica.rawValue), $0.replica) }
        return heirs.max(by: <).map { (gone, $0.1) }
    }

    /// Whether no member can hold an unread write of a node that has left the roster: all are present, and have read no
    /// more.
    ///
    /// Vectors omit retired logs. An unread retirement was written before the link opened, so the handshakes cover
    /// those.
    private func knowsAll(of node: ReplicaID, _ roster: Roster) -> Bool {
        guard engine.cluster.replication.hasReadHandshakes != false else { return false }
        let isSettled = engine.cluster.replication.isRelaying && engine.cluster.replication.isReadByEverybody(node)
        return roster.members.allSatisfy { member in
            guard member.replica != me else { return true }
            if isSettled { return member.isPresent }
            guard member.isPresent, let vector = engine.cluster.replication.vector(of: member.replica) else {
                return false
            }
            return vector.entries.allSatisfy {
                engine.cluster.log.hasRead($0.replica, $0.sequence)
                    || roster.contains(engine.cluster.log.node(of: $0.replica))
            }
        }
    }

    // MARK: - Partitions

    /// Whether a member may be serving clients without this node knowing: it was lost, and has been neither removed nor
    /// read since.
    package var mayBePartitioned: Bool {
        engine.partitions.isWatching
            || engine.cluster.membership.absentMembers.contains {
                $0.state == .dead && engine.cluster.roster.contains($0.replica)
            }
    }

    /// The start of the partition whose conflicts are being collected, in milliseconds since the Unix epoch.
    package var partitionedSinceMs: UInt64? { engine.partitions.sinceMs }

    /// Adds a conflict to the report of the current heal.
    package mutating func noteConflict(_ conflict: Conflict) { engine.noteConflict(conflict) }

    // MARK: - Coordinators

    /// The node that decides about a key: the preferred node, or the writer of the preferred log, while that is present
    /// and healthy. Otherwise all nodes that see the same members choose the same one.
    package func coordinator(of key: String, preferred: ReplicaID?) -> ReplicaID {
        engine.coordinator(of: Array(key.utf8), preferred: preferred)
    }

    /// The names of the documents about which no service may decide, in order. The service `Quarantine` sets them.
    package var quarantined: [Name] {
        get { engine.quarantined.map { Name(bytes: $0) }.sorted() }
        set { engine.quarantined = Set(newValue.map(\.bytes)) }
    }

    /// Whether no service may decide about a document, because doing so has crashed a node.
    package func isQuarantined(_ kind: DocumentKind, _ key: Name) -> Bool {
        !engine.quarantined.isEmpty && engine.quarantined.contains(Array(kind.name(key).utf8))
    }

    /// The majority for a strict decision, which counts only members that have granted this node the lease.
    package mutating func leasedMajority() -> Majority { engine.leasedMajority(at: reaction.now) }

    /// Whether a majority has stored the current value of a field. If not, the peers are asked to report it at once,
    /// and `Occurrence.stored` follows. Call it only with the lease (`leasedMajority`).
    package mutating func isStoredByMajority(_ field: String, of kind: DocumentKind, _ key: Name) -> Bool {
        engine.isStoredByMajority(field, of: kind, key, &reaction)
    }

    // MARK: - Stamps

    /// The time on the clock that stamps are taken from, in milliseconds. It can be ahead of the wall clock.
    package var stampMs: UInt64 { engine.cluster.stampMs(reaction.now) }

    /// A packed time that is not later than the stamp of this node's next write.
    package var earliestStampTime: UInt64 {
        max((engine.nowMs(reaction) + engine.cluster.leadMs) << 16, engine.cluster.hybrid.last)
    }

    /// A stamp that no other node or call gets, for names that must be unique and ordered by time.
    package mutating func uniqueStamp() -> HybridTimestamp { engine.nextStamp(now: reaction.now) }

    // MARK: - Deleting by age

    /// When to try again if this node's clock is in doubt, in milliseconds since the Unix epoch; nil if it is not.
    /// Deletion by age reaches every node and cannot be undone, so one wrong clock must not cause it.
    package var clockDoubtMs: UInt64? { engine.cluster.trustsClock ? nil : engine.nowMs(reaction) + 10_000 }

    /// How far all members of the roster have read.
    package struct Stability {
        /// Every member has read all writes up to this time on the stamp clock, in milliseconds.
        package let settledMs: UInt64
        /// Whether a member that has been away for long holds `settledMs` back.
        package let awaitsAbsent: Bool
        /// The memory that may be spent on waiting for absent members, in bytes.
        package let bytesForAbsent: Int
        /// In a large cluster, an idle period is settled only up to the last write.
        package let isLargeCluster: Bool
    }

    package var stability: Stability {
        Stability(
            settledMs: engine.cluster.settledMs, awaitsAbsent: engine.cluster.awaitsAbsent,
            bytesForAbsent: engine.bytesForAbsent, isLargeCluster: engine.cluster.replication.isRelaying)
    }

    /// Deletes a finished task, vote or execution, and counts it if an absent member has not read its end.
    @discardableResult
    package mutating func forgetFinished(_ document: String) throws(NodeError) -> HybridTimestamp {
        let isEarly =
            engine.cluster.awaitsAbsent && engine.documents.fields(of: document).lastStampMs > engine.cluster.settledMs
        let stamp = try engine.put(document, [.remove], &reaction)
        if isEarly { engine.counters.compactedEarly += 1 }
        return stamp
    }

    // MARK: - Keys and tenants

    /// Whether this node has been away for so long that it may not have read a revocation yet.
    package var mayLackRevocations: Bool { engine.mayLackRevocations }

    /// The cluster's keys; nil if it has none.
    package var keyRing: KeyRing? { engine.cluster.secrets?.ring }

    /// Replaces the keys that this node trusts from one source, and returns the previous ones.
    package mutating func trust(_ signers: Set<String>, from source: SignerSource) -> Set<String> {
        engine.settings.signers.updateValue(signers, forKey: source) ?? []
    }

    /// Notifies the server of the tenants for which it must run a core.
    package mutating func serve(_ tenants: [TenantIdentity]) { reaction.effects.append(.tenants(tenants)) }

    // MARK: - Frames

    /// Sends a frame to the same service at a peer, which receives it as `Occurrence.frame`. Frames are neither stored
    /// nor retransmitted. Returns false if the peer is unreachable.
    @discardableResult
    package mutating func send(_ type: Frame.FrameType, to peer: ReplicaID, _ body: (inout [UInt8]) -> Void) -> Bool {
        engine.send(type, to: peer, &reaction, body)
    }

    /// Sends all members a change of this node's state, or the whole state.
    package mutating func announce(_ type: Frame.FrameType, _ bodies: [[UInt8]], isWhole: Bool) {
        engine.announce(type, bodies, isWhole: isWhole, &reaction)
    }

    /// Whether the next `announce` of this type has to carry the whole state.
    package func isWholeDue(_ type: Frame.FrameType) -> Bool { engine.cluster.isWholeDue(type) }

    /// Sends a peer the whole state, after `Occurrence.linked`.
    package mutating func introduce(_ type: Frame.FrameType, to peer: ReplicaID, _ state: () -> [[UInt8]]) {
        engine.introduce(type, to: peer, &reaction, state)
    }

    /// The bytes that wait to be sent to a peer.
    package func unsentBytes(to peer: ReplicaID) -> Int { engine.cluster.unsentBytes(to: peer) }

    /// Closes the link to a peer that has sent a malformed frame.
    package mutating func closeLink(to peer: ReplicaID, _ reason: String) {
        engine.closeLink(to: peer, reason, &reaction)
    }
}

extension [DocumentMap.Field] {
    /// The time of the latest write on the stamp clock, in milliseconds.
    package var lastStampMs: UInt64 { map(\.stamp.milliseconds).max() ?? 0 }
}
