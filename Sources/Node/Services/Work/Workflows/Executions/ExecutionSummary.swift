import Access
import Engine
import JSON
import ServiceKit
import Spending

/// The facts about an execution that filters, counters and related executions need.
///
/// `ExecutionIndex` is built from it. When the details of a finished execution move to a blob, this record replaces them
/// in the document, so a node can rebuild the index without reading any blob.
struct ExecutionSummary: JSONRecord {
    /// The fields that many executions have in common. The index keeps one copy of each distinct value.
    struct Profile: Hashable, JSONRecord {
        var workflow: Name = ""
        /// The stored versions of workflows that are needed to read it, including those of its lost starts.
        var versions: [String] = []
        /// The `Author.name` and the `Owner.key` of its author.
        var author = Owner.operator.name, owner = Owner.operator.key
        /// See `ExecutionTerms.storedAccount`.
        var account: ExecutionAccount?
        /// The tokens of its authors. A finished execution needs them for a late undo or a fork.
        var tokens: [Name] = []
        /// See `Workflow.agents`.
        var namedAgents: [Name] = []
        var depth = 0
        /// The `ExecutionTerms.owners` besides its author.
        var otherOwners: [Name] = []
        /// The agents that its steps name as approvers. They are not stored, because a moved execution asks nothing.
        var approvers: [Name] = []

        static let fields: [JSONField<Self>] = [
            .required("workflow", \.workflow, .anyName),
            .field("versions", \.versions, .list(of: .text)).omitting(json: "[]"),
            .field("author", \.author, .anyName).omitting(json: #""operator""#),
            .field("owner", \.owner, .anyName).omitting(json: "\"\""),
            .ifSet("account", \.account, .record),
            .field("tokens", \.tokens, .list(of: .anyName)).omitting(json: "[]"),
            .field("agents", \.namedAgents, .list(of: .anyName)).omitting(json: "[]"),
            .field("depth", \.depth, .count).omitting(json: "0"),
            .field("owners", \.otherOwners, .list(of: .anyName)).omitting(json: "[]"),
        ]
    }

    /// The fields that only a child or a call has.
    struct Child: JSONRecord {
        var parent = ExecutionIndex.ParentLink()
        /// See `Execution.ending` and `Execution.isOrphan`.
        var ending: Basis?, isOrphan = false
        /// See `ExecutionTerms.isForPostedTask`.
        var isForPostedTask = false
        /// For a call or a finished child: the sum of its model calls, if there are any.
        var usage: Usage?
        /// False while it runs.
        var hasWarnings = false

        static let fields: [JSONField<Self>] = [
            .inline(\.parent), .ifSet("ending", \.ending, .record), .flag("orphan", \.isOrphan),
            .ifSet("usage", \.usage, .record), .flag("posted", \.isForPostedTask), .flag("warnings", \.hasWarnings),
        ]
    }

    var profile = Profile()
    var status = Execution.Status.completed
    /// In milliseconds since the Unix epoch. `endMs` is 0 while it runs.
    var createdMs: UInt64 = 0, endMs: UInt64 = 0
    var labels: [String: String] = [:]
    var conversation: Name?
    var child: Child?
    /// By agent. Empty while it runs, because counting after every change would be quadratic in the number of parts.
    var outcomes: [(key: Name, value: Outcomes)] = []
    var hasUsage = false
    /// It depends on the children too, and is computed only for a move.
    var progress = RunProgress.begun

    static let fields: [JSONField<Self>] = [
        .inline(\.profile), .field("status", \.status, .choice).omitting(json: #""completed""#),
        .required("start", \.createdMs, .count), .required("end", \.endMs, .count),
        .field("labels", \.labels, .labels).omitting(json: "{}"), .ifSet("child", \.child, .record),
        .field("outcomes", \.outcomes, .entries(of: .record)).omitting(json: "{}"), .flag("usage", \.hasUsage),
        .field("progress", \.progress, .choice).omitting(json: #""begun""#),
        .ifSet("conversation", \.conversation, .anyName),
    ]

    init() {}

    init(_ execution: Execution) {
        let terms = execution.terms
        let starts = [terms] + execution.lostStarts.map(\.terms)
        profile = Profile(
            workflow: terms.workflow, versions: starts.filter { $0.definition == nil }.map(\.version),
            author: terms.author.name, owner: terms.author.owner.key, account: terms.storedAccount,
            tokens: Set(([terms.author] + terms.definers).compactMap(\.token)).sorted(),
            namedAgents: execution.workflow.agents.sorted(), depth: terms.depth,
            otherOwners: terms.owners.filter { $0 != terms.author.name },
            approvers: execution.end == nil ? execution.workflow.steps.flatMap(\.approvers) : [])
        (status, createdMs, endMs) = (execution.status, execution.createdMs, execution.end?.atMs ?? 0)
        (labels, conversation, hasUsage) = (terms.labels, terms.conversation, execution.hasUsage)
        if status.isFinal { outcomes = execution.outcomes.sorted { $0.key < $1.key } }
        guard let parent = execution.parent else { return }
        child = Child(
            parent: parent, ending: execution.ending, isOrphan: execution.isOrphan,
            isForPostedTask: terms.isForPostedTask,
            usage: terms.call == nil && !status.isFinal ? nil : execution.totalUsage,
            hasWarnings: status.isFinal && !execution.warnings.isEmpty)
    }
}

/// How far agents have got with an execution and its children.
enum RunProgress: String, CaseIterable, Comparable {
    /// Nodes may have started children, waits and approvals, but no agent has a step and no approver has answered.
    case untouched
    /// A coordinator has assigned a step to an agent at another node, which may yet return it undelivered.
    case assigned
    case begun

    static func < (a: Self, b: Self) -> Bool { a != b && (a == .untouched || b == .begun) }
}
