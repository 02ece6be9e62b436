import CRDT

/// Says that a log has ended: its writer is gone for good, and every member has read it up to `last`.
///
/// Retirements only save space. A vector need not name a log that ends where it was retired, because every node that
/// has read the retirement has read the log. If a node holds entries beyond `last`, they are read like all others, and
/// vectors name the log again.
struct Retirement: Equatable, Sendable {
    /// The last number that every member had read.
    let last: UInt64
    /// The retirement entry. A vector that covers it covers the log up to `last`.
    var by: VersionVector.Entry
    /// The first retirement entry known here. When the log of `by` is retired itself, `by` moves to that retirement,
    /// but a vector that covers the first one covers the log, too.
    let first: VersionVector.Entry
    /// The running hash at `last`, set when the log has no slot any more. If more of the log arrives, it continues from
    /// this hash.
    var hash: UInt64?
    /// The end of the log when every known member had read `by`; nil before. No entry from this position on can depend
    /// on the retired log.
    var stableAt: Int?

    init(last: UInt64, by: VersionVector.Entry) {
        self.last = last
        self.by = by
        first = by
    }

    /// Appends the body of an `EntryKind.retirement`: 8 bytes of replica and a varint of the last number.
    static func encode(_ replica: ReplicaID, last: UInt64, into out: inout [UInt8]) {
        out.append(replica: replica)
        out.append(varint: last)
    }

    /// Reads what `encode` wrote. Throws if it is malformed.
    static func decode(_ bytes: RawSpan) throws(DecodeError) -> VersionVector.Entry {
        var cursor = ByteCursor(bytes)
        let replica = try cursor.replica(bytes)
        let last = try cursor.varint(bytes)
        guard VersionVector.sequences.contains(last) else { throw .badValue(field: "last number") }
        return VersionVector.Entry(replica: replica, sequence: last)
    }
}

extension ReplicatedLog {
    /// Whether this node has read an entry of a log, or the log's retirement.
    public func hasRead(_ replica: ReplicaID, _ sequence: UInt64) -> Bool {
        if head(of: replica) >= sequence { return true }
        return (retirements[replica]?.last ?? 0) >= sequence && knownSlot(of: replica) == nil
    }

    /// Whether this node has read everything that `vector` names.
    public func hasRead(_ vector: VersionVector) -> Bool {
        self.vector.covers(vector) || vector.entries.allSatisfy { hasRead($0.replica, $0.sequence) }
    }

    /// How far a node with this vector has read a log. If the vector does not name the log, the node may know that it
    /// is retired.
    public func head(of replica: ReplicaID, in vector: VersionVector) -> UInt64 {
        let named = vector[replica]
        if named > 0 { return named }
        guard let retirement = retirements[replica] else { return 0 }
        let isRead = [retirement.by, retirement.first].contains { vector[$0.replica] >= $0.sequence }
        return isRead ? retirement.last : 0
    }

    /// Whether a node with this vector has read everything that `other` names.
    func covers(_ vector: VersionVector, _ other: VersionVector) -> Bool {
        other.entries.allSatisfy { head(of: $0.replica, in: vector) >= $0.sequence }
    }

    /// Takes back "every member has read it" for each retirement that a new peer with this vector has not read.
    /// Otherwise the peer would have to rejoin, only because this node retired a log while it was alone.
    mutating func reopenRetirements(unreadIn vector: VersionVector) {
        for (replica, retirement) in retirements where retirement.stableAt != nil && knownSlot(of: replica) != nil {
            if head(of: retirement.by.replica, in: vector) < retirement.by.sequence {
                retirements[replica]?.stableAt = nil
            }
        }
    }

    /// Notes that every known member has read the retirements of these logs. Removes retirements that no entry held
    /// here can depend on. Returns the retirements of logs without a slot.
    mutating func advanceRetirements(everywhere: [ReplicaID]) -> [Retirement] {
        for replica in everywhere {
            let now = end
            retirements[replica]?.stableAt = now
            if let slot = knownSlot(of: replica) { free(slot) }
        }
        var gone: [Retirement] = []
        for (replica, retirement) in retirements.sorted(by: { $0.key < $1.key }) {
            guard let stableAt = retirement.stableAt, knownSlot(of: replica) == nil else { continue }
            gone.append(retirement)
            if stableAt <= remembered { retirements[replica] = nil }
        }
        return gone
    }
}

