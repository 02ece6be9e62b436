import Access
import CRDT
import Engine
import Gossip
import JSON
import Kit
import Spending

extension DocumentKind {
    /// One run of a workflow.
    static let execution = DocumentKind(rawValue: "execution")
    /// A workflow by name: each version of its definition, and which one is new.
    static let workflow = DocumentKind(rawValue: "workflow")
}

extension HybridTimestamp {
    /// Before any write.
    static let none = HybridTimestamp(time: 0, replica: ReplicaID(0))
}

/// The document `execution/<id>`. Every field has one writer, so the sides of a partition overwrite nothing. That writer
/// is a log, so a disk image cannot overwrite the results of the node whose id it shares. Only claims belong to nodes.
///
/// | field | written by | value |
/// |---|---|---|
/// | `terms` | who accepted it | `ExecutionTerms` |
/// | `claim/<node>/<part>` | a node that decided | `PartClaim`: who does a part, or until when it waits |
/// | `result/<log>/<part>` | the node at which the agent answered | `PartResult` |
/// | `note/<log>/<part>` | the node at which the agent spoke | `{basis, value}`: the checkpoint for the next attempt |
/// | `usage/<log>/<part>` | the node that a gateway told | model usage: `[Usage]` |
/// | `wish/<log>` | the node that was asked | `{state, by}`: cancelled, paused, running, or failed for a deadline that has passed |
/// | `orphan/<log>` | a node that decided | whether its parent no longer leads to it; the latest counts |
/// | `end/<log>` | a node that decided | `ExecutionEnd` |
///
/// A part is a step, `step.3` for the fourth element of its list, and either of these after `undo.`. Claims, results, notes and endings count
/// only while their `Basis` holds.
enum ExecutionField: String {
    case claim, result, note, usage, wish, orphan, end

    static let terms = "terms"

    /// The name of the field that this node writes now.
    func own(_ part: String?, _ tx: borrowing Transaction) -> String {
        "\(rawValue)/\(self == .claim ? tx.cluster.me : tx.cluster.myLog)" + (part.map { "/\($0)" } ?? "")
    }

    /// Writes this node's field of an execution.
    @discardableResult
    func put(_ value: [UInt8], part: String? = nil, of id: Name, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp
    {
        try tx.put(DocumentKind.execution.name(id), [.set(field: own(part, tx), value: value)])
    }

    /// Parses `<kind>/<writer>[/<part>]`.
    static func split(_ name: String) -> (kind: Self, writer: ReplicaID, part: String)? {
        let kind = Name(bytes: name.utf8.prefix { $0 != UInt8(ascii: "/") }).text
        let rest = name.dropping(bytes: kind.utf8.count + 1)
        guard let kind = Self(rawValue: kind), let writer = ReplicaID(text: String(rest.prefix(16))) else { return nil }
        return (kind, writer, rest.dropping(bytes: 17))
    }
}

extension JSONField {
    /// A stored flag, which is left out while it is false.
    fileprivate static func flag(_ name: String, _ path: Path<Bool>) -> Self {
        field(name, path, .bool).omitting(json: "false")
    }

    /// A stored value, which is left out while it is nil.
    package static func ifSet<Value>(
        _ name: String, _ path: Path<Value?>, _ type: JSONType<Value>, _ about: String = ""
    )
        -> Self
    {
        field(name, path, .nullable(type), about).omittingNull
    }
}

/// The request with which an execution began.
struct ExecutionTerms: Equatable, JSONRecord {
    var workflow: Name = ""
    var version = ""
    var input = JSONValue.null
    var by: Name = ""
    /// The caller who started it, its parent or its schedule.
    var author = Author()
    /// The callers who defined the workflows above it and, last, its own workflow (`Mandate`).
    var definers: [Author] = []
    /// The workflow itself, for an execution that brings its own.
    var definition: JSONValue?
    /// The time within which it must end.
    var timeoutMs: UInt64?
    var labels: [String: String] = [:]
    /// The execution whose results it began with.
    var forkOf: Name?
    /// The schedule that began it, and the time for which it did, in milliseconds since the Unix epoch.
    var schedule: Name?
    var scheduledMs: UInt64 = 0
    /// The part of another execution that waits for this one, `ID/PART`, and how deep it lies.
    var parent: String?
    var depth = 0
    /// The basis of that part.
    var basis = Basis.start
    /// The most executions that it and its descendants may start. A parent divides its allowance evenly among its
    /// children, so the size of a tree is limited without any node having to count it.
    var descendants = Workflows.maximumDescendants

