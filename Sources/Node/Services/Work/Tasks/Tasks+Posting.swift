import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

extension Tasks {
    mutating func post(_ request: NewTask, _ tx: inout Transaction) throws -> Response<TaskView> {
        var terms = request.terms
        terms.createdBy = try tx.agent(or: terms.createdBy.isEmpty ? nil : terms.createdBy, "created_by")
        if terms.id.isEmpty { terms.id = Name(tx.newID().text) }
        try tx.check(.start, .task, terms.id)
        guard request.status == .open || tx.documents.exists(DocumentKind.task.name(terms.id)) else {
            throw NodeError.invalid(field: "status", "a new task is open; leave it out")
        }
        let poster = poster(of: terms.id, tx)
        for agent in terms.reservedFor where !poster.may(.write, .agent, agent) {
            try tx.checkIsNotDenied(.write, .agent, agent)
            try tx.check(.write, .agent, agent)
        }
        // A task with an id and a reward was forwarded to the coordinator of its id.
        let id = request.terms.id.isEmpty ? nil : terms.id
        let (isForwarded, isNew) = (
            id != nil && terms.reward > 0, !tx.documents.exists(DocumentKind.task.name(terms.id))
        )
        let caller = Payers(tx.caller, as: terms.createdBy)
        var starters = Starters(caller)
        if isNew, let task = request.forTask {
            let nowMs = tx.nowMs
            let inherited = try registry.find(task, tx).flatMap {
                $0.record.inherited($0.starters, of: task, created: $0.created, by: terms.createdBy, atMs: nowMs)
            }
            // A peer may have granted the claim.
            if inherited == nil, !isForwarded, let wait = Response<TaskView>.catchUp(&tx) { return wait }
            starters = try Starters.joining(inherited, of: task, caller)
        }
        if isNew, !isForwarded,
            let wait = try Response<TaskView>.waitToCreate(.task, id: id, concurrencyKey: terms.concurrencyKey, &tx)
        {
            return wait
        }
        return try .spending(&self, &tx) { [terms, starters] in try $0.place(terms, starters, &$1) }
    }

    /// The caller with its rights over agents. `write task ID` includes all agents that are not denied, unless that grant
    /// is for a workflow of the same name, whose workers would take the task.
    private func poster(of task: Name, _ tx: borrowing Transaction) -> Caller {
        guard !tx.caller.isOperator, tx.may(.write, .task, task), !Definitions.exists(task, tx) else {
            return tx.caller
        }
        return tx.caller.granted([Grant(.write, .agent, .everything)])
    }

    /// Reserves the reward of a task and writes the task, unless it exists.
    private mutating func place(_ terms: TaskTerms, _ starters: Starters, _ tx: inout Transaction) throws(NodeError)
        -> Spent<TaskView>
    {
        if var known = try registry.board.posted.state(of: terms.id, tx) {
            try tx.check(.use, .task, terms.id)
            guard known.terms == terms else {
                throw .conflict(
                    "task \(terms.id.shown) already exists with different content; use a new id for a different task")
            }
            known.applyDefaults(tx)
            return .done(.ok(TaskView(known, tx), stamp: known.created))
        }
        for agent in terms.reservedFor { try tx.agents.check(agent) }
        if let deadline = terms.deadlineMs, deadline <= tx.nowMs {
            throw .invalid(
                field: "deadline_at", "has passed: the time at this node is \(ISOTime.text(milliseconds: tx.nowMs))")
        }
        try tx.checkCapacity(toCreate: terms.id, of: .task)
        try tx.checkCapacity(forDetailsOf: tx.caller.owner)
        let name = DocumentKind.task.name(terms.id)
        var changes = [TaskField.terms.set(terms)]
        if let agents = AllowedAgents(poster(of: terms.id, tx)) { changes.append(TaskField.allowedAgents.set(agents)) }
        if starters != Starters(Payers([terms.createdBy])) { changes.append(TaskField.starters.set(starters)) }
        // An agent may become a prompt agent while the task waits.
        if !terms.reservedFor.isEmpty, case let denials = tx.caller.modelDenials, !denials.isEmpty {
            changes.append(TaskField.deniedModels.set(denials.map { String(decoding: $0.pattern.text, as: UTF8.self) }))
        }
        if let trace = terms.trace { changes.append(TaskField.trace.set(trace)) }
        guard let reward = try Market.reserveReward(for: terms, &tx) else {
            return try Accounts.lacking(terms.reward, of: terms.createdBy, tx)
        }
        changes += reward
        let (stamp, incarnation) = try tx.createWork(.task, terms.id, changes)
        var state = TaskState(terms, created: stamp, atMs: tx.wallMs(of: stamp), incarnation: incarnation)
        state.applyDefaults(tx)
        if let key = terms.concurrencyKey {
            try Permits.request(key: key, for: .task(terms.id), in: name, isStrict: state.terms.strict, &tx)
        }
        try registry.publish("TaskPosted", about: state, source: terms.createdBy, Posted(state), &tx)
        return .done(.created(TaskView(state, tx), stamp: stamp))
    }
}

/// A request to post a task. It may be a task that the client has read, with the fields that the node has added.
struct NewTask: JSONRecord {
    var terms = TaskTerms(), status = TaskState.Status.open
    var forTask: Name?

    static let requestSchemaName: String? = "NewTask"
    static let fields: [JSONField<Self>] = [
        .inline(\.terms), .forTask(\.forTask), .field("status", \.status, .choice).echoed,
        .readOnly(TaskView.fieldNames),
    ]
}
