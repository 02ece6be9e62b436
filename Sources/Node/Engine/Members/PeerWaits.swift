import CRDT
import Gossip
import JSON

/// The nodes that must have stored a write.
package enum Quorum: Int, CaseIterable, Sendable {
    /// Any peer, as for the acknowledgement level `peer`. If this node sees no live one, its own copy has to do.
    case peer
    /// A majority of the roster. Strict decisions wait for this (`FencedDecision`). A peer counts once this node has
    /// also applied all that the peer had when it reported the write. Any two majorities overlap, so of two nodes
    /// that wait for concurrent writes, at least one sees the other's.
    case majority
}

/// The waits of services for their peers: until those have a write of this node, and until this node has theirs.
package struct PeerWaits: Sendable {
    /// How long a request waits for the writes of a peer, in milliseconds.
    static let patienceMs: UInt64 = 1_000

    struct Write: Sendable {
        /// Services get this once a majority has stored the write.
        let occurrence: Occurrence
        let entries: VersionVector
        /// For each peer that has stored it: the first version vector that showed so. Later ones may always be ahead of
        /// a busy node.
        var reports: [ReplicaID: VersionVector] = [:]
    }

    /// The writes that wait for one `Quorum`.
    ///
    /// A field identifies its write by a stamp, while peers report sequence numbers. Both increase within a log, so a
    /// write is stored once enough peers have reported the sequence number at which its log ended when the wait began.
    struct Copies: Sendable {
        /// For each log: the time of the latest stamp that is known to be stored.
        var stored: [ReplicaID: UInt64] = [:]
        /// It cannot grow without limit in a partition: only a coordinator with the lease waits for a majority, and a
        /// node that is alone waits for no peer.
        var awaited: [HybridTimestamp: Write] = [:]

        mutating func noteStored(_ stamp: HybridTimestamp) {
            stored[stamp.replica] = max(stamp.time, stored[stamp.replica] ?? 0)
            awaited[stamp] = nil
        }
    }

    /// How far this node has read a peer's log. One probe at a time serves all waiting requests.
    ///
    /// A probe is an empty frame. The response has the peer's log and its last sequence number, as varints.
    struct Reading: Sendable {
        /// This node has applied all that the peer had written at this time.
        var readUntil: Instant?
        var probe: (sentAt: Instant, response: EntryName?)?
    }

    private var copies = Quorum.allCases.map { _ in Copies() }
    private var readings: [ReplicaID: Reading] = [:]
    /// The number of reports, applied entries and changes of members when the copies were last counted.
    private var counted: UInt64?

    subscript(quorum: Quorum) -> Copies {
        get { copies[quorum.rawValue] }
        _modify { yield &copies[quorum.rawValue] }
    }

    var awaitsCopies: Bool { copies.contains { !$0.awaited.isEmpty } }

    var awaitsMajority: Bool { !self[.majority].awaited.isEmpty }

    /// Call it when the lease ends, under which the majority has confirmed its copies.
    mutating func forgetMajority() { self[.majority].stored = [:] }

    /// Has the copies counted again, although no peer has reported anything.
    mutating func recount() { counted = nil }

    /// Whether this node has applied all that a peer had written at a time.
    func hasRead(_ peer: ReplicaID, until time: Instant) -> Bool {
        readings[peer]?.readUntil.map { $0 >= time } ?? false
    }

    /// A probe may be lost with a link, and the only other copy of a write with its peer.
    mutating func noteLinkChange(to peer: ReplicaID) {
        readings[peer] = nil
        self[.peer].stored = [:]
    }

    private func hasLivePeer(_ kernel: borrowing Kernel) -> Bool {
        !kernel.conditions.arePeersStalled
            && kernel.cluster.membership.members.contains { $0.state == .alive && $0.replica != kernel.replica }
    }

    /// See `ClusterState.isStored`.
    mutating func isStored(
        _ field: String, of kind: DocumentKind, _ key: Name, by quorum: Quorum, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) -> Bool {
        guard let stamp = kernel.documents.field(field, of: kind.name(key))?.stamp else { return false }
        return isStored(stamp, by: quorum, otherwise: .stored(kind, key), &kernel, &reaction)
    }

    /// See `ClusterState.leasedMajority(for:)`.
    mutating func isCreationStored(of document: DocumentID, _ kernel: inout Kernel, _ reaction: inout Reaction) -> Bool
    {
        let (kind, key) = (document.kind, document.key)
        guard let stamp = kernel.documents.created(kind.name(key)) else { return true }
        return isStored(stamp, by: .majority, otherwise: .creationStored(kind, key), &kernel, &reaction)
    }

    mutating func isStored(
        _ stamp: HybridTimestamp, by quorum: Quorum, otherwise occurrence: Occurrence, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) -> Bool {
        if let time = self[quorum].stored[stamp.replica], time >= stamp.time { return true }
        guard self[quorum].awaited[stamp] == nil else { return false }
        var entries = VersionVector()
        entries.advance(stamp.replica, to: kernel.cluster.log.head(of: stamp.replica))
        var write = PeerWaits.Write(occurrence: occurrence, entries: entries)
        if isStored(&write, by: quorum, kernel) {
            self[quorum].noteStored(stamp)
            return true
        }
        self[quorum].awaited[stamp] = write
        kernel.cluster.requestConfirmation(
            for: entries, durableOnly: false, now: reaction.now, into: &kernel.clusterEffects, &reaction.bytes)
        kernel.forward(&reaction)
        return false
    }

    private func isStored(_ write: inout PeerWaits.Write, by quorum: Quorum, _ kernel: borrowing Kernel) -> Bool {
        let readers = kernel.cluster.replication.readers(of: write.entries).map(\.peer)
        switch quorum {
        case .peer: return !readers.isEmpty || !hasLivePeer(kernel)
        case .majority:
            for peer in readers where write.reports[peer] == nil {
                write.reports[peer] = kernel.cluster.replication.lastRead(by: peer)
            }
            let read = readers.filter { write.reports[$0].map(kernel.cluster.log.hasRead) ?? false }
            return kernel.majority { $0.replica == kernel.replica || read.contains($0.replica) }.isHere
        }
    }

    /// Ends the waits whose writes have enough copies by now.
    mutating func countCopies(_ kernel: inout Kernel) {
        let applied = self[.majority].awaited.isEmpty ? 0 : kernel.cluster.log.end
        let changes = kernel.cluster.replication.reportCount &+ UInt64(applied + kernel.cluster.memberChanges)
        guard exchange(&counted, with: changes) != changes || kernel.conditions.arePeersStalled else { return }
        for quorum in Quorum.allCases {
            var lagging: Set<ReplicaID> = []
            for (stamp, var write) in self[quorum].awaited.sorted(by: { $0.key < $1.key })
            where !lagging.contains(stamp.replica) {
                guard isStored(&write, by: quorum, kernel) else {
                    if write.reports.isEmpty { lagging.insert(stamp.replica) }
                    self[quorum].awaited[stamp] = write
                    continue
                }
                self[quorum].noteStored(stamp)
                kernel.notifications.occurrences.append(quorum == .peer ? .peerResponded : write.occurrence)
            }
        }
    }

    /// See `ClusterState.awaitsPeers`.
    mutating func awaitsWrites(
        of peer: ReplicaID, before time: Instant, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> Bool {
        var reading = readings[peer] ?? PeerWaits.Reading()
        defer { readings[peer] = reading }
        if let (sentAt, response) = reading.probe, let response,
            kernel.cluster.log.hasRead(response.log, response.sequence)
        {
            reading = PeerWaits.Reading(readUntil: sentAt)
        }
        if let readUntil = reading.readUntil, readUntil >= time { return false }
        // No request waits for a slow peer until its probe is complete.
        if let probe = reading.probe { return reaction.now.milliseconds(since: probe.sentAt) < Self.patienceMs }
        guard kernel.send(.readBarrier, to: peer, &reaction, { _ in }) else { return false }
        reading.probe = (reaction.now, nil)
        return true
    }

    mutating func receiveProbe(
        _ bytes: RawSpan, from peer: ReplicaID, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) throws(DecodeError) {
        guard !bytes.isEmpty else {
            let last = EntryName(
                log: kernel.cluster.log.me, sequence: kernel.cluster.log.head(of: kernel.cluster.log.me))
            kernel.send(.readBarrier, to: peer, &reaction) { $0.append(last) }
            return
        }
        var cursor = ByteCursor(bytes)
        let last = try cursor.entryName(bytes)
        readings[peer]?.probe?.response = last
        kernel.notifications.wakeups.append(.peers)
        kernel.notifications.occurrences.append(.peerResponded)
    }
}

// MARK: - Copies at peers

// MARK: - The writes of peers

extension WaitKey {
    /// A peer has responded to a probe (`ClusterState.awaitsPeers`).
    package static var peers: WaitKey { .condition("peers", "") }
}

extension ByteCursor {
    fileprivate mutating func entryName(_ bytes: RawSpan) throws(DecodeError) -> EntryName {
        EntryName(log: ReplicaID(try varint(bytes)), sequence: try varint(bytes))
    }
}

extension [UInt8] {
    fileprivate mutating func append(_ entry: EntryName) {
        append(varint: entry.log.rawValue)
        append(varint: entry.sequence)
    }
}