    /// The caller who defined its own workflow.
    var definer: Author { definers.last ?? author }

    /// The author is the only definer unless others are stored.
    private var storedAuthor: Author {
        get { author }
        set { (author, definers) = (newValue, definers.isEmpty ? [newValue] : definers) }
    }

    private var storedDefiners: [Author]? {
        get { definers == [author] ? nil : definers }
        set { definers = newValue ?? definers }
    }

    static let fields: [JSONField<Self>] = [
        .required("workflow", \.workflow, .anyName), .required("version", \.version, .text),
        .field("input", \.input, .json), .field("by", \.by, .anyName), .field("author", \.storedAuthor, .record),
        .ifSet("definers", \.storedDefiners, .list(of: .record)), .ifSet("parent", \.parent, .text),
        .field("depth", \.depth, .count).omitting(json: "0"),
        .field("descendants", \.descendants, .count).omitting(json: "\(Workflows.maximumDescendants)"),
        .field("basis", \.basis, .record).omitting(json: #""0""#), .field("definition", \.definition, .optional(.json)),
        .ifSet("schedule", \.schedule, .anyName), .field("scheduled_at", \.scheduledMs, .count).omitting(json: "0"),
        .ifSet("fork_of", \.forkOf, .anyName), .ifSet("timeout_ms", \.timeoutMs, .count),
        .field("labels", \.labels, .labels).omitting(json: "{}"),
    ]
}

/// What a node decided last about one part of an execution.
struct PartClaim: FencedDecision, JSONRecord, Equatable {
    enum State: String, CaseIterable, Sendable {
        /// An agent does it, or another execution.
        case running
        /// It is tried again at `untilMs`, or time, an answer or an event has to come until then.
        case waiting
        /// All attempts have failed.
        case failed
    }

    /// It is stored in the name of the field.
    var node = ReplicaID(0)
    var token = FencingToken.lowest
    var state = State.running
    var agent: Name = ""
    /// The connection over which the agent works; nil for one that asks for work by HTTP, and while it is gone.
    var seat: ConsumerID? {
        get { connection.consumer }
        set { connection = GrantConnection(newValue) }
    }
    var connection = GrantConnection()
    /// Until when the claim or the pause lasts, in milliseconds since the Unix epoch; 0 for ever.
    var untilMs: UInt64 = 0
    /// Which attempt it is, from 1 on, and how often its agent was lost: that is no failure.
    var attempt = 1
    var lost = 0
    var reason: String?
    /// When the attempt began.
    var atMs: UInt64 = 0
    var seen = SeenTokens()
    /// Other agents that had the part before, the latest last. Their results may still come.
    var earlierAgents: [Name] = []
    var isProposal = false
    var confirmed: GrantVersion?
    var basis = Basis.start
    /// Tokens up to this one were given out on another basis.
    var voidToken: FencingToken?
    /// How many acts the decisions about the part have followed so far: grants to agents, and reported failures.
    var acts = 0
    /// It was concluded from a timer, a lost connection or a child's ending, and yields to a claim with more `acts`.
    var isProvisional = false
    /// For a failure: the `Execution.ending` of the child that has failed.
    var childEnding: Basis?

    /// No decision revokes a losing claim, because its agent's node withdraws it. So `seen` lists every claim.
    func holds(at nowMs: UInt64) -> Bool { false }

    private var otherAgents: [Name] {
        get { earlierAgents.filter { $0 != agent } }
        set { earlierAgents = newValue }
    }