extension Retirement {
    /// The most retirements in a snapshot.
    static let maximumCount = VersionVector.maximumEntries
}

extension Replication {
    /// A log is retired this many repair delays after its writer was found gone. The writer may also be a new member
    /// whose entries arrived before the news of it.
    private static let retirementDelays: UInt64 = 5

    /// Applies a retirement entry that was written or read.
    mutating func noteRetirement(_ body: RawSpan, by: VersionVector.Entry) {
        guard let ended = try? Retirement.decode(body) else {
            counters.malformed += 1
            return
        }
        counters.retirements += 1
        log.retire(ended.replica, last: ended.sequence, by: by)
    }

    /// Applies retirements from a snapshot whose entries this node has read by now. Before that, it has not read those
    /// logs to their ends.
    mutating func adoptRetirements() {
        while let next = pendingRetirements.firstIndex(where: { log.hasRead($0.by.replica, $0.by.sequence) }) {
            let (replica, last, by) = pendingRetirements.remove(at: next)
            log.retire(replica, last: last, by: by)
        }
    }

    /// Removes retired logs from all vectors when every known member has read their retirements, and from memory when
    /// nothing here depends on them.
    mutating func advanceRetirements(known: [ReplicaID]) {
        let settled = log.retirements.filter { _, retirement in
            retirement.stableAt == nil && isReadByEverybody(retirement.by, known)
        }.keys.sorted()
        let gone = log.advanceRetirements(everywhere: settled)
        for replica in settled {
            for i in links.indices {
                links[i].vector.remove(replica)
                links[i].reported.remove(replica)
                links[i].reportedCollected.remove(replica)
                links[i].theirCollected.remove(replica)
                links[i].ahead?.vector.remove(replica)
            }
            stability.unname(replica)
            if collected[replica] > 0, let by = log.retirements[replica]?.by {
                collected.remove(replica)
                collected.advance(by.replica, to: by.sequence)
            }
        }
        // A node that comes back without having read the retirement would ask for a log that no longer exists here.
        for retirement in gone { collected.advance(retirement.by.replica, to: retirement.by.sequence) }
    }

    /// Adds a vector to `collected`. Logs whose retirement every known member has read are replaced by their retirement
    /// entries, so that nodes can still compare `collected` when the logs are forgotten.
    mutating func collect(_ vector: VersionVector) {
        for entry in vector.entries {
            if let ended = log.retirements[entry.replica], ended.stableAt != nil, entry.sequence <= ended.last {
                collected.advance(ended.by.replica, to: ended.by.sequence)
            } else {
                collected.advance(entry.replica, to: entry.sequence)
            }
        }
    }

    /// Retires logs whose writers are gone for good, when all present members have read them to the same end. The
    /// member with the lowest id writes the retirements.
    mutating func retireGone(_ others: Others, now: Instant, into effects: inout [Effect]) {
        guard others.present.allSatisfy({ log.me < $0 }) else { return goneSince.removeAll() }
        var gone: [ReplicaID: Instant] = [:]
        for slot in 0..<log.slotCount where slot != log.mine {
            let replica = log.replica(in: slot)
            guard log.isNamed(slot), !others.writing.contains(replica) else { continue }
            let since = goneSince[replica] ?? now
            gone[replica] = since
            guard now.milliseconds(since: since) >= profile.repairDelayMs * Self.retirementDelays else { continue }
            let head = log.head(of: slot)
            // The writer's last entries may wait here, for the clock or for their causes.
            guard reorderBuffer.entry(slot: slot, sequence: head + 1) == nil else { continue }
            // The log may end with a survey, which is no reason for another one otherwise.
            if isRelaying { survey.lastWrite = max(survey.lastWrite, log.time(of: replica, at: head)) }
            let agree =
                isRelaying
                ? isReadByEverybody(VersionVector.Entry(replica: replica, sequence: head), others.known)
                : others.present.allSatisfy { peer in
                    links.contains { $0.peer == peer && log.head(of: replica, in: $0.vector) == head }
                }
            if agree { effects.append(.retire(replica, last: head)) }
        }
        goneSince = gone
    }
}
