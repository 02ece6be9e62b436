import CRDT

/// Computes causal stability in a large cluster, where a node receives no reports from most members. Small clusters use
/// `Stability` directly.
///
/// The member with the lowest id, the *initiator*, writes a *survey* entry to its log. Every member that reads it
/// responds with the heads of its own logs. Responses travel back along the survey's path and are aggregated on the
/// way, at about 17 bytes per member. Stability takes two rounds:
///
/// 1. Everything that a member writes after reading a survey has a higher stamp. So once the initiator has read all
///    logs up to the reported heads, it has every entry stamped up to that survey. Its next survey *covers* that time:
///    by causal delivery, a node that reads it has all of these entries too.
/// 2. Once all members have responded to the second survey, that time is *settled*. A third survey announces it.
///
/// All members therefore collect the same data, identified by a single entry. As in small clusters, a dead member
/// blocks progress until it is forgotten. An idle cluster runs no surveys.
package struct Survey: Sendable {
    /// A survey that this node has initiated.
    struct Round: Sendable {
        let sequence: UInt64
        /// The hybrid timestamp of the survey entry. A node that has applied it has all entries stamped up to `covers`.
        let time: UInt64
        let covers: UInt64
    }

    /// The body of a survey. It announces that all members have applied the initiator's entry `sequence`, and therefore
    /// every entry up to the timestamp `time`.
    package struct Result: Equatable, Sendable {
        var time: UInt64 = 0
        var sequence: UInt64 = 0
        /// Whether the initiator left out a roster member that has been absent for a long time.
        var isPartial = false

        init(time: UInt64 = 0, sequence: UInt64 = 0) { (self.time, self.sequence) = (time, sequence) }

        /// Reads the body of an `EntryKind.survey`. Throws if it is malformed.
        init(_ bytes: RawSpan) throws(DecodeError) {
            var cursor = ByteCursor(bytes)
            time = try cursor.u64(bytes)
            sequence = try cursor.varint(bytes)
            isPartial = try cursor.u8(bytes) != 0
        }

        func encode(into out: inout [UInt8]) {
            out.append(littleEndian: time)
            out.append(varint: sequence)
            out.append(isPartial ? 1 : 0)
        }
    }

    /// The maximum length of `rounds` and of `returnLinks`.
    private static let maximumRounds = 16
    /// The maximum number of times that the survey interval doubles. `doublingsAmongPresent` applies while all members
    /// are present.
    private static let maximumDoublings = 6
    private static let doublingsAmongPresent = 3

    /// The surveys of this node, the oldest first.
    private var rounds: [Round] = []
    /// For each member and each of its logs: the last survey that it responded to, and the log's head at that time.
    private var responses: [ReplicaID: (sequence: UInt64, head: UInt64)] = [:]
    private var lastStartedAt = Instant(microseconds: 0)
    /// The members that were expected to respond to the last survey.
    private var lastKnown: [ReplicaID] = []

    /// The last survey entry that this node has applied. Responses go back over `returnLink`, on which it arrived.
    private(set) var last: VersionVector.Entry?
    private(set) var returnLink: LinkID?
    /// The links on which recent surveys arrived. Some of these surveys may still be in the reorder buffer.
    private var returnLinks: [(survey: VersionVector.Entry, link: LinkID)] = []
    /// The responses to forward to the survey's initiator. Each value is a log's last sequence number plus one, so that
    /// an empty log is listed too.
    private(set) var passing = VersionVector()

    /// A hybrid timestamp: every known member has applied everything that is stamped up to it.
    private(set) var settled: UInt64 = 0
    /// Like `settled`, but it advances only through surveys that left out no absent member.
    private(set) var settledForRoster: UInt64 = 0
    /// The highest hybrid timestamp of any entry other than a survey.
    var lastWrite: UInt64 = 0
    /// An upper bound for the hybrid timestamp of any `Retirement`.
    var lastRetirement: UInt64 = 0

    // MARK: - Initiating

    /// Returns the body of the next survey, if one is due.
    mutating func next(_ known: [ReplicaID], areAllPresent: Bool = false, spacingMs: UInt64, now: Instant) -> Result? {
        guard settled < lastWrite else { return nil }
        let all = lastCompletedRound(known)
        // Back off exponentially while responses are missing, unless the membership has changed.
        let unanswered = known == lastKnown ? rounds.count { $0.sequence > all?.sequence ?? 0 } : 0
        let doublings = min(unanswered, areAllPresent ? Self.doublingsAmongPresent : Self.maximumDoublings)
        guard now.milliseconds(since: lastStartedAt) >= spacingMs << UInt64(doublings) else { return nil }
        (lastStartedAt, lastKnown) = (now, known)
        return all.map { Result(time: $0.covers, sequence: $0.sequence) } ?? Result()
    }

    /// The last round to which all these members have responded.
    private func lastCompletedRound(_ known: [ReplicaID]) -> Round? {
        var least = UInt64.max
        for member in known { least = min(least, responses[member]?.sequence ?? 0) }
        return rounds.last { $0.sequence <= least }
    }

    /// Records a survey that this node has written.
    mutating func didWrite(_ sequence: UInt64, time: UInt64, _ known: [ReplicaID], log: borrowing ReplicatedLog) {
        var covers = rounds.last?.covers ?? 0
        if let all = lastCompletedRound(known) {
            responses = responses.filter { $0.value.sequence >= all.sequence }
            if responses.allSatisfy({ log.head(of: $0.key) >= $0.value.head }) { covers = max(covers, all.time) }
        } else if responses.count > VersionVector.maximumEntries {
            responses = [:]
        }
        rounds.append(Round(sequence: sequence, time: time, covers: covers))
        if rounds.count > Self.maximumRounds { rounds.removeFirst() }
    }

    /// Discards all rounds and responses, because another member is now the initiator, they left out a member that has
    /// returned, or their sequence numbers belong to an earlier log of this node.
    mutating func reset() { (rounds, responses) = ([], [:]) }

    /// Records responses to one of this node's surveys.
    mutating func recordResponses(_ sequence: UInt64, _ heads: VersionVector) {
        for entry in heads.entries where responses[entry.replica]?.sequence ?? 0 < sequence {
            responses[entry.replica] = (sequence, entry.sequence - 1)
        }
    }

    // MARK: - Responding

    /// Records the link on which a survey first arrived.
    mutating func arrived(_ survey: VersionVector.Entry, over link: LinkID) {
        guard !returnLinks.contains(where: { $0.survey == survey }) else { return }
        returnLinks.append((survey, link))
        if returnLinks.count > Self.maximumRounds { returnLinks.removeFirst() }
    }

    /// Starts this node's response to a survey. `heads` has the last sequence number of each of its own logs, including
    /// the one with the node's id.
    mutating func read(_ survey: VersionVector.Entry, heads: [ReplicaID: UInt64]) {
        (last, passing) = (survey, VersionVector(heads.mapValues { $0 + 1 }))
        returnLink = returnLinks.first { $0.survey == survey }?.link
    }

    /// Adds other members' responses to those that will be forwarded.
    mutating func pass(_ heads: VersionVector) {
        if passing.entries.count + heads.entries.count <= VersionVector.maximumEntries { passing.merge(heads) }
    }

    /// Clears the responses after they were forwarded.
    mutating func passed() { passing = VersionVector() }

    mutating func settle(_ result: Result) {
        settled = max(settled, result.time)
        if !result.isPartial { settledForRoster = max(settledForRoster, result.time) }
    }
}

