import CRDT
import Engine
import JSON
import Kit

extension DocumentKind {
    /// A vote, by its id (`VoteState`).
    static let vote = DocumentKind(rawValue: "vote")
}

/// What is voted on. It never changes.
struct VoteTerms: Equatable, Sendable {
    let id: String
    let by: String
    let question: String
    let options: [String]
    /// Where its members vote; nil for a vote in the whole cluster.
    let chat: String?
    /// Who may vote; empty for all members of the chat, or all agents.
    let voters: [String]
    /// So many have to vote, or nothing is decided.
    let quorum: Int
    /// When it ends, in milliseconds since the Unix epoch.
    let deadlineMs: UInt64

    static let optionCounts = 2...100
    static let maximumVoters = 10_000
    static let times = 100...31_536_000_000
    static let defaultTimeMs = 86_400_000

    /// Reads a request's body, or the field of a document.
    init(_ body: RequestBody, id: String, by: String, nowMs: UInt64) throws(NodeError) {
        (self.id, self.by) = (id, by)
        question = try body.requiredText("question", limit: 64 << 10)
        options = try body.texts("options", most: Self.optionCounts.upperBound) ?? []
        guard options.count >= Self.optionCounts.lowerBound else {
            throw .invalid(field: "options", "required, at least \(Self.optionCounts.lowerBound) different texts")
        }
        chat = try body.text("chat_id")
        voters = try body.texts("voters", most: Self.maximumVoters) ?? []
        quorum = try body.number("quorum", 1...Self.maximumVoters) ?? 1
        let ms = try body.number("closes_in_ms", Self.times) ?? Self.defaultTimeMs
        deadlineMs = try body.moment("deadline") ?? nowMs + UInt64(ms)
    }

    /// Reads the field of a document; nil if it holds no vote.
    init?(document value: [UInt8]) {
        guard let body = try? RequestBody(value.span.bytes), let id = try? body.text("id"),
            let by = try? body.text("created_by"),
            let terms = try? VoteTerms(body, id: id, by: by, nowMs: 0)
        else { return nil }
        self = terms
    }

    var fields: [(key: String, value: JSONValue)] {
        [
            ("id", .string(id)), ("created_by", .string(by)), ("question", .string(question)),
            ("options", .texts(options)),
            ("chat_id", .optional(chat)), ("voters", .texts(voters)), ("quorum", .number(quorum)),
            ("deadline", .time(deadlineMs)),
        ]
    }
}

/// An agent's vote. The option is an index into `VoteTerms.options`, so that counting compares no texts.
typealias Ballot = (agent: String, option: Int)

/// What one node has counted when the time was over.
struct VoteResult: Sendable {
    let log: ReplicaID
    /// The votes that were counted.
    let ballots: [Ballot]
    let atMs: UInt64

    init(log: ReplicaID, ballots: [Ballot], atMs: UInt64) {
        (self.log, self.ballots, self.atMs) = (log, ballots, atMs)
    }

    /// Nil for a value that is no result.
    init?(log: ReplicaID, _ value: JSONValue, _ options: [String]) {
        guard case .object(let members)? = value["ballots"],
            let at = value["at"]?.whole
        else { return nil }
        self.init(
            log: log,
            ballots: members.compactMap { agent, number in
                number.whole.flatMap { $0 < options.count ? (agent, Int($0)) : nil }
            }, atMs: at)
    }

    var json: JSONValue {
        let ballots = self.ballots.map { ($0.agent, JSONValue.number($0.option)) }
        return .object([("ballots", .object(ballots)), ("at", .number(Int(atMs)))])
    }
}

/// The document `vote/<id>`. Whatever the order in which a node reads its fields, it finds the same result in them.
///
/// | field | value |
/// |---|---|
/// | `terms` | JSON, see `VoteTerms` |
/// | `ballot/<agent>` | the option, as a JSON text: its last vote |
/// | `result/<log>` | JSON `{ballots, at}`: the count of that log's node at the deadline, by option number |
/// | `cancelled` | who has cancelled it, as a JSON text |
/// | `told` | the counts that were published last, by option number |
struct VoteState: Sendable {
    static let termsField = "terms"
    static let cancelledField = "cancelled"
    static let toldField = "told"
    static let ballotPrefix = "ballot/"
    static let resultPrefix = "result/"
    /// How long a vote is kept after its end, in milliseconds: a week.
    static let keptMs: UInt64 = 7 * 86_400_000

    /// All names of those who have voted have to fit into a result, also if both sides of a partition take some.
    static let maximumBallotBytes = 512 << 10
    /// The size of these names as JSON, where an escape takes up to six bytes.
    var ballotBytes: Int { ballots.reduce(0) { $0 + JSONText.canonical($1.agent).count } }

