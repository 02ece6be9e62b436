import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

extension DocumentKind {
    /// One run of a workflow.
    package static let execution = DocumentKind(rawValue: "execution")
    /// A workflow by name: all versions of its definition, and the current one.
    static let workflow = DocumentKind(rawValue: "workflow")
}

extension HybridTimestamp {
    /// Before any write.
    static let none = HybridTimestamp(time: 0, replica: ReplicaID(0))
}

/// The document `execution/<id>`. Each node writes fields of its own, so the sides of a partition overwrite nothing.
/// Most are named by the node's log, so that a disk image cannot overwrite the results of the node whose id it shares.
///
/// | field | written by | value |
/// |---|---|---|
/// | `terms/<key>` | a node that accepted it | `ExecutionTerms`; see `ExecutionStart` |
/// | `incarnation` | the same | `WorkIncarnation`; it is a part of each step's `Basis`, and of wishes and endings |
/// | `task/<part>/<basis>/…` | `Tasks` | the `TaskRecord` of a part that an agent does |
/// | `claim/<node>/<part>` | a coordinator | `PartDecision`: a child or a wait has begun, or has failed |
/// | `result/<log>/<part>` | a coordinator, or the node that took an approval | `PartResult` |
/// | `inbox/<request>/…` | a coordinator | the `MessageQueue` that its tasks share |
/// | `wish/<log>[/force]` | the node that took the request | `ExecutionWish` |
/// | `orphan/<log>` | a coordinator | whether its parent no longer leads to it; the latest counts |
/// | `end/<log>/<key>` | a coordinator | `ExecutionEnd` |
/// | `retry/<round>/<log>` | the node that took the request | `ExecutionRetry` |
/// | `reported/<key>` | a coordinator | true: that `Execution.Overruled` was reported |
/// | `moved/…` | a coordinator | `MovedDetails`: an `ExecutionSummary`, and a blob with all earlier fields |
///
/// A part is a step, `step.3` for the fourth element of its list, and either of these after `undo.`. Tasks, decisions,
/// results and endings count only while their `Basis` holds.
enum ExecutionField: String {
    case claim, result, wish, orphan, end

    static let termsPrefix = "terms/", inboxPrefix = "inbox/"
    static let incarnation = WorkIncarnation.field(of: .execution)

    /// The prefix of the fields of a part's task.
    static func taskPrefix(_ part: String, _ basis: Basis) -> String { "task/\(part)/\(basis.text)/" }

    /// Parses `task/<part>/<basis>/<field>`.
    static func splitTask(_ name: String) -> (part: String, basis: Basis, field: String)? {
        guard name.utf8.starts(with: "task/".utf8) else { return nil }
        let words = name.utf8.split(separator: UInt8(ascii: "/"), maxSplits: 3).map { String(Substring($0)) }
        guard words.count == 4, let basis = Basis(text: words[2]) else { return nil }
        return (words[1], basis, words[3])
    }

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
    /// The definition, if the request contained one or the execution is a fork.
    var definition: JSONValue?
    /// The time within which it must end.
    var timeoutMs: UInt64?
    var labels: [String: String] = [:]
    var concurrencyKey: Name?
    var conversation: Name?
    /// The span of the caller, or of the parent's step.
    var trace: TraceContext?
    /// The execution from which it was forked.
    var forkOf: Name?
    /// The `ForkCommand.Fork.digest` of the request that forked it.
    var forkDigest: Basis?
    /// The schedule that started it, and the scheduled time, in milliseconds since the Unix epoch.
    var schedule: Name?
    var scheduledMs: UInt64 = 0
    var scheduleVersion: ScheduleVersion?
    /// The part of another execution that waits for this one, `ID/PART`, and the nesting depth.
    var parent: String?
    var depth = 0
    /// Set if an agent has started it. If that agent works on a posted task, `parent` is `task/ID`.
    var call: CallLink?
    /// Whether `workflow` is the id of a posted task.
    var isForPostedTask = false
    /// From the step of its parent: the priority of the steps that set none.
    var priority = 0
    /// The basis of that part.
    var basis = Basis.start
    /// The most executions that it and its descendants may start. A parent divides its allowance evenly among its
    /// children, so the size of a tree is limited without any node having to count it.
    var descendants = Executions.maximumDescendants
    /// Nil if the author is the only starter.
    var storedStarters: Starters?
    /// Nil if it counts for the author's own account.
    var storedAccount: ExecutionAccount?

    var account: ExecutionAccount {
        get { storedAccount ?? ExecutionAccount(starter: author.owner) }
        set { storedAccount = newValue == ExecutionAccount(starter: author.owner) ? nil : newValue }
    }

    /// The owner of its document and its blobs. For the call of a posted task, that is the poster and not the author.
    var owner: Owner { account.starter }

    /// The workflow in the topics of its events and log lines.
    var listedWorkflow: Name { isForPostedTask ? Definitions.unnamed : workflow }

