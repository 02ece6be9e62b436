import CRDT

/// An active suspicion of one member, with the members that have independently confirmed it.
struct Suspicion: Sendable {
    let replica: ReplicaID
    var startedAt: Instant
    /// The original accuser, followed by the confirming members. Unused elements repeat the original accuser.
    private var accusers: InlineArray<4, ReplicaID>
    private(set) var confirmations = 0

    init(of replica: ReplicaID, by accuser: ReplicaID, at now: Instant) {
        (self.replica, startedAt, accusers) = (replica, now, InlineArray(repeating: accuser))
    }

    /// Records a confirmation. Returns false if the accuser is already counted or the array is full.
    mutating func confirm(by accuser: ReplicaID) -> Bool {
        guard confirmations + 1 < accusers.count, !accusers.indices.contains(where: { accusers[$0] == accuser }) else {
            return false
        }
        confirmations += 1
        accusers[confirmations] = accuser
        return true
    }

    /// When the suspicion expires. `times` is `Membership.suspicionTimes`.
    func deadline(_ times: [UInt64]) -> Instant { startedAt.advanced(milliseconds: times[confirmations]) }
}

/// The active suspicions, ordered by member id. The earliest deadline is cached.
struct Suspicions: RandomAccessCollection, Sendable {
    private var all: [Suspicion] = []
    /// For each number of confirmations, the earliest start time among the suspicions with that many.
    private var earliest: InlineArray<4, Instant?> = .init(repeating: nil)
    /// Whether `earliest` must be recomputed.
    private var isStale = false

    var startIndex: Int { 0 }
    var endIndex: Int { all.count }
    subscript(at: Int) -> Suspicion { all[at] }

    /// Adds a suspicion, replacing any earlier one of the same member.
    mutating func begin(_ suspicion: Suspicion) {
        remove(suspicion.replica)
        all.insert(suspicion, at: all.partitionPoint { $0.replica > suspicion.replica })
        note(suspicion)
    }

    /// Records a confirmation, and returns whether it was counted.
    mutating func confirm(_ replica: ReplicaID, by accuser: ReplicaID) -> Bool {
        guard let at = index(of: replica) else { return false }
        let before = all[at]
        guard all[at].confirm(by: accuser) else { return false }
        forget(before)
        note(all[at])
        return true
    }

    mutating func remove(_ replica: ReplicaID) { if let at = index(of: replica) { forget(all.remove(at: at)) } }

    mutating func shift(byMs lateMs: UInt64) {
        for at in indices { all[at].startedAt = all[at].startedAt.advanced(milliseconds: lateMs) }
        isStale = true
    }

    /// The earliest deadline; nil if there are no suspicions.
    mutating func deadline(_ times: [UInt64]) -> Instant? {
        if isStale {
            (earliest, isStale) = (.init(repeating: nil), false)
            for suspicion in all { note(suspicion) }
        }
        return earliest.indices.compactMap { earliest[$0]?.advanced(milliseconds: times[$0]) }.min()
    }

    private func index(of replica: ReplicaID) -> Int? {
        let at = all.partitionPoint { $0.replica >= replica }
        return at < count && all[at].replica == replica ? at : nil
    }

    private mutating func note(_ suspicion: Suspicion) {
        earliest[suspicion.confirmations] = Swift.min(
            earliest[suspicion.confirmations] ?? suspicion.startedAt, suspicion.startedAt)
    }

    private mutating func forget(_ suspicion: Suspicion) {
        if earliest[suspicion.confirmations] == suspicion.startedAt { isStale = true }
    }
}

extension Membership {
    /// The number of independent confirmations that a suspicion waits for: min(3, n − 2). Here n counts alive members
    /// only, because dead and suspect ones cannot confirm.
    static func confirmationsWanted(members: Int) -> Int { min(3, max(0, members - 2)) }

    /// The time that a member has to refute a suspicion, in milliseconds.
    ///
    /// Lifeguard, IV-B: the time falls from its maximum with the logarithm of the confirmations C, and reaches its
    /// minimum at K: max − (max − min) × log(C + 1) / log(K + 1). If K = 0, no member can confirm, and the time is the
    /// minimum.
    static func suspicionMs(members: Int, confirmations: Int, _ profile: Profile) -> UInt64 {
        let minimum = Double(profile.suspicionMinMs) * max(1, log10(Double(max(1, members))))
        let wanted = confirmationsWanted(members: members)
        guard confirmations < wanted else { return UInt64(minimum + 0.5) }
        let maximum = minimum * profile.suspicionMaxFactor
        let share = log10(Double(confirmations + 1)) / log10(Double(wanted + 1))
        return UInt64(max(minimum, maximum - (maximum - minimum) * share) + 0.5)
    }

    /// The current suspicion timeouts in milliseconds, indexed by the number of confirmations.
    var suspicionTimes: [UInt64] {
        (0...Self.confirmationsWanted(members: .max)).map {
            Self.suspicionMs(members: aliveCount, confirmations: $0, profile)
        }
    }

    /// Begins a suspicion, or adds an accuser to it.
    mutating func accuse(_ member: Member, by accuser: ReplicaID, now: Instant, into effects: inout Effects) {
        guard let at = index(of: member.replica) else { return }
        let known = records[at].member
        var report = member
        report.state = .suspect
        if report.supersedes(known) {
            suspicions.begin(Suspicion(of: report.replica, by: accuser, at: now))
            counters.suspicions += 1
            adopt(report, accuser: accuser, now: now, into: &effects)
        } else if known.state == .suspect, report.incarnation == known.incarnation,
            suspicions.confirm(report.replica, by: accuser)
        {
            counters.suspicions += 1
            rumors.add(report.replica, accuser: accuser)
        }
    }

    /// Declares members dead that did not refute in time.
    mutating func expireSuspicions(now: Instant, into effects: inout Effects) {
        guard !suspicions.isEmpty else { return }
        let times = suspicionTimes
        guard let first = suspicions.deadline(times), now >= first else { return }
        for suspicion in suspicions.filter({ now >= $0.deadline(times) }) {
            guard let at = index(of: suspicion.replica) else { continue }
            var verdict = records[at].member
            verdict.state = .dead
            adopt(verdict, accuser: me.replica, now: now, into: &effects)
        }
    }
}