extension Replication {
    /// The interval between surveys, in probe intervals. Responses need about one probe interval per hop. If they take
    /// longer, the interval doubles.
    private static let surveyIntervals: UInt64 = 3

    /// Requests the next survey if one is due and this node is the initiator.
    mutating func advanceSurvey(_ others: Others, now: Instant, into effects: inout [Effect]) {
        guard others.present.allSatisfy({ node < $0 }) else { return survey.reset() }
        let spacingMs = profile.probeIntervalMs * Self.surveyIntervals
        let areAllPresent = others.present.count == others.known.count
        guard var result = survey.next(others.known, areAllPresent: areAllPresent, spacingMs: spacingMs, now: now)
        else {
            return
        }
        result.isPartial = others.hasAbsent
        effects.append(.survey(result, others.known))
    }

    /// Processes a survey entry, whether this node wrote it or received it.
    mutating func noteSurvey(_ body: RawSpan, by survey: VersionVector.Entry) {
        guard let result = try? Survey.Result(body) else { return counters.malformed += 1 }
        if survey.replica != log.me {
            let own = [node] + log.namedLogs(of: node)
            self.survey.read(survey, heads: own.reduce(into: [:]) { $0[$1] = log.head(of: $1) })
            isReportDue = true
        }
        guard result.sequence > 0, result.time > self.survey.settled else { return }
        self.survey.settle(result)
        // Nodes stop waiting for an absent member at different times. If the survey left out a member that this node
        // still waits for, its result must not trigger garbage collection here.
        guard !result.isPartial || stability.hasAbsent else { return }
        // A vector with only the survey entry is enough, because applying it implies applying all of its dependencies.
        var vector = VersionVector()
        vector.advance(survey.replica, to: result.sequence)
        stability.settle(Stability.Cut(time: result.time, vector: vector))
    }

