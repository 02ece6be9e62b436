import CRDT
import Chats
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// A vote, by its id (`VoteState`).
    static let vote = DocumentKind(rawValue: "vote")
}

/// The question, options and electorate of a vote, stored exactly as the client gave them.
struct Motion: Equatable, JSONRecord {
    var question = "", options: [Name] = [], chat: Name?, voters: [Name] = [], quorum = 1

    static let maximumVoters = 10_000
    static let fields: [JSONField<Self>] = [
        .required("question", \.question, .text(bytes: 1...64 << 10)),
        .required("options", \.options, .distinct(.name, count: 2...100), "The options, which must be distinct."),
        .field(
            "chat_id", \.chat, .optional(.name),
            "The chat whose members vote. By default all agents of the cluster vote."),
        .field("voters", \.voters, .distinct(.name, count: 0...maximumVoters), "If given, only these agents vote."),
        .field("quorum", \.quorum, .integer(1...maximumVoters), "The number of ballots that a decision needs."),
    ]
}

/// The terms of a vote. They never change.
struct VoteTerms: JSONRecord {
    var id: Name = "", by: Name = "", motion = Motion(), deadlineMs: UInt64 = 0
    /// The duration, if the request gave one instead of a deadline. It is stored to recognize a retry, whose computed
    /// deadline would differ.
    var closesInMs: UInt64?

    static let times = 100...31_536_000_000
    static let defaultTimeMs: UInt64 = 86_400_000
    static let fields: [JSONField<Self>] = [
        .required("id", \.id, .anyName), .required("created_by", \.by, .anyName), .inline(\.motion),
        .required("deadline_at", \.deadlineMs, .time), .field("closes_in_ms", \.closesInMs, .optional(.count)),
    ]
}

/// An agent, and the index of its option in `Motion.options`.
typealias Ballot = (key: Name, value: Int)

/// The ballots that one node has counted at the end of a vote.
struct VoteResult: JSONRecord {
    /// The log of the node that counted. It is stored in the field's name, not in its value.
    var log = ReplicaID(0)
    var ballots: [Ballot] = [], atMs: UInt64 = 0
    /// Whether a majority has agreed on it. Stored votes and clusters of version 12 have results without one.
    var isFinal = false

    static let fields: [JSONField<Self>] = [
        .required("ballots", \.ballots, .entries(of: .count)), .required("at", \.atMs, .integer(0...1 << 53 - 1)),
        .flag("final", \.isFinal),
    ]
}

/// The document `vote/<id>`. The result does not depend on the order in which a node receives the fields.
struct VoteState: JSONView {
    static let termsField = Stored(.vote, "terms", VoteTerms.jsonType)
    /// Missing outside a chat, and in votes that are older than release 0.3.0.
    static let chatField = Stored(.vote, "chat", ChatCreation.jsonType)
    /// The agent or node that has cancelled the vote.
    static let cancelledField = Stored(.vote, "cancelled", .anyName)
    /// The counts that were published last, in the order of the options.
    static let publishedField = Stored<[Int]>(.vote, "told", .list(of: .count))
    /// Each agent's latest choice.
    static let ballotTable = Table(.vote, "ballot", .anyName)
    /// The result from each node that counted the ballots, by log.
    static let resultTable = Table(.vote, "result", VoteResult.jsonType)
    /// The last proposal of each node. The key is `<node>` or `<node>/<log>`.
    static let endingTable = Table(.vote, "ending", VoteEnding.jsonType)
    /// How long a vote is kept after its end, in milliseconds: a week.
    static let keptMs: UInt64 = 7 * 86_400_000

    /// Limits the total size of the voters' names, so that a result fits into one write even if both sides of a
    /// partition accept ballots.
    static let maximumBallotBytes = 512 << 10
    /// The size of the voters' names as JSON, where an escape takes up to six bytes.
    private(set) var ballotBytes = 0

    enum Status: String, CaseIterable, Sendable { case open, decided, undecided, cancelled }

    private(set) var terms: VoteTerms
    let chatCreation: ChatCreation?
    let created: HybridTimestamp
    private let createdMs: UInt64
    /// Sorted by agent.
    private(set) var ballots: [Ballot] = []
    private(set) var results: [VoteResult] = []
    /// The proposals for the end of an open vote.
    private(set) var endings: [VoteEnding] = []
    private var cancelledMs: UInt64?
    private(set) var published: [Int]?

    init(_ terms: VoteTerms, in chatCreation: ChatCreation?, created: HybridTimestamp, _ leads: Leads) {
        self.chatCreation = chatCreation
        (self.terms, self.created, createdMs) = (terms, created, leads.wallMs(of: created))
    }

    init?(_ id: Name, _ documents: borrowing DocumentMap) throws(NodeError) {
        let name = DocumentKind.vote.name(id)
        guard let created = documents.created(name) else { return nil }
        try self.init(documents.fields(of: name), created: created, documents.leads)
        // The chat may have been renamed.
        if let id = terms.motion.chat, let chat = chatCreation?.chat(id, in: documents) { terms.motion.chat = chat.id }
    }