    static let fields: [JSONField<Self>] = [
        .required("token", \.token, .record), .required("state", \.state, .choice), .field("agent", \.agent, .anyName),
        .field("until", \.untilMs, .count), .field("attempt", \.attempt, .integer(1...1 << 31)),
        .field("at", \.atMs, .count), .inline(\.connection), .flag("proposal", \.isProposal),
        .ifSet("confirmed", \.confirmed, .record), .field("basis", \.basis, .record).omitting(json: #""0""#),
        .ifSet("void", \.voidToken, .record), .field("acts", \.acts, .integer(0...1 << 31)).omitting(json: "0"),
        .flag("provisional", \.isProvisional), .ifSet("child", \.childEnding, .record),
        .field("lost", \.lost, .integer(0...1 << 31)).omitting(json: "0"), .ifSet("reason", \.reason, .text),
        .field("earlier", \.otherAgents, .list(of: .anyName)).omitting(json: "[]"),
        .field("seen", \.seen, .record).omitting(json: "{}"),
    ]
}

/// What an agent said about a part, at whichever node.
struct PartResult: Equatable, JSONRecord {
    var token = FencingToken.lowest
    var agent: Name = ""
    /// What came out; nil for a failure.
    var value: JSONValue?
    /// Why it failed, when to try again, and whether that is of any use.
    var reason: String?
    var retryMs: UInt64?
    var isFinal = false
    /// The agent has never heard of it: that is no failure.
    var isLost = false
    /// What models the agent asked for it.
    var usage: [Usage] = []
    /// Nil for a result that a fork began with, which always counts.
    var basis: Basis?
    /// A hash of `value`. It is stored, so that reading an execution does not encode its results.
    var digest = Basis.start
    /// A timer has ended the part. Any other result outranks this one.
    var isTimeout = false
    /// It came after the part had failed, and counts only for the undo.
    var isLate = false
    /// For a child's output: its `Execution.ending`, and the `PartClaim.acts` of the part. Further acts make it void.
    var childEnding: Basis?
    var acts = 0
    var stamp = HybridTimestamp.none
    /// The wall time of `stamp`, at which it was written.
    var atMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("token", \.token, .record), .field("agent", \.agent, .anyName),
        .field("value", \.value, .optional(.json)), .field("digest", \.digest, .record).omitting(json: #""0""#),
        .ifSet("basis", \.basis, .record), .flag("timeout", \.isTimeout), .ifSet("child", \.childEnding, .record),
        .field("acts", \.acts, .integer(0...1 << 31)).omitting(json: "0"), .ifSet("reason", \.reason, .text),
        .ifSet("retry_ms", \.retryMs, .count), .flag("final", \.isFinal), .flag("lost", \.isLost),
        .flag("late", \.isLate),
        .field("usage", \.usage, .record).omitting(json: "[]"),
    ]

    /// Its JSON, with the digest of its value.
    var stored: [UInt8] {
        var result = self
        result.digest = value.map { Basis(digesting: $0) } ?? .start
        return result.encoded()
    }
}

/// A checkpoint for the next attempt at a part.
struct PartNote: JSONRecord {
    var basis: Basis?
    var value = JSONValue.null

    static let fields: [JSONField<Self>] = [
        .field("basis", \.basis, .optional(.record)), .field("value", \.value, .json),
    ]
}

/// A client's request to cancel, pause or resume an execution.
struct ExecutionWish: JSONRecord {
    var state = Execution.Status.running
    var by: Name = ""

    static let fields: [JSONField<Self>] = [.required("state", \.state, .choice), .field("by", \.by, .anyName)]
}

/// How a node has ended an execution. The output is not stored, because it follows from the results.
struct ExecutionEnd: JSONRecord {
    var status = Execution.Status.failed
    var error: String?
    /// The course that led to a completion, or the failure of a step. `start` for a cancellation. Nil for an ending that
    /// the node has imposed, which always holds.
    var basis: Basis?
    /// It rests on a timeout or a pause, so it yields to an earlier cancellation.
    var isProvisional = false
    var atMs: UInt64 = 0
    var stamp = HybridTimestamp.none

    static let fields: [JSONField<Self>] = [
        .required("status", \.status, .choice), .field("error", \.error, .optional(.text)),
        .field("at", \.atMs, .count),
        .ifSet("basis", \.basis, .record), .flag("provisional", \.isProvisional),
    ]
}