    /// Forwards the pending responses towards the initiator.
    mutating func forwardSurveyResponses(into effects: inout [Effect], _ out: inout [UInt8]) {
        guard let last = survey.last, !survey.passing.entries.isEmpty,
            let i = survey.returnLink.flatMap({ index(of: $0) })
        else { return }
        let start = Frame.begin(.answers, into: &out)
        out.append(replica: last.replica)
        out.append(varint: last.sequence)
        survey.passing.encode(into: &out)
        finish(start, i, into: &effects, &out)
        survey.passed()
    }

    mutating func receiveSurveyResponses(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let about = VersionVector.Entry(replica: try cursor.replica(bytes), sequence: try cursor.varint(bytes))
        let heads = try VersionVector(&cursor, bytes)
        if about.replica == log.me {
            survey.recordResponses(about.sequence, heads)
        } else if about == survey.last {
            survey.pass(heads)
            isReportDue = true
        }
    }

    /// In a large cluster: whether the whole roster has been surveyed since a former member's logs ended. An earlier or a
    /// partial survey says nothing about the entries that it has sent only to the other side of a partition.
    ///
    /// - Parameter removedAt: The hybrid timestamp of the latest removal of any member.
    package func isSurveyed(afterEndOf node: ReplicaID, removedAt: UInt64) -> Bool {
        let ends = log.allLogs(of: node).map { log.latestTime(of: $0, at: log.head(of: $0)) }
        return (ends + [survey.lastRetirement, removedAt]).allSatisfy { $0 <= survey.settledForRoster }
    }

    /// In a large cluster: whether this node has every entry that a known member wrote up to `throughMs` on the hybrid
    /// logical clock. Also true if all members are known to have applied every write that this node has.
    package func isSurveyed(throughMs: UInt64) -> Bool { survey.settled >= min(throughMs << 16, survey.lastWrite) }

    /// Whether every cluster member has applied an entry, as far as this node can tell.
    func isReadByRoster(_ entry: VersionVector.Entry, _ others: Others) -> Bool {
        guard !others.hasAbsent else { return false }
        guard isRelaying else { return isReadByAllMembers(entry, others.known) }
        return log.latestTime(of: entry.replica, at: entry.sequence) <= survey.settledForRoster
    }

    /// Whether every known member has applied an entry, as far as this node can tell.
    func isReadByAllMembers(_ entry: VersionVector.Entry, _ known: [ReplicaID]) -> Bool {
        if isRelaying { return log.latestTime(of: entry.replica, at: entry.sequence) <= survey.settled }
        return known.allSatisfy { peer in
            log.head(of: entry.replica, in: stability.vector(of: peer) ?? VersionVector()) >= entry.sequence
        }
    }
}
