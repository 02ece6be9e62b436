import CRDT
import Engine
import JSON
import ServiceKit

/// The place where the decisions about a task are stored.
struct TaskAddress: Equatable, Sendable {
    let kind: DocumentKind
    let key: Name
    /// The prefix of its field names; empty for a posted task, unless it has a `WorkIncarnation`.
    let prefix: String
    /// The name of the document.
    let document: String

    init(_ kind: DocumentKind, _ key: Name, prefix: String) {
        (self.kind, self.key, self.prefix, document) = (kind, key, prefix, kind.name(key))
    }

    /// Adds the prefix to a write of a `TaskField`.
    func prefixed(_ change: DocumentMap.Change) -> DocumentMap.Change {
        if case .unset(let field) = change { return .unset(field: prefix + field) }
        guard case .set(let field, let value) = change else { return change }
        return .set(field: prefix + field, value: value)
    }
}

/// The conditions under which an execution offers one of its steps as a task, besides its `TaskTerms`.
///
/// `Tasks` writes its decisions into the execution's document, under `TaskAddress.prefix`, and the execution reads them as
/// a `TaskRecord`. So both have one coordinator, and no result is copied from one document to another.
struct Offer: Equatable, Sendable {
    enum Demand: Equatable, Sendable {
        case wanted
        /// No new attempt begins.
        case paused
        /// Like `paused`, and a claim is returned instead of being sent to its agent. Nothing announces the end of
        /// this state.
        case blocked
        /// The running attempt may finish, and is the last one. If it fails, that is not counted.
        case draining
        /// The agent is told to stop. Its claim lasts until this time at most, in case it has a result.
        case cancelled(untilMs: UInt64)
        /// The agent is told to stop, and nothing more is decided.
        case withdrawn
    }

    let address: TaskAddress
    /// The execution under which the task and its log lines are shown.
    let execution: Name
    /// The workflow, against which grants are checked, and the step's id.
    let workflow: Name, step: String
    /// The position in a `for_each`, which orders tasks of the same priority and age.
    var index = 0
    /// The latest retry of its execution that has continued this step; 0 for none.
    var round = 0
    var forcedRetry: ForcedRetry?
    /// Whether it runs under the concurrency key of its execution or of an ancestor.
    var isKeyed = false
    var demand = Demand.wanted
    /// Set if the task is wanted only for its cleanup.
    var cancellation: Cancellation?
    /// When its execution was cancelled or has ended, in milliseconds since the Unix epoch.
    var endedMs: UInt64?
    /// Why the task must fail without another attempt; for example, its author has lost a grant.
    var refusal: String?
    /// Each of these must allow `write agent` for the worker.
    var restrictions: [Grants] = []
    /// The `not use model` grants that apply if a gateway does the work; nil if the work is no longer wanted.
    var modelDenials: [Grant]?
    var starters = Starters()
    /// See `ExecutionTerms.starter` and `ExecutionTerms.owners`.
    var starter: Name = "", owners: [Name] = []
    /// Whether the node sends the work to the agent as a request event, so that no worker is needed.
    var isDispatched = false
    /// Nil if its document has no messages.
    var inbox: MessageInbox?
    var acceptsResult = true
    /// Whether a result is recorded even after the task has failed, because its effect has to be undone.
    var acceptsLateResult = false
    /// The highest token that was issued under this id for work that a merge has made void.
    var lastVoidToken: FencingToken?
    /// The attempts at that work, in no fixed order. See `VoidClaim`.
    var voidAttempts: [TaskAttempt] = []
    /// Whether no model call has been counted for the document yet.
    var isWithoutUsage = false
    /// Whether a posted task has called it. `workflow` is then the id of that task.
    var isForPostedTask = false

    /// The workflow under which its costs and log lines are kept.
    var listedWorkflow: Name? { isForPostedTask ? nil : workflow }

    /// The key of the document that offers the task. Unlike `execution`, it is a call's own id.
    var owner: Name { address.key }

    init(_ address: TaskAddress, execution: Name, workflow: Name, step: String) {
        (self.address, self.execution, self.workflow, self.step) = (address, execution, workflow, step)
    }
}
