import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Finds the conversation that a task belongs to, and its earlier turns.
package enum TaskConversations {
    /// The owner of a task on which the caller works, and its `conversation_id` if that owner has chosen it.
    ///
    /// Work that an agent starts for its task has the same owner, so an agent that delegates keeps its callers apart.
    ///
    /// - Throws: 403 unless the caller has the task, or has just lost it and may still clean up.
    package static func conversation(of task: Name, _ registry: inout TaskRegistry, _ tx: borrowing Transaction)
        throws(NodeError) -> (
            owner: ConversationOwner, ofTask: Name?
        )
    {
        try registry.check([.work], task, tx)
        let (state, caller) = (try registry.state(of: task, tx), tx.caller)
        let attempt = state.record.attempts.last { caller.stands(for: $0.agent) }
        guard
            caller.isOperator
                || attempt.map({ [now = tx.nowMs] in Starters.pay(for: $0, in: state.record, atMs: now) }) == true
        else {
            throw NodeError(
                .forbidden, "for_task: the caller does not work on the task \(task.shown); use the client of that task",
                field: "for_task")
        }
        let (owner, first) = try origin(of: state, &registry, tx)
        guard let id = (try? registry.input(of: state, tx))?.conversation else { return (owner, nil) }
        // An agent that could choose the id for work of its own would reach all conversations of the owner.
        if state.owners.allSatisfy({ $0 == owner.name }) { return (owner, id) }
        guard let first, conversation(namedFor: first, registry, tx) == id else { return (owner, nil) }
        return (owner, id)
    }

    /// The owner of a task's conversations, and the task that it has started, unless that is no longer kept.
    private static func origin(of state: TaskState, _ registry: inout TaskRegistry, _ tx: borrowing Transaction)
        throws(NodeError) -> (
            owner: ConversationOwner, task: Name?
        )
    {
        let own = Self.owner(of: state, tx)
        guard let origin = state.starters.origin else { return (own, state.id) }
        if let first = try registry.find(origin.task, tx), first.created.milliseconds == origin.createdMs {
            return (Self.owner(of: first, tx), first.id)
        }
        return (own.name.isEmpty ? own : origin.starter.map(ConversationOwner.init) ?? own, nil)
    }

    /// The `conversation_id` in the request that has started a task, or the first execution above it.
    private static func conversation(
        namedFor task: Name, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction
    ) -> Name? {
        guard let (id, _) = task.executionAndPart else { return registry.board.index.all[task]?.summary.conversation }
        guard let entry = registry.workflows.executions.index.all[registry.workflows.executions.index.root(of: id)]
        else { return nil }
        return entry.isForPostedTask ? conversation(namedFor: entry.workflow, registry, tx) : entry.conversation
    }

    private static func owner(of state: TaskState, _ tx: borrowing Transaction) -> ConversationOwner {
        let account = Owner(tx.documents.owner(of: state.address.document))
        return ConversationOwner(state.starter, account: account)
    }

    /// The caller who has started a task or its execution; nil if that is no longer kept. It reads only the indexes.
    package static func starter(of task: Name, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction)
        -> ConversationOwner?
    {
        guard let (id, _) = task.executionAndPart else {
            let account = Owner(tx.documents.owner(of: DocumentKind.task.name(task)))
            return registry.board.index.all[task].map { ConversationOwner($0.summary.createdBy, account: account) }
        }
        guard let entry = registry.workflows.executions.index.all[id] else { return nil }
        if entry.isForPostedTask { return starter(of: entry.workflow, registry, tx) }
        return ConversationOwner(entry.author, account: entry.owner)
    }

    /// By `conversation_id`: the tasks and executions that are still kept. It reads all entries of both indexes.
    package static func turns(
        where isWanted: (Name) -> Bool, _ registry: borrowing TaskRegistry, _ tx: borrowing Transaction
    ) -> [Name: [(
        starter: ConversationOwner, created: HybridTimestamp
    )]] {
        let (tasks, executions) = (registry.board.index.all, registry.workflows.executions.index.all)
        tx.meter.charge(steps: (tasks.count + executions.count) / 4)
        var found: [Name: [(starter: ConversationOwner, created: HybridTimestamp)]] = [:]
        for id in tasks.newest(.max, before: nil, where: { $1.summary.conversation.map(isWanted) == true }) {
            guard let entry = tasks[id], let conversation = entry.summary.conversation,
                let starter = starter(of: id, registry, tx)
            else { continue }
            found[conversation, default: []].append((starter, entry.created))
        }
        for id in executions.newest(.max, before: nil, where: { $1.conversation.map(isWanted) == true }) {
            guard let entry = executions[id], let conversation = entry.conversation else { continue }
            found[conversation, default: []].append(
                (ConversationOwner(entry.author, account: entry.owner), entry.created))
        }
        return found
    }
}

/// The caller in whose conversations a task continues (docs/reference/ownership.md#conversations).
package struct ConversationOwner: Hashable, Sendable {
    /// An agent or a subject. It is empty for all operators.
    package let name: Name

    package init(name: Name) { self.name = name }

    /// `account` is charged for the request that `name` has made.
    package init(_ name: Name, account: Owner) { self.name = account.isOperator ? "" : name }

    package init(_ caller: Caller) { self.init(caller.name ?? "", account: caller.owner) }
}