    /// Its name for people. A run of one agent has no workflow of its own, and a call has that of its caller.
    func title(_ parsed: Workflow?) -> Name {
        (workflow == Definitions.unnamed || call != nil ? parsed?.soleAgent : nil) ?? workflow
    }

    /// The caller who defined its own workflow.
    var definer: Author { definers.last ?? author }

    /// The definers of a child that `definer` has defined.
    func definers(adding definer: Author) -> [Author] {
        definers.filter { $0 != definer && !$0.isUnrestrictedOperator } + [definer]
    }

    /// Refuses a child that would be nested too deeply.
    func checkDepth() throws(NodeError) {
        guard depth >= Executions.maximumDepth else { return }
        throw NodeError(
            .tooLarge, "the limit of \(Executions.maximumDepth) levels of nested workflows is reached; use fewer levels"
        )
    }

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
        .field("depth", \.depth, .integer(0...1 << 16)).omitting(json: "0"),
        .field("descendants", \.descendants, .count).omitting(json: "\(Executions.maximumDescendants)"),
        .field("basis", \.basis, .record).omitting(json: #""0""#), .field("definition", \.definition, .optional(.json)),
        .ifSet("schedule", \.schedule, .anyName), .field("scheduled_at", \.scheduledMs, .moment).omitting(json: "0"),
        .ifSet("schedule_version", \.scheduleVersion, .record),
        .ifSet("trace", \.trace, .record), .ifSet("fork_of", \.forkOf, .anyName),
        .ifSet("fork_digest", \.forkDigest, .record),
        .ifSet("timeout_ms", \.timeoutMs, .count), .ifSet("call", \.call, .record), .flag("posted", \.isForPostedTask),
        .field("priority", \.priority, .integer(-100...100)).omitting(json: "0"),
        .field("labels", \.labels, .labels).omitting(json: "{}"), .concurrencyKey(\.concurrencyKey),
        .ifSet("conversation_id", \.conversation, .anyName), .ifSet("starters", \.storedStarters, .record),
        .ifSet("account", \.storedAccount, .record),
    ]
}

/// A node's latest decision about a part that is not a task: a child workflow, an approval or a wait.
struct PartDecision: JSONRecord, Equatable {
    enum State: String, CaseIterable, Sendable {
        /// Its child runs, or a merge has opened it again.
        case running
        /// It waits for an answer, an event or a time.
        case waiting
        case failed
    }

    /// It is stored in the name of the field.
    var node = ReplicaID(0)
    /// Orders the decisions about the part.
    var token = FencingToken.lowest
    var state = State.running
    /// The end of the wait, in milliseconds since the Unix epoch; 0 for none.
    var untilMs: UInt64 = 0
    var reason: String?
    var failure: WorkFailure?
    var atMs: UInt64 = 0
    var basis = Basis.start
    /// How often a merge has changed the part's outcome.
    var revision = 0
    /// It follows from a timer or from a child's ending, and yields to a higher revision.
    var isProvisional = false
    /// For a failure: the `Execution.ending` of the child that has failed.
    var childEnding: Basis?
    /// The undos that have failed in the child.
    var undoError: String?
    /// For an approval: the digest of the question that was asked (`Execution.questions`).
    var question: Basis?
    /// For an approval: whether it has had another question before.
    var isAskedAgain = false
    /// The `Rounds.current` of its writer.
    var round = 0

    static let fields: [JSONField<Self>] = [
        .flag("asked_again", \.isAskedAgain), .ifSet("undo_error", \.undoError, .text),
        .required("token", \.token, .record),
        .required("state", \.state, .choice),
        .field("until", \.untilMs, .count).omitting(json: "0"), .field("at", \.atMs, .moment),
        .field("basis", \.basis, .record).omitting(json: #""0""#),
        .field("acts", \.revision, .integer(0...1 << 31)).omitting(json: "0"), .flag("provisional", \.isProvisional),
        .ifSet("child", \.childEnding, .record), .ifSet("reason", \.reason, .text),
        .field("round", \.round, .revision).omitting(json: "0"),
        .ifSet("failure", \.failure, .record), .ifSet("question", \.question, .record),
    ]
}

extension Sequence<PartDecision> {
    var highest: PartDecision? { self.max { ($0.token, $0.node) < ($1.token, $1.node) } }
}

/// The outcome of a part. That of a task is derived from its `TaskRecord`, and is stored only in a fork.
struct PartResult: Equatable, JSONRecord {
    var token = FencingToken.lowest
    var agent: Name = ""
    var value = JSONValue.null
    /// The parts and the metadata that an agent has returned.
    var parts: [TaskPart] = [], metadata: JSONValue?
    /// Nil for a result that a fork began with. That counts if `start` is the key of the `ExecutionStart` that counts.
    var basis: Basis?
    var start: Name?
    /// A hash of `value`. It is stored, so that reading an execution does not encode its results.
    var digest = Basis.start
    /// A timer has ended the part. Any other result outranks this one.
    var isTimeout = false
    /// For a child's output: its `Execution.ending`, and the `PartDecision.revision`. A higher revision makes it void.
    var childEnding: Basis?
    var revision = 0
    /// The `Rounds.current` of its writer.
    var round = 0
    /// The event that has ended the wait of a call. A higher revision makes this result void too.
    var event: EventMark?
    /// For an approval: the digest of the question that was answered (`Execution.questions`).
    var question: Basis?
    /// The log that has written its field, and the stamp and wall time of that write.
    var writer = ReplicaID(0), stamp = HybridTimestamp.none, atMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("token", \.token, .record), .field("agent", \.agent, .anyName), .field("value", \.value, .json),
        .field("parts", \.parts, TaskPart.list).omitting(json: "[]"), .ifSet("metadata", \.metadata, .object),
        .field("digest", \.digest, .record), .ifSet("basis", \.basis, .record), .flag("timeout", \.isTimeout),
        .ifSet("child", \.childEnding, .record), .field("acts", \.revision, .integer(0...1 << 31)).omitting(json: "0"),
        .ifSet("start", \.start, .anyName), .field("round", \.round, .revision).omitting(json: "0"),
        .ifSet("event", \.event, .record), .ifSet("question", \.question, .record),
    ]

