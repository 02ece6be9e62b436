import CRDT

/// Records that a log has ended, because its node has restarted or is permanently gone.
///
/// Retirements only keep version vectors short. The retirement entry depends on the log, so a vector that covers that
/// entry can omit the log. If entries beyond `last` turn up, they are applied normally, and vectors list the log again.
struct Retirement: Hashable, Sendable {
    let log: ReplicaID
    let last: UInt64
    /// The log and sequence number of the entry that announced this retirement.
    let by: VersionVector.Entry

    /// The body of an `EntryKind.retirement`: 8 bytes of the log's id and a varint of the last number.
    static func body(_ log: ReplicaID, last: UInt64) -> [UInt8] {
        var out: [UInt8] = []
        out.append(replica: log)
        out.append(varint: last)
        return out
    }

    /// Reads a body. Throws if it is malformed.
    init(_ bytes: RawSpan, by: VersionVector.Entry) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        try self.init(&cursor, bytes, by: by)
    }

    init(_ cursor: inout ByteCursor, _ bytes: RawSpan, by: VersionVector.Entry) throws(DecodeError) {
        (log, last, self.by) = (try cursor.replica(bytes), try cursor.varint(bytes), by)
        guard VersionVector.sequences.contains(last), log != by.replica else { throw .badValue(field: "retirement") }
    }
}

/// All retirements that ever happened, in causal order.
struct Retirements: Sendable {
    /// A client's cursor keeps listing an ended log until all members know that it has ended. This is the maximum
    /// number of such logs, which limits the size of cursors while a member is absent.
    static let maximumUnstable = 64
    /// The maximum number of ended logs that a request for missing entries lists.
    static let maximumListed = 256

    private(set) var all: [Retirement] = []
    /// The indices in `all` of each log's retirements. A log is retired more than once if further entries turned up
    /// after the first time.
    private var indexes: [ReplicaID: [Int]] = [:]
    /// Every known member has applied the retirements before this index.
    var stable = 0

    var logCount: Int { indexes.count }
    /// The index of the first retirement whose log is still listed in clients' cursors.
    var firstUnstable: Int { max(stable, all.count - Self.maximumUnstable) }

    subscript(log: ReplicaID) -> [Retirement] { indexes[log]?.map { all[$0] } ?? [] }

    /// The highest sequence number at which a log was retired; zero if it is active.
    func last(of log: ReplicaID) -> UInt64 { self[log].reduce(0) { max($0, $1.last) } }

    /// Adds a retirement. Returns false if it was already known.
    mutating func insert(_ retirement: Retirement) -> Bool {
        guard !self[retirement.log].contains(retirement) else { return false }
        indexes[retirement.log, default: []].append(all.count)
        all.append(retirement)
        return true
    }
}

extension ReplicatedLog {
    /// Whether this node has applied an entry of a log.
    package func hasRead(_ replica: ReplicaID, _ sequence: UInt64) -> Bool { head(of: replica) >= sequence }

    /// Whether this node has applied everything that `vector` lists.
    package func hasRead(_ vector: VersionVector) -> Bool {
        self.vector.covers(vector) || vector.entries.allSatisfy { hasRead($0.replica, $0.sequence) }
    }

    /// The last sequence number of a log that a node with this version vector has applied. This also works for ended
    /// logs, which vectors omit.
    package func head(of replica: ReplicaID, in vector: VersionVector) -> UInt64 {
        var head = vector[replica]
        guard retirements.logCount > 0 else { return head }
        for retirement in retirements[replica] where retirement.last > head && covers(vector, retirement.by) {
            head = retirement.last
        }
        return head
    }

    /// Whether a node with this version vector has applied an entry. If the entry's log has ended, the vector may show
    /// that only indirectly, by including the entry that retired the log.
    private func covers(_ vector: VersionVector, _ entry: VersionVector.Entry) -> Bool {
        if vector[entry.replica] >= entry.sequence { return true }
        guard isRetired(entry.replica) else { return false }
        var (open, seen) = ([entry], Set<VersionVector.Entry>())
        while let entry = open.popLast() {
            if vector[entry.replica] >= entry.sequence { return true }
            for next in retirements[entry.replica] where next.last >= entry.sequence && seen.insert(next.by).inserted {
                open.append(next.by)
            }
        }
        return false
    }

    /// Whether a node with this vector has applied everything that `other` lists.
    package func covers(_ vector: VersionVector, _ other: VersionVector) -> Bool {
        other.entries.allSatisfy { covers(vector, $0) }
    }

