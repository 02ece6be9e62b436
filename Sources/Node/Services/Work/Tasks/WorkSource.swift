import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// A service that offers tasks in its own documents, as `Workflows` offers the steps of executions.
///
/// The source derives a task's terms from its document, and says whether the task is still wanted. `Tasks` does the
/// rest: it finds a worker, decides about claims, leases and retries, accepts reports, and serves `/api/tasks/{id}`. It
/// writes its decisions into the source's document, under `TaskAddress.prefix`, and the source reads them as a
/// `TaskRecord`. So a task and the document that it belongs to have one coordinator, and are replicated and deleted
/// together.
///
/// The id of an offered task contains a colon, which the id of a posted task never does. No method may use the `Tasks`
/// service, which is the caller.
package protocol WorkSource: Sendable {
    /// The document that a task would belong to, and the name against which grants are checked; nil if there is none.
    func owner(of task: Name, _ tx: borrowing Transaction) throws(NodeError)
        -> (document: String, subject: Name, incarnation: WorkIncarnation?)?

    /// Whether the grants for this name apply to tasks of the source.
    func hasSubject(_ name: Name, _ tx: borrowing Transaction) -> Bool

    /// Nil unless the caller has started or defined the work that a task belongs to.
    func callersRole(in task: Name, _ tx: borrowing Transaction) throws(NodeError) -> WorkRole?

    /// The current state of a task; nil if it has not been offered.
    func state(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState?

    /// Nil unless an agent was given this token for work that a merge has made void. The task need not be offered now.
    func voidClaim(of task: Name, _ agent: Name, _ token: FencingToken, _ tx: borrowing Transaction) throws(NodeError)
        -> VoidClaim?

    /// Computes a task's input. An error fails the task.
    func input(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskInput

    /// Stores a message for a task, which need not be offered yet, or refuses its sender.
    func accept(_ message: NewMessage, _ tx: inout Transaction) throws -> Response<NewMessage.Receipt>

    /// Accounts for values that an agent is about to add to the document, or refuses them with 413 or 507.
    func reserve(_ changes: [DocumentMap.Change], for task: Name, _ tx: borrowing Transaction) throws(NodeError)

    /// Like `reserve(_:for:_:)`, for a commit of a journal. Even a small one may be refused.
    func reserve(commitOf bytes: Int, for task: Name, _ tx: borrowing Transaction) throws(NodeError)

    /// The stored form of the caller as the author of calls. Only the node that has received a request can provide it,
    /// because the credential is not forwarded to the coordinator.
    func author(_ tx: borrowing Transaction) -> JSONValue

    /// Called at the coordinator, together with the write of the decision. For `Offer.isDispatched`, the source sends
    /// the work to its agent when the task is claimed. An error then fails the task.
    func announce(_ event: TaskEvent, of task: Name, _ tx: inout Transaction) throws(NodeError)

    /// The agent's response to a task that the source has dispatched; nil if there is none yet.
    func response(to task: Name, attempt: TaskAttempt, _ tx: borrowing Transaction) -> DispatchResponse?

    /// Refuses a call that could not begin after a number of other new ones.
    func checkCall(
        _ entry: JournalEntry, _ request: CallRequest, after earlier: Int, of state: TaskState,
        _ tx: borrowing Transaction) throws(NodeError)

    /// Starts the child of a call, or finds it, and returns its id. Append the entry in the same atomic write.
    func beginCall(_ entry: JournalEntry, _ request: CallRequest, of state: TaskState, _ tx: inout Transaction)
        throws(NodeError) -> Name

    /// It reads no child. The calling task appears in `takeChanges` when its child ends.
    func endedChildren(among children: [Name], _ tx: borrowing Transaction) -> Set<Name>

    /// Whether a step of these children or of their descendants waits for an agent. It may read only some of many.
    func awaitsAgent(below children: [Name], _ tx: borrowing Transaction) -> Bool

    /// The entry that ends an open call; nil if there is none yet.
    func outcome(ofCall call: JournalEntry, of state: TaskState, _ tx: borrowing Transaction) throws(NodeError)
        -> JournalEntry?

    /// Refuses to retry a posted task if any of its descendants cannot be retried.
    func checkDescendants(toRetry state: TaskState, forced: ForcedRetry?, _ tx: borrowing Transaction) throws(NodeError)

    /// The totals of a child and its descendants. It reads none of them.
    func totals(ofChild child: Name, _ tx: borrowing Transaction) -> WorkTotals

    /// The same for all children of a task.
    func totals(ofCallsOf task: Name, _ tx: borrowing Transaction) -> WorkTotals

    /// Whether any child of a posted task is still kept.
    func hasChildren(_ task: Name) -> Bool

    /// The records that delete the events of the executions below a posted task.
    func erasures(below task: Name, _ tx: borrowing Transaction) -> [WorkErasure]

    /// An execution below a posted task that cannot be deleted yet.
    func descendantInUse(of task: Name, _ tx: borrowing Transaction) -> Name?

    /// The execution under whose concurrency key an execution runs.
    func root(of execution: Name) -> Name

    /// An execution and its ancestors, whose budgets all cover its model calls. The root comes last.
    func ancestry(of execution: Name?) -> [ExecutionReference]

    /// How long an execution still needs its concurrency key.
    func keyNeed(of execution: Name, _ tx: borrowing Transaction) throws(NodeError) -> PermitNeed

    /// How long the children of a posted task that has ended still need its concurrency key.
    func keyNeed(ofCallsOf task: Name, _ tx: borrowing Transaction) throws(NodeError) -> PermitNeed

    /// The tasks whose state may have changed since the last call.
    func takeChanges() -> SourceChanges
}

/// A caller who is both counts as the definer.
package enum WorkRole: Sendable { case starter, definer }

package enum DispatchResponse: Sendable {
    case result(JSONValue)
    case failure(String)
}

package struct SourceChanges: Sendable {
    package var tasks: [Name] = []
    /// The keys of documents in which any unfinished task may have changed.
    package var documents: [Name] = []

    package init() {}
}

/// The place where the decisions about a task are stored.
package struct TaskAddress: Equatable, Sendable {
    let kind: DocumentKind
    let key: Name
    /// The prefix of its field names; empty for a posted task, unless it has an `WorkIncarnation`.
    let prefix: String
    /// The name of the document.
    let document: String

    package init(_ kind: DocumentKind, _ key: Name, prefix: String) {
        (self.kind, self.key, self.prefix, document) = (kind, key, prefix, kind.name(key))
    }

    /// Adds the prefix to a write of a `TaskField`.
    func prefixed(_ change: DocumentMap.Change) -> DocumentMap.Change {
        if case .unset(let field) = change { return .unset(field: prefix + field) }
        guard case .set(let field, let value) = change else { return change }
        return .set(field: prefix + field, value: value)
    }
}

/// The conditions under which a `WorkSource` offers a task, besides its `TaskTerms`.
package struct Offer: Equatable, Sendable {
    package enum Demand: Equatable, Sendable {
        case wanted
        /// No new attempt begins.
        case paused
        /// Like `paused`, and a claim is returned instead of being sent to its agent. The source does not announce the
        /// end of this state.
        case blocked
        /// The running attempt may finish, and is the last one. If it fails, that is not counted.
        case draining
        /// The agent is told to stop. Its claim lasts until this time at most, in case it has a result.
        case cancelled(untilMs: UInt64)
        /// The agent is told to stop, and nothing more is decided.
        case withdrawn
    }

    package let address: TaskAddress
    /// The execution under which the task and its log lines are shown.
    package let execution: Name
    /// The workflow, against which grants are checked, and the step's id.
    package let workflow: Name, step: String
    /// The position in a `for_each`, which orders tasks of the same priority and age.
    package var index = 0
    /// The latest retry of its execution that has continued this step; 0 for none.
    package var round = 0
    package var forcedRetry: ForcedRetry?
    /// Whether it runs under the concurrency key of its execution or of an ancestor.
    package var isKeyed = false
    package var demand = Demand.wanted
    /// Set if the task is wanted only for its cleanup.
    package var cancellation: Cancellation?
    /// When its execution was cancelled or has ended, in milliseconds since the Unix epoch.
    package var endedMs: UInt64?
    /// Why the task must fail without another attempt; for example, its author has lost a grant.
    package var refusal: String?
    /// Each of these must allow `write agent` for the worker.
    package var restrictions: [Grants] = []
    /// The `not use model` grants that apply if a gateway does the work; nil if the work is no longer wanted.
    package var modelDenials: [Grant]?
    package var starters = Starters()
    /// Whether the source itself sends the work to the agent, so that no worker is needed.
    package var isDispatched = false
    /// Nil if its document has no messages.
    package var inbox: MessageInbox?
    package var acceptsResult = true
    /// Whether a result is recorded even after the task has failed, because its effect has to be undone.
    package var acceptsLateResult = false
    /// The highest token that was issued under this id for work that a merge has made void.
    package var lastVoidToken: FencingToken?
    /// The attempts at that work, in no fixed order. See `VoidClaim`.
    package var voidAttempts: [TaskAttempt] = []
    /// Whether no model call has been counted for the document yet.
    package var isWithoutUsage = false
    /// Whether a posted task has called it. `workflow` is then the id of that task.
    package var isForPostedTask = false

    /// The workflow under which its costs and log lines are kept.
    var listedWorkflow: Name? { isForPostedTask ? nil : workflow }

    /// The key of the document that offers the task. Unlike `execution`, it is a call's own id.
    var owner: Name { address.key }

    package init(_ address: TaskAddress, execution: Name, workflow: Name, step: String) {
        (self.address, self.execution, self.workflow, self.step) = (address, execution, workflow, step)
    }
}