    /// Its JSON, with the digest of its value.
    var stored: [UInt8] {
        var result = self
        result.digest = Basis(digesting: value)
        return result.encoded()
    }
}

extension [PartResult] {
    /// The result that counts among those on one basis. An answer outranks a timeout, and otherwise the result that was
    /// written first counts. A child's output is ignored if the part has a higher `revision`.
    func counting(revision: Int) -> PartResult? {
        filter { $0.childEnding == nil && $0.event == nil || $0.revision >= revision }
            .min { ($0.isTimeout ? 1 : 0, $0.stamp) < ($1.isTimeout ? 1 : 0, $1.stamp) }
    }
}

extension PartResult {
    init(_ result: TaskResult) {
        self.init(
            token: result.token, agent: result.agent, value: result.output.value, parts: result.output.parts,
            metadata: result.output.metadata, digest: Basis(digesting: result.output.value), atMs: result.atMs)
    }
}

/// A client's request to cancel, pause or resume an execution.
struct ExecutionWish: JSONRecord {
    var state = Execution.Status.running
    var by: Name = ""
    /// Nil for a cancellation.
    var pause: Pause?
    /// Set if a cancellation skips the cleanup.
    var forcedBy: Author?
    var incarnation: WorkIncarnation?
    /// For a deadline: the `Rounds.current` of its writer.
    var round = 0
    /// The stamp and the wall time of its field.
    var stamp = HybridTimestamp.none, atMs: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .required("state", \.state, .choice), .field("by", \.by, .anyName), .ifSet("pause", \.pause, .choice),
        .field("round", \.round, .revision).omitting(json: "0"),
        .ifSet("force", \.forcedBy, .record),
        .ifSet("incarnation", \.incarnation, .record),
    ]
}

/// How a node has ended an execution. The output is not stored, because it follows from the results.
struct ExecutionEnd: JSONRecord {
    var status = Execution.Status.failed
    var error: String?
    /// Nil if `status` and `error` say everything. See `failure`.
    var cause: WorkFailure?
    /// The basis of a completion, or of a step's failure. `start` for a cancellation or a deadline. Nil for an abort,
    /// which always holds.
    var basis: Basis?
    /// The digest of a completion's output. A merge can change the output of a completion that still holds.
    var output: Basis?
    /// It rests on a timeout or a pause, so it yields to an earlier cancellation.
    var isProvisional = false
    var atMs: UInt64 = 0
    var stamp = HybridTimestamp.none
    /// The `Rounds.current` of its writer.
    var round = 0
    /// The key of the `ExecutionStart` that counted at its writer.
    var start: Name?
    var incarnation: WorkIncarnation?

    /// The execution could not continue, for example because its author has lost access. It undoes nothing.
    var isAbort: Bool { basis == nil }

    var failure: WorkFailure? { cause ?? error.map { WorkFailure(status == .cancelled ? .cancelled : .failed, $0) } }

    /// The last part of its field's name. Endings that a client can tell apart do not overwrite each other.
    var key: String { status.rawValue + (output.map { ".\($0.text)" } ?? "") + (round > 0 ? "-\(round)" : "") }

    static let fields: [JSONField<Self>] = [
        .required("status", \.status, .choice), .field("error", \.error, .optional(.text)),
        .field("at", \.atMs, .moment), .ifSet("output", \.output, .record),
        .field("round", \.round, .revision).omitting(json: "0"), .ifSet("cause", \.cause, .record),
        .ifSet("basis", \.basis, .record), .flag("provisional", \.isProvisional),
        .ifSet("start", \.start, .anyName), .ifSet("incarnation", \.incarnation, .record),
    ]
}