    /// This node's version vector, plus the ended logs whose retirements a peer with the vector `theirs` may lack. The
    /// peer would otherwise conclude that this node has none of their entries, and send a snapshot.
    func vector(forPeerAt theirs: VersionVector) -> VersionVector {
        let (mine, known) = (expanded(vector), expanded(theirs))
        let unknown = retirements.all.filter { known[$0.by.replica] < $0.by.sequence }
        var listed = vector
        for retirement in unknown.suffix(Retirements.maximumListed) {
            listed.advance(retirement.log, to: min(mine[retirement.log], head(of: retirement.log)))
        }
        return listed
    }

    /// The inverse of `expanded`: omits the ended logs that the rest of the vector implies.
    package func shortened(_ vector: VersionVector) -> VersionVector {
        var short = vector
        for entry in vector.entries
        where retirements[entry.replica].contains(where: {
            $0.last >= entry.sequence && vector[$0.by.replica] >= $0.by.sequence
        }) {
            short.remove(entry.replica)
        }
        return short
    }

    /// Returns the version vector with the ended logs added that it omits but implies.
    package func expanded(_ vector: VersionVector) -> VersionVector {
        guard retirements.logCount > 0 else { return vector }
        var heads: [ReplicaID: UInt64] = vector.entries.reduce(into: [:]) { $0[$1.replica] = $1.sequence }
        for retirement in retirements.all.reversed() where heads[retirement.by.replica] ?? 0 >= retirement.by.sequence {
            heads[retirement.log] = max(heads[retirement.log] ?? 0, retirement.last)
        }
        return VersionVector(heads)
    }
}

extension Replication {
    /// How long a log's writer must be gone or unknown before the log is declared ended, in multiples of
    /// `Profile.repairDelayMs`. An unknown writer may be a new member whose entries arrived before the rumor of its
    /// join.
    private static let retirementDelays: UInt64 = 5

    /// Removes an ended log from the stored version vectors of peers, once every cluster member has applied the entry
    /// that declared its end.
    mutating func advanceRetirements(_ others: Others) {
        while log.retirements.stable < log.retirements.all.count {
            let at = log.retirements.stable
            let retired = log.retirements.all[at].log
            guard at < log.retirements.firstUnstable || isReadByRoster(log.retirements.all[at].by, others) else {
                return
            }
            log.retirements.stable += 1
            if let slot = log.knownSlot(of: retired) {
                guard !log.isNamed(slot) else { continue }
                log.free(slot)
            }
            let last = log.head(of: retired)
            for i in links.indices where links[i].vector[retired] <= last {
                links[i].vector.remove(retired)
                links[i].confirmed.vector.remove(retired)
                links[i].reported.remove(retired)
                links[i].requested.remove(retired)
                links[i].ahead?.vector.remove(retired)
            }
            stability.removeLog(retired)
        }
    }

    /// Whether every cluster member has applied an entry, as far as this node can tell.
    private func isReadByRoster(_ entry: VersionVector.Entry, _ others: Others) -> Bool {
        guard !others.hasAbsent else { return false }
        return others.known.allSatisfy { peer in
            log.head(of: entry.replica, in: stability.vector(of: peer) ?? VersionVector()) >= entry.sequence
        }
    }

    /// Declares logs ended whose writers are permanently gone, once all running members have applied them up to the
    /// same entry. The member with the lowest id does this for other nodes' logs, and each node does it for its own
    /// earlier logs.
    mutating func retireGone(_ others: Others, now: Instant, into effects: inout [Effect]) {
        let isLowest = others.present.allSatisfy { node < $0 }
        var gone: [ReplicaID: Instant] = [:]
        for entry in log.vector.entries where entry.replica != log.me {
            let (replica, head, writer) = (entry.replica, entry.sequence, log.node(of: entry.replica))
            // Skip this node's earlier logs until it has written something, because its first entry retires them
            // anyway.
            guard writer == node ? log.head(of: log.mine) > 0 : isLowest && !others.writing.contains(writer) else {
                continue
            }
            let since = goneSince[replica] ?? now
            gone[replica] = since
            guard now.milliseconds(since: since) >= profile.repairDelayMs * Self.retirementDelays else { continue }
            // Do not retire the log while further entries of it are waiting in the reorder buffer.
            guard let slot = log.knownSlot(of: replica), reorderBuffer.entry(slot: slot, sequence: head + 1) == nil
            else { continue }
            let agree =
                writer == node
                || others.present.allSatisfy { peer in
                    links.contains { $0.peer == peer && log.head(of: replica, in: $0.vector) == head }
                }
            if agree { effects.append(.retire(replica, last: head)) }
        }
        goneSince = gone
    }
}
