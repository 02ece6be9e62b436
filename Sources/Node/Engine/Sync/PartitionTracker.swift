import CRDT
import Gossip

/// This node's view of partitions: the members that it has lost, and their writes that conflict with concurrent writes
/// on this side.
///
/// Two writes are concurrent if neither writer had read the other's (Lamport, 1978). Each entry names how far its
/// writer had read other logs, so the entries of a lost member carry their own causal context.
struct PartitionTracker: Sendable {
    /// The maximum number of conflicts in one report. Further ones are only counted.
    static let maximumConflicts = 1_000
    /// How long a report that is due waits for `unexamined` documents.
    private static let examinationMs: UInt64 = 60_000

    /// A member that was declared dead. It is tracked until it has returned and this node has applied all its writes.
    struct Separation: Sendable {
        let name: String
        /// The member's epoch when it was lost; nil if it was already dead when this node started.
        let epoch: UInt64?
        let sinceMs: UInt64
        /// This node's version vector when the member was lost.
        let known: VersionVector
        /// The entries that the member has applied, according to its last report and the dependencies of its later
        /// entries.
        var read: VersionVector
        /// When the member rejoined; nil while it is still lost.
        var returned: Instant?
        /// The member or this node has restarted meanwhile, so this may have been an outage and not a partition.
        var wasRestarted = false
    }

    /// Identifies a conflict, so that it is reported once however often both sides wrote.
    private struct Key: Hashable {
        let kind: Conflict.Kind
        let subject: [UInt8]
        let detail: [UInt8]

        init(_ conflict: Conflict) {
            (kind, subject, detail) = (conflict.kind, Array(conflict.subject.utf8), Array(conflict.detail.utf8))
        }

        init(field: String, of document: String) {
            (kind, subject, detail) = (.overwrittenField, Array(document.utf8), Array(field.utf8))
        }
    }

    /// A write to a field, with a bounded summary of its value.
    struct Write: Sendable {
        let stamp: HybridTimestamp
        /// The hash of the value; nil for a removal.
        let hash: UInt64?
        let shown: String
    }

    /// A field that both sides have written. Only the last write of each side decides whether they conflict.
    struct Contest: Sendable {
        /// This side's write, which the state no longer has if it has lost.
        let own: Write
        /// The stamp of the other side's last write so far.
        let rival: HybridTimestamp
        /// Nil if both have the same value.
        let conflict: Conflict?
    }

    private(set) var separations: [ReplicaID: Separation] = [:]
    /// The conflicts since members returned, in the order of discovery.
    private(set) var conflicts: [Conflict] = []
    private var places: [Key: Int] = [:]
    /// At most `maximumConflicts` fields.
    private var contests: [Key: Contest] = [:]
    /// The number of conflicts beyond `maximumConflicts`.
    private(set) var excess = 0
    /// When this node publishes the report, unless another node does so first.
    private(set) var due: Instant?
    /// `Cluster.memberChanges` at the last call of `follow`.
    var seenMembers = -1
    private var hasFollowed = false
    /// Whether some conflicts may have gone undetected, so that the report is marked as incomplete.
    var isPartial = false
    /// The documents of finished work whose details a service has yet to read from a blob, to look for conflicts.
    private(set) var unexamined: Set<String> = []
    private var examinationEnd: Instant?
    private(set) var counters = Counters()

    /// Metrics since the process started.
    struct Counters: Sendable {
        /// Lost members that have returned.
        var heals = 0
        var reports = 0
        /// Conflicts found, by kind.
        var conflicts = Array(repeating: 0, count: Conflict.Kind.allCases.count)
    }

    /// Whether the writes of peers must be checked for conflicts.
    var isWatching: Bool { !separations.isEmpty }
    /// When the first member was lost, in milliseconds since the Unix epoch; nil if none is lost.
    var sinceMs: UInt64? { separations.values.map(\.sinceMs).min() }
    /// The lost members that have returned.
    var returned: [ReplicaID] { separations.filter { $0.value.returned != nil }.keys.sorted() }

    // MARK: - Members

    /// Applies membership changes. `read` returns a member's last reported version vector, and `vector` is this node's.
    mutating func follow(
        _ members: [Member], me: ReplicaID, nowMs: UInt64, now: Instant, known vector: VersionVector,
        read: (ReplicaID) -> VersionVector
    ) {
        var known: Set<ReplicaID> = []
        for member in members where member.replica != me {
            let id = member.replica
            known.insert(id)
            switch (member.state, separations[id]) {
            case (.dead, nil):
                separations[id] = Separation(
                    name: member.name, epoch: hasFollowed ? member.incarnation.epoch : nil, sinceMs: nowMs,
                    known: vector, read: read(id))
            case (.dead, .some): separations[id]?.returned = nil
            case (.alive, .some(let separation)) where separation.returned == nil:
                separations[id]?.returned = now
                separations[id]?.wasRestarted = member.incarnation.epoch != separation.epoch
                counters.heals += 1
            // A member that has left or was removed is not partitioned.
            case (.left, .some), (.removed, .some): separations[id] = nil
            case (.left, nil), (.removed, nil), (.alive, _), (.suspect, _): break
            }
        }
        for id in separations.keys where !known.contains(id) { separations[id] = nil }
        if returned.isEmpty { (due, examinationEnd) = (nil, nil) }
        if separations.isEmpty { unexamined = [] }
        hasFollowed = true
    }

