import CRDT
import Engine
import JSON
import Kit
import Soorma

/// What workers store about tasks while other agents work on sub-tasks. Several replicas of a worker write all of it at
/// once: what they store about different sub-tasks, and under different keys of the state, all stays.
extension SoormaMemory {
    /// `POST` creates a context or merges into it; `PUT`, which names the task, merges into an existing one.
    mutating func writeTaskContext(
        _ named: String? = nil, of tenancy: Tenancy, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Answer {
        let body = try RequestBody(soorma: bytes)
        let task = try body.id(named, or: "taskId")
        let key = Tenancy.key(tenancy.tenant, task)
        let old = TaskContextView(key, tx.documents)
        var changes = MemoryChanges(old?.document)
        if named == nil {
            try changes.set("eventType", text: try body.requiredText("eventType"))
            for name in ["planId", "responseEvent", "responseTopic"] as [StaticString] {
                try changes.set("\(name)", text: try body.shortText(name))
            }
            try changes.set("data", object: try body.object("data"))
            try changes.set("userId", text: try body.shortText("userId") ?? (old == nil ? tenancy.user : nil))
        } else if old == nil {
            throw .unknownContext(ofTask: task)
        }
        var subTasks = SubTaskMerge(old?.subTasks ?? [])
        for id in try body.texts("subTasks", most: index.maximumParts) ?? [] { try subTasks.add(id, into: &changes) }
        let state = try body["state"]?.members(of: "state") ?? []
        for (key, value) in state where key.isSame(as: TaskContextView.subTasks) && value != .null {
            try changes.set("\(TaskContextView.state)\(key)", Array("{}".utf8))
            for (id, info) in try value.members(of: "state._sub_tasks") {
                guard (1...Name.maximumBytes).contains(id.utf8.count) else {
                    throw .invalid(
                        field: "state._sub_tasks", "ids of sub-tasks have 1 to \(Name.maximumBytes) bytes")
                }
                try subTasks.add(id, info, into: &changes)
            }
        }
        // Two sides of a partition may together have stored more, and all of that can still end.
        guard subTasks.count <= max(index.maximumParts, old?.subTasks.count ?? 0) else {
            throw .noRoom(
                &index.refused,
                "a task may have \(index.maximumParts) sub-tasks, and this one would have \(subTasks.count); delegate "
                    + "to one that delegates further")
        }
        try mergeState(state, removesNull: named != nil, into: &changes)
        let reply = try write(.taskContext, key, changes, &tx)
        return Answer(try taskContext(task, of: tenancy, tx), reply)
    }

    /// Writes the members of the state, except those that describe sub-tasks.
    private mutating func mergeState(
        _ state: [(key: String, value: JSONValue)], removesNull: Bool, into changes: inout MemoryChanges
    ) throws(NodeError) {
        let before =
            changes.old?.members(TaskContextView.state).count { !$0.key.isSame(as: TaskContextView.subTasks) } ?? 0
        var count = before
        for (key, value) in state where !key.isSame(as: TaskContextView.subTasks) {
            guard key.utf8.count <= Name.maximumBytes else {
                throw .invalid(field: "state", "names of members have at most \(Name.maximumBytes) bytes")
            }
            let field = "\(TaskContextView.state)\(key)"
            let isNew = changes.old?[field] == nil
            if removesNull, value == .null {
                if !isNew { count -= 1 }
                changes.unset(field)
            } else {
                if isNew { count += 1 }
                try changes.set(field, value.encoded())
            }
        }
        guard count <= max(index.maximumParts, before) else {
            throw .noRoom(
                &index.refused,
                "a task's state may have \(index.maximumParts) keys, and this one would have \(count); put more inside "
                    + "one of them, or into working memory")
        }
    }

    // MARK: - Reading

    func taskContext(_ task: String, of tenancy: Tenancy, _ tx: borrowing Transaction) throws(NodeError) -> [UInt8] {
        guard let view = TaskContextView(Tenancy.key(tenancy.tenant, task), tx.documents) else {
            throw .unknownContext(ofTask: task)
        }
        return view.json(tenant: tenancy.tenant, task: task)
    }

    mutating func taskContext(
        ofSubTask id: String, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> [UInt8] {
        index.refresh(.taskContext, in: tx.documents)
        guard let task = index.newest(.taskContext, id, of: tenancy) else {
            throw .notFound(
                "no task of this tenant has a sub-task \(id.prefix(64)); a task's context names them, and is gone once "
                    + "the task is complete")
        }
        return try taskContext(task, of: tenancy, tx)
    }
}

extension NodeError {
    fileprivate static func unknownContext(ofTask task: String) -> NodeError {
        .notFound(
            "no context of task \(task.prefix(64)) for this tenant: POST /v1/memory/task-context keeps one; it is gone "
                + "once the task is complete")
    }
}
