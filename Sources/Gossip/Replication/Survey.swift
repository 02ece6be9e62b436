import CRDT

/// Finds out in a large cluster up to when every known member has read everything. In small ones, `Stability` does.
///
/// The member with the lowest id writes a *survey* into its log. Every member that reads it answers with how far its own
/// logs go. Answers take the way back that the survey came, and are passed on together, so one costs about 17 bytes for each node on
/// its way. From them follow two things:
///
/// 1. What a member writes after it has read a survey is stamped later. So once the asking node has read all logs as far
///    as the answers say, it has everything that is stamped up to that survey. Its next survey *covers* that: by causal
///    delivery, whoever reads the next one has read all of it.
/// 2. Once all members have answered the next one, everything up to that time is *settled*. The survey after it tells
///    them.
///
/// So every member collects the same, and names it by a single entry, that survey. Members that are dead but known hold this up, as
/// they do in small clusters. While nobody writes, there are no surveys.
package struct Survey: Sendable {
    /// One that this node has written.
    struct Round: Sendable {
        let sequence: UInt64
        /// When it was written, and up to when it covers everything, as packed times.
        let time: UInt64
        let covers: UInt64
    }

    /// What a survey says: everything stamped up to `time`, packed, was read by every member that has read the writer's entry
    /// `sequence`, and all have.
    package struct Result: Equatable, Sendable {
        var time: UInt64 = 0
        var sequence: UInt64 = 0
        /// The writer has left out a member of the roster, because it has been away for long.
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

    /// The most rounds remembered, and the most surveys of which the way is known.
    private static let maximumRounds = 16
    /// The pause between two surveys doubles so often at most; less often if everybody could answer.
    private static let mostDoublings = 6
    private static let doublingsAmongPresent = 3

    /// The surveys of this node, the oldest first.
    private var rounds: [Round] = []
    /// For each member and each of its logs, the last survey that it has answered, and how far the log went then.
    private var answers: [ReplicaID: (sequence: UInt64, head: UInt64)] = [:]
    private var lastAsked = Instant(microseconds: 0)
    /// Who was to answer the last one.
    private var lastKnown: [ReplicaID] = []

    /// The last survey that this node has read, and the link over which it came.
    private(set) var last: VersionVector.Entry?
    private(set) var way: LinkID?
    /// The links over which the last surveys have come, some of which may have to wait.
    private var ways: [(survey: VersionVector.Entry, link: LinkID)] = []
    /// Answers to it that are to be passed on: for each member, one more than the last number of its log.
    private(set) var passing = VersionVector()

    /// A packed time: every known member has read everything that is stamped up to it.
    private(set) var settled: UInt64 = 0
    /// The same for the whole roster. The asking node may have forgotten a member that this node still knows.
    private(set) var settledForRoster: UInt64 = 0
    /// The last stamp of an entry that is no survey.
    var lastWrite: UInt64 = 0

    // MARK: - Asking

    /// Returns what the next survey says, if one is due.
    mutating func ask(_ known: [ReplicaID], areAllPresent: Bool = false, spacingMs: UInt64, now: Instant) -> Result? {
        guard settled < lastWrite else { return nil }
        let all = answeredByAll(known)
        // While somebody does not answer, the pauses double, but for new members.
        let unanswered = known == lastKnown ? rounds.count { $0.sequence > all?.sequence ?? 0 } : 0
        let doublings = min(unanswered, areAllPresent ? Self.doublingsAmongPresent : Self.mostDoublings)
        guard now.milliseconds(since: lastAsked) >= spacingMs << UInt64(doublings) else { return nil }
        (lastAsked, lastKnown) = (now, known)
        return all.map { Result(time: $0.covers, sequence: $0.sequence) } ?? Result()
    }

    /// The last round that all these members have answered.
    private func answeredByAll(_ known: [ReplicaID]) -> Round? {
        var least = UInt64.max
        for member in known { least = min(least, answers[member]?.sequence ?? 0) }
        return rounds.last { $0.sequence <= least }
    }

    /// This node has written a survey.
    mutating func asked(_ sequence: UInt64, time: UInt64, _ known: [ReplicaID], log: borrowing ReplicatedLog) {
        var covers = rounds.last?.covers ?? 0
        if let all = answeredByAll(known) {
            answers = answers.filter { $0.value.sequence >= all.sequence }
            if answers.allSatisfy({ log.head(of: $0.key) >= $0.value.head }) { covers = max(covers, all.time) }
        } else if answers.count > VersionVector.maximumEntries {
            answers = [:]
        }
        rounds.append(Round(sequence: sequence, time: time, covers: covers))
        if rounds.count > Self.maximumRounds { rounds.removeFirst() }
    }

    /// Forgets the rounds so far: another member asks from now on, or they left out a member that has returned.
    mutating func stopAsking() { if !rounds.isEmpty { (rounds, answers) = ([], [:]) } }

    /// Notes answers to a survey of this node.
    mutating func answered(_ sequence: UInt64, _ heads: VersionVector) {
        for entry in heads.entries where answers[entry.replica]?.sequence ?? 0 < sequence {
            answers[entry.replica] = (sequence, entry.sequence - 1)
        }
    }

    // MARK: - Answering

    /// A survey has come, for the first time.
    mutating func arrived(_ survey: VersionVector.Entry, over link: LinkID) {
        guard !ways.contains(where: { $0.survey == survey }) else { return }
        ways.append((survey, link))
        if ways.count > Self.maximumRounds { ways.removeFirst() }
    }

    /// This node has read a survey. `heads` names its own logs, among them the one that has the node's id.
    mutating func read(_ survey: VersionVector.Entry, heads: [ReplicaID: UInt64]) {
        (last, passing) = (survey, VersionVector(heads.mapValues { $0 + 1 }))
        way = ways.first { $0.survey == survey }?.link
    }

    /// Answers of others to the same survey have come.
    mutating func pass(_ heads: VersionVector) {
        if passing.entries.count + heads.entries.count <= VersionVector.maximumEntries { passing.merge(heads) }
    }

    /// The answers have left.
    mutating func passed() { passing = VersionVector() }

    mutating func settle(_ result: Result) {
        settled = max(settled, result.time)
        if !result.isPartial { settledForRoster = max(settledForRoster, result.time) }
    }
}

extension Replication {
    /// The time between two surveys, in probe intervals. Answers need about one for each link of their way; if they need more time, the
    /// pause doubles.
    private static let surveyIntervals: UInt64 = 3

    /// Writes the next survey if it is due and this node is the one that asks.
    mutating func advanceSurvey(_ others: Others, now: Instant, into effects: inout [Effect]) {
        guard others.present.allSatisfy({ node < $0 }) else { return survey.stopAsking() }
        let spacingMs = profile.probeIntervalMs * Self.surveyIntervals
        let areAllPresent = others.present.count == others.known.count
        guard var result = survey.ask(others.known, areAllPresent: areAllPresent, spacingMs: spacingMs, now: now) else {
            return
        }
        result.isPartial = others.hasAbsent
        effects.append(.survey(result, others.known))
    }

    /// Applies a survey that was written or read.
    mutating func noteSurvey(_ body: RawSpan, by survey: VersionVector.Entry) {
        guard let result = try? Survey.Result(body) else { return counters.malformed += 1 }
        if survey.replica != log.me {
            let own = [node] + log.namedLogs(of: node)
            self.survey.read(survey, heads: own.reduce(into: [:]) { $0[$1] = log.head(of: $1) })
            isReportDue = true
        }
        guard result.sequence > 0, result.time > self.survey.settled else { return }
        self.survey.settle(result)
        // Nodes forget an absent member at different times. One that still waits for it must not compact without it.
        guard !result.isPartial || stability.hasAbsent else { return }
        // Whoever has read that survey has read everything that it depends on.
        var vector = VersionVector()
        vector.advance(survey.replica, to: result.sequence)
        stability.settle(Stability.Cut(time: result.time, vector: vector))
    }

    /// Sends answers on their way to the node that has asked.
    mutating func passAnswers(into effects: inout [Effect], _ out: inout [UInt8]) {
        guard let last = survey.last, !survey.passing.entries.isEmpty, let i = survey.way.flatMap({ index(of: $0) })
        else { return }
        let start = Frame.begin(.answers, into: &out)
        out.append(replica: last.replica)
        out.append(varint: last.sequence)
        survey.passing.encode(into: &out)
        finish(start, i, into: &effects, &out)
        survey.passed()
    }

    mutating func receiveAnswers(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let about = VersionVector.Entry(replica: try cursor.replica(bytes), sequence: try cursor.varint(bytes))
        let heads = try VersionVector(&cursor, bytes)
        if about.replica == log.me {
            survey.answered(about.sequence, heads)
        } else if about == survey.last {
            survey.pass(heads)
            isReportDue = true
        }
    }

    /// In a large cluster: whether every known member has read everything that this node has of a node's logs.
    package func isReadByEverybody(_ node: ReplicaID) -> Bool {
        log.allLogs(of: node).allSatisfy { log.latestTime(of: $0, at: log.head(of: $0)) <= survey.settled }
    }

    /// In a large cluster: whether this node has everything that any known member wrote up to a stamp time, in
    /// milliseconds, or nothing was written since the last result.
    package func isSurveyed(throughMs: UInt64) -> Bool { survey.settled >= min(throughMs << 16, survey.lastWrite) }

    /// Whether every member of the roster has read an entry, as far as this node can tell.
    func isReadByRoster(_ entry: VersionVector.Entry, _ others: Others) -> Bool {
        guard !others.hasAbsent else { return false }
        guard isRelaying else { return isReadByEverybody(entry, others.known) }
        return log.latestTime(of: entry.replica, at: entry.sequence) <= survey.settledForRoster
    }

    /// Whether every known member has read an entry, as far as this node can tell.
    func isReadByEverybody(_ entry: VersionVector.Entry, _ known: [ReplicaID]) -> Bool {
        if isRelaying { return log.latestTime(of: entry.replica, at: entry.sequence) <= survey.settled }
        return known.allSatisfy { peer in
            log.head(of: entry.replica, in: stability.vector(of: peer) ?? VersionVector()) >= entry.sequence
        }
    }
}