    /// Nil if the fields have no terms.
    init?(_ fields: [DocumentMap.Field], created: HybridTimestamp, _ leads: Leads) throws(NodeError) {
        guard let terms = try Self.termsField.value(in: fields) else { return nil }
        self.init(terms, in: try Self.chatField.value(in: fields), created: created, leads)
        cancelledMs = fields.first { $0.name == Self.cancelledField.name }?.wallMs
        published = try Self.publishedField.value(in: fields)
        // Ignore ballots for unknown options. Both sides of a partition may have opened a vote with this id and
        // different options.
        let options = Dictionary(uniqueKeysWithValues: zip(terms.motion.options, 0...))
        ballots = try Self.ballotTable.entries(in: fields).compactMap { entry in
            options[entry.value].map { (entry.key, $0) }
        }
        ballotBytes = ballots.reduce(0) { $0 + $1.key.canonical.count }
        results = try Self.resultTable.entries(in: fields).compactMap { entry in
            let ballots = entry.value.ballots.filter { $0.value < options.count }
            return ReplicaID(text: entry.key.text).map {
                VoteResult(log: $0, ballots: ballots, atMs: entry.value.atMs, isFinal: entry.value.isFinal)
            }
        }
        guard status == .open else { return }
        endings = try Self.endingTable.decisions(in: fields).map { node, entry in
            var ending = entry.value
            ending.node = node
            return ending
        }
    }

    /// The position of an agent's ballot, or the one at which it would be inserted.
    private func position(of agent: Name) -> Int { ballots.partitionPoint { $0.key >= agent } }

    func hasBallot(of agent: Name) -> Bool { ballots[position(of: agent)...].first?.key == agent }

    /// Adds or replaces a ballot, with the same result as reading the document again.
    mutating func record(_ ballot: Ballot) {
        let at = position(of: ballot.key)
        guard !hasBallot(of: ballot.key) else { return ballots[at] = ballot }
        ballots.insert(ballot, at: at)
        ballotBytes += ballot.key.canonical.count
    }

    /// The winning result. If both sides of a partition have one, the result with more ballots wins, then the earlier
    /// one.
    var result: VoteResult? {
        results.min { a, b in
            (-a.ballots.count, a.atMs, a.log) < (-b.ballots.count, b.atMs, b.log)
        }
    }

    /// The ballots that count: those of the result. If a single node has ended the vote at the deadline, all ballots count,
    /// including those replicated later: no node accepts a ballot after the deadline.
    private var counted: [Ballot] {
        guard let result else { return ballots }
        guard !result.isFinal, result.atMs >= terms.deadlineMs else { return result.ballots }
        // Count all ballots, plus any that only the stored result lists, since a damaged disk may have lost a ballot's
        // own field.
        let known = Set(ballots.map(\.key))
        return ballots + result.ballots.filter { !known.contains($0.key) }
    }
    /// Agents whose ballots, cast on another side of a partition, missed the end of the vote.
    var late: [Name] {
        guard result != nil else { return [] }
        let counted = Dictionary(counted.map { ($0.key, $0.value) }) { $1 }
        return ballots.filter { counted[$0.key] != $0.value }.map(\.key)
    }

    var counts: [(key: Name, value: Int)] {
        var counts = terms.motion.options.map { (key: $0, value: 0) }
        for ballot in counted { counts[ballot.value].value += 1 }
        return counts
    }

    /// The option with the most votes; nil for a tie, or if the quorum was not reached.
    var outcome: Name? {
        guard result != nil, cancelledMs == nil, counted.count >= terms.motion.quorum else { return nil }
        let most = counts.map(\.value).max() ?? 0
        let best = counts.filter { $0.value == most }
        return best.count == 1 ? best[0].key : nil
    }

    var status: Status {
        if cancelledMs != nil { return .cancelled }
        return result == nil ? .open : outcome == nil ? .undecided : .decided
    }

    /// When the vote must be closed or, if it has ended, deleted. In milliseconds since the Unix epoch.
    var dueMs: UInt64 {
        status == .open ? terms.deadlineMs : (result?.atMs ?? cancelledMs ?? terms.deadlineMs) + Self.keptMs
    }

    private var undecidedBy: String? {
        status != .undecided ? nil : counted.count < terms.motion.quorum ? "quorum" : "tie"
    }

    static let schemaName: String? = "Vote"
    static let fields: [JSONField<Self>] = [
        .inline(computed: \.terms), .computed("created_at", \.createdMs, .time), .computed("status", \.status, .choice),
        .computed("outcome", \.outcome, .optional(.anyName), "The option with the most votes."),
        .computed("undecided_by", \.undecidedBy, .optional(.oneOf(["quorum", "tie"]))),
        .computed("counts", \.counts, .entries(of: .count)),
        .computed("voted", { $0.counted.map(\.key) }, .list(of: .anyName), "The agents whose ballots count."),
        .computed(
            "late", \.late, .list(of: .anyName), "Agents whose ballots the majority lacked when it ended the vote."),
        .computed("ended_at", \.result?.atMs, .optional(.time)),
    ]

    /// Renders the vote, and charges the work of reading and rendering it.
    func rendered(_ meter: Meter) -> Encoded<VoteState> {
        let (json, motion) = (encoded(), terms.motion)
        meter.charge(
            steps: 10 * (17 + 2 * motion.options.count + motion.voters.count + 2 * ballots.count), bytes: 4 * json.count
        )
        return Encoded(bytes: json)
    }
}