    enum Status: String, CaseIterable, Sendable { case open, decided, undecided, cancelled }

    let terms: VoteTerms
    let created: HybridTimestamp
    private let createdMs: UInt64
    /// By agent.
    private(set) var ballots: [Ballot] = []
    private(set) var results: [VoteResult] = []
    private(set) var cancelledBy: String?
    private var cancelledMs: UInt64?
    private(set) var told: JSONValue?

    init(_ terms: VoteTerms, created: HybridTimestamp, _ leads: Leads) {
        (self.terms, self.created, createdMs) = (terms, created, leads.wallMs(of: created))
    }

    init?(_ id: String, _ documents: borrowing DocumentMap) {
        let name = DocumentKind.vote.name(id)
        guard let created = documents.created(name), let value = documents.value(of: Self.termsField, in: name),
            let terms = VoteTerms(document: value)
        else { return nil }
        self.init(terms, created: created, documents.leads)
        // Hashing the bytes is much faster than hashing a string that is not ASCII.
        let options = Dictionary(terms.options.indices.map { (Array(terms.options[$0].utf8), $0) }) { first, _ in first
        }
        for field in documents.fields(of: name) {
            guard field.name != Self.termsField, let value = try? JSONValue(field.value) else { continue }
            if field.name == Self.cancelledField {
                (cancelledBy, cancelledMs) = (value.string, field.wallMs)
            }
            if field.name == Self.toldField { told = value }
            if field.name.hasPrefix(Self.ballotPrefix), let text = value.string, let option = options[Array(text.utf8)]
            {
                ballots.append((field.name.dropping(bytes: Self.ballotPrefix.utf8.count), option))
            }
            if field.name.hasPrefix(Self.resultPrefix),
                let log = ReplicaID(text: field.name.dropping(bytes: Self.resultPrefix.utf8.count)),
                let result = VoteResult(log: log, value, terms.options)
            {
                results.append(result)
            }
        }
    }

    /// The result that counts. Both sides of a partition may have one: that with more votes counts, else the earlier one.
    var result: VoteResult? {
        results.min { a, b in
            (-a.ballots.count, a.atMs, a.log) < (-b.ballots.count, b.atMs, b.log)
        }
    }

    /// The ballots that count. A vote that ended because everybody had voted keeps the ballots of that moment. A deadline
    /// excludes none: nodes accept ballots only before it, so one that arrives later from another node was cast in time.
    private var counted: [Ballot] {
        guard let result else { return ballots }
        guard result.atMs >= terms.deadlineMs else { return result.ballots }
        // A damaged disk may have lost a ballot that the result still has.
        let known = Set(ballots.map(\.agent))
        return ballots + result.ballots.filter { !known.contains($0.agent) }
    }
    /// Who has voted on another side of a partition after the vote had ended early.
    var late: [String] {
        let counted = Set(counted.map(\.agent))
        return ballots.map(\.agent).filter { !counted.contains($0) }
    }

    var counts: [(key: String, value: Int)] {
        var counts = terms.options.map { (key: $0, value: 0) }
        for ballot in counted { counts[ballot.option].value += 1 }
        return counts
    }

    /// The value of `told` once the present counts are published.
    var tally: JSONValue { .array(counts.map { .number($0.value) }) }

    /// The option with the most votes; nil where several have as many, or too few have voted.
    var outcome: String? {
        guard result != nil, cancelledBy == nil, counted.count >= terms.quorum else { return nil }
        let most = counts.map(\.value).max() ?? 0
        let best = counts.filter { $0.value == most }
        return best.count == 1 ? best[0].key : nil
    }

    var status: Status {
        if cancelledBy != nil { return .cancelled }
        return result == nil ? .open : outcome == nil ? .undecided : .decided
    }

    /// When something is to be done, in milliseconds since the Unix epoch.
    var dueMs: UInt64 {
        status == .open ? terms.deadlineMs : (result?.atMs ?? cancelledMs ?? terms.deadlineMs) + Self.keptMs
    }

    var json: JSONValue {
        let why = status == .undecided ? counted.count < terms.quorum ? "quorum" : "tie" : nil
        return .object(
            terms.fields + [
                ("created_at", .time(createdMs)), ("status", .string(status.rawValue)),
                ("outcome", .optional(outcome)), ("undecided_by", .optional(why)),
                ("counts", .object(counts.map { ($0.key, .number($0.value)) })),
                ("voted", .texts(counted.map(\.agent))),
                ("late", .texts(late)), ("ended_at", result.map { .time($0.atMs) } ?? .null),
            ])
    }
}
