import CRDT

/// The durable members whose name and address another node has taken (`Member.replaces`).
///
/// The old disk of such a member may start again, for example after a mount is repaired. It lacks the votes of its
/// successor, so it must not vote in its place. A node records the replacement before it helps to admit the successor.
/// The admitting majority intersects every majority that the old disk could join, so one of its peers tells it, and it
/// continues under a new id as a pending member.
///
/// Nodes store this set with the roster, and exchange it on every link. Merging is commutative, also at the size limit.
struct ReplacedMembers: Equatable, Sendable {
    static let limit = 256
    private static let highestRank = Int(Int32.max)

    private struct Entry: Equatable, Sendable {
        /// Higher than that of every replacement that its author knew. The lowest ranks are dropped at the limit.
        let rank: Int
        /// A hash of the name and address. A clone that gives up its id replaces that id at its own address only, which
        /// must not affect the original.
        let place: UInt64
        /// Whether a successor has become a voter, or an operator has given up the member's disk. Until then, its seat
        /// is *vacant* (`Roster.successors`). It never becomes vacant again.
        var isSettled = false
    }

    private var entries: [ReplicaID: Entry] = [:]

    init() {}

    var isEmpty: Bool { entries.isEmpty }

    func contains(_ member: Member) -> Bool {
        guard let entry = entries[member.replica] else { return false }
        return entry.place == Self.place(of: member)
    }

    /// Whether this member was replaced, and its seat is no longer vacant.
    func isSettled(_ member: Member) -> Bool { entries[member.replica]?.isSettled == true && contains(member) }

    var settledCount: Int { entries.values.count(where: \.isSettled) }

    var hasVacancies: Bool { entries.values.contains { !$0.isSettled } }

    /// The other members with this one's name and address whose seat is vacant, ordered by id.
    func vacancies(at member: Member) -> [ReplicaID] {
        guard hasVacancies else { return [] }
        let place = Self.place(of: member)
        return entries.filter { !$0.value.isSettled && $0.value.place == place && $0.key != member.replica }.keys
            .sorted()
    }

    /// Ends the vacancy of a member that had the name and address of `successor`.
    mutating func settle(_ replica: ReplicaID, for successor: Member) {
        var old = successor
        old.replica = replica
        if !contains(old) { insert(old) }
        entries[replica]?.isSettled = true
    }

    mutating func forgetVacancies() { entries = entries.filter { $0.value.isSettled } }

    mutating func insert(_ member: Member) {
        let last = entries.values.map(\.rank).max() ?? 0
        entries[member.replica] = Entry(rank: min(last + 1, Self.highestRank), place: Self.place(of: member))
        trim()
    }

    /// Merges the output of `encode`. Throws if it is malformed.
    mutating func merge(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        defer { trim() }
        let count = try cursor.count(bytes, limit: Self.limit)
        for _ in 0..<count {
            let replica = try cursor.replica(bytes)
            let rank = try cursor.count(bytes, limit: Self.highestRank)
            let place = try cursor.u64(bytes)
            let isSettled = try cursor.u8(bytes) != 0
            let theirs = Entry(rank: rank, place: place, isSettled: isSettled)
            let known = entries[replica] ?? theirs
            var entry = (known.rank, known.place) >= (rank, place) ? known : theirs
            if known.place == place { entry.isSettled = known.isSettled || isSettled }
            entries[replica] = entry
        }
    }

    func encode(into out: inout [UInt8]) {
        out.append(varint: UInt64(entries.count))
        for (replica, entry) in entries.sorted(by: { $0.key < $1.key }) {
            out.append(replica: replica)
            out.append(varint: UInt64(entry.rank))
            out.append(littleEndian: entry.place)
            out.append(entry.isSettled ? 1 : 0)
        }
    }

    private mutating func trim() {
        guard entries.count > Self.limit else { return }
        let oldestFirst = entries.sorted { ($0.value.rank, $0.key) < ($1.value.rank, $1.key) }
        for (replica, _) in oldestFirst.dropLast(Self.limit) { entries[replica] = nil }
    }

    private static func place(of member: Member) -> UInt64 {
        var bytes: [UInt8] = []
        member.gossip.encode(into: &bytes)
        bytes.append(text: member.name)
        return XXH64.hash(bytes.span.bytes)
    }
}

extension Cluster {
    var replaced: ReplacedMembers {
        get { membership.replaced }
        set { membership.replaced = newValue }
    }

    /// Records the durable members that a running peer replaces, and returns whether there were new ones. Call it only
    /// for a peer that has just contacted this node, because an outdated rumor could reverse the direction.
    mutating func notePredecessors(of peer: Member) -> Bool {
        guard peer.isDurable, !replaced.contains(peer) else { return false }
        let candidates: [Member] = membership.records.all(at: peer.gossip).map(\.member) + membership.absentMembers
        let before = replaced
        for old in candidates where old.isDurable && peer.replaces(old, isNameShared: false) {
            // A node that an operator has removed must not return under a new id.
            if !removed.contains(old.replica), !replaced.contains(old) { replaced.insert(old) }
        }
        guard replaced != before else { return false }
        memberChanges += 1
        return true
    }

    /// On a new link, this must precede every frame that could count as a vote.
    func sendReplaced(on link: LinkID, into effects: inout [Effect], _ out: inout [UInt8]) {
        guard !replaced.isEmpty else { return }
        let start = Frame.begin(.replaced, into: &out)
        replaced.encode(into: &out)
        effects.append(.write(link, Frame.end(start, into: &out)))
    }

    mutating func receiveReplaced(
        _ cursor: ByteCursor, _ bytes: RawSpan, into effects: inout [Effect], _ out: inout [UInt8]
    ) throws(DecodeError) {
        var (cursor, merged) = (cursor, replaced)
        try merged.merge(&cursor, bytes)
        if merged != replaced {
            // Only these frames spread an operator's decision to give up a disk.
            let endsVacancy = merged.settledCount > replaced.settledCount
            replaced = merged
            memberChanges += 1
            fillSeats()
            for link in replication.links where endsVacancy || merged.contains(link.hello.member) {
                sendReplaced(on: link.id, into: &effects, &out)
            }
        }
        guard phase == .running, replaced.contains(membership.me) else { return }
        // Two running nodes with one name and address would otherwise replace each other without end.
        guard !wasReplaced else {
            return effects.append(
                .log(.error, "another running node has this node's name and address; fix --advertise"))
        }
        wasReplaced = true
        effects.append(.replaced)
    }

    /// Encodes the members that a durable node stores for its next start: the replaced ones, and then the roster.
    package func encodeStoredMembers(into out: inout [UInt8]) {
        replaced.encode(into: &out)
        membership.encodeRemembered(into: &out)
    }

    /// Restores the replaced members from the output of `encodeStoredMembers`, and returns the roster for
    /// `Settings.remembered`. Throws if it is malformed.
    package mutating func restoreMembers(_ bytes: RawSpan) throws(DecodeError) -> [Member] {
        var cursor = ByteCursor(bytes)
        try replaced.merge(&cursor, bytes)
        return try Membership.remembered(bytes.extracting(cursor.offset..<cursor.end))
    }
}