    /// Records the dependencies of an entry that a member wrote while it was unreachable. Returns the version vector
    /// that the member had applied by then.
    mutating func note(_ node: ReplicaID, hasRead causes: [VersionVector.Entry]) -> VersionVector {
        for entry in causes { separations[node]?.read.advance(entry.replica, to: entry.sequence) }
        return separations[node]?.read ?? VersionVector()
    }

    // MARK: - Conflicts

    /// Records a conflict. It replaces an earlier one with the same kind, subject and detail.
    mutating func note(_ conflict: Conflict) {
        let key = Key(conflict)
        if let place = places[key] {
            conflicts[place] = conflict
            return
        }
        count(conflict.kind)
        guard conflicts.count < Self.maximumConflicts else { return excess += 1 }
        places[key] = conflicts.count
        conflicts.append(conflict)
    }

    func contest(for field: String, of document: String) -> Contest? { contests[Key(field: field, of: document)] }

    /// Records a contest. If the other side has gone on to write this side's value, their conflict is withdrawn.
    mutating func note(_ contest: Contest, for field: String, of document: String) {
        let key = Key(field: field, of: document)
        let earlier = contests[key]
        if earlier != nil || contests.count < Self.maximumConflicts { contests[key] = contest }
        if let conflict = contest.conflict { return note(conflict) }
        if let earlier, earlier.own.stamp == contest.own.stamp, let conflict = earlier.conflict { withdraw([conflict]) }
    }

    private mutating func withdraw(_ settled: [Conflict]) {
        let keys = Set(settled.map(Key.init))
        conflicts.removeAll { keys.contains(Key($0)) }
        places = Dictionary(uniqueKeysWithValues: conflicts.enumerated().map { (Key($1), $0) })
    }

    mutating func count(_ kind: Conflict.Kind) {
        counters.conflicts[Conflict.Kind.allCases.firstIndex(of: kind) ?? 0] += 1
    }

    // MARK: - Reporting

    /// Schedules the conflict report once this node has applied all writes of the returned members. The delay grows
    /// with `rank`, this node's index among the live members, so that normally only one node reports.
    mutating func schedule(now: Instant, pauseMs: UInt64, rank: Int, isRead: (ReplicaID) -> Bool) {
        let back = returned
        guard !back.isEmpty, back.allSatisfy(isRead) else { return due = nil }
        if let due, due <= now, !unexamined.isEmpty {
            let end = examinationEnd ?? now.advanced(milliseconds: Self.examinationMs)
            examinationEnd = end
            if now < end { postpone() }
        }
        if due == nil { due = now.advanced(milliseconds: pauseMs * UInt64(rank + 1)) }
    }

    /// Restarts the delay, because more conflicts may still be found.
    mutating func postpone() { due = nil }

    /// Drops this node's report if a published one, which lists `members`, covers all returned members and all conflicts.
    ///
    /// After a short partition, the nodes may have declared different members dead. The other node has then not examined
    /// the same writes, so this one still reports the conflicts that are missing from `listed`.
    mutating func reported(_ members: Set<ReplicaID>, listing listed: [Conflict]) {
        let told = returned
        guard !told.isEmpty, told.allSatisfy(members.contains) else { return }
        withdraw(listed)
        // A full report has only counted its further conflicts, which may be these.
        if conflicts.isEmpty || listed.count >= Self.maximumConflicts { finish(told) }
    }

    /// Stops tracking the returned members and returns the report; nil if there is nothing to report.
    mutating func takeReport() -> Report? {
        let told = returned
        guard !told.isEmpty else { return nil }
        let separations = told.compactMap { id in self.separations[id].map { (id, $0) } }
        let report = Report(
            returned: separations.map { Report.Returned(replica: $0.0, name: $0.1.name, sinceMs: $0.1.sinceMs) },
            conflicts: conflicts, excess: excess, isPartial: isPartial || !unexamined.isEmpty)
        // A restart without conflicts is not reported as a partition.
        let isNews = !conflicts.isEmpty || separations.contains { !$0.1.wasRestarted }
        finish(told)
        guard isNews else { return nil }
        counters.reports += 1
        return report
    }

    private mutating func finish(_ told: [ReplicaID]) {
        for id in told { separations[id] = nil }
        (conflicts, places, contests, excess, due, isPartial) = ([], [:], [:], 0, nil, false)
        (unexamined, examinationEnd) = ([], nil)
    }

    /// The conflicts that this node found after a partition healed.
    struct Report: Sendable {
        struct Returned: Sendable {
            let replica: ReplicaID
            let name: String
            let sinceMs: UInt64
        }
        let returned: [Returned]
        let conflicts: [Conflict]
        let excess: Int
        let isPartial: Bool
    }

    /// Delays the report of a heal, if there is one, while a service reads the details of a document.
    mutating func beginExamination(of document: String) {
        if isWatching { unexamined.insert(document) }
    }

    /// Ends that wait, and returns whether there was one. The report is incomplete unless the details were read.
    mutating func endExamination(of document: String, wasRead: Bool) -> Bool {
        guard unexamined.remove(document) != nil else { return false }
        if !wasRead { notePartialHeal() }
        return true
    }
}
