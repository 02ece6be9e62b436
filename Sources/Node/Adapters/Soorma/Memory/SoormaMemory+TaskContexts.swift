import Engine
import JSON
import ServiceKit
import Soorma

private struct TaskPath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.required("task_id", \.id, .anyName, "The task.")]
}

private struct SubTaskPath: JSONRecord {
    var id: Name = ""

    static let fields: [JSONField<Self>] = [.required("sub_task_id", \.id, .anyName, "The sub-task.")]
}

/// The parts of a context that are merged.
private struct TaskProgress: JSONRecord {
    struct State: JSONRecord {
        var subTasks: [(key: Name, value: JSONValue)]?
        var others: [(key: Name, value: JSONValue)] = []

        static let fields: [JSONField<Self>] = [
            .field(
                TaskContextView.subTasks.text, \.subTasks,
                .optional(.entries(of: .json, keyBytes: 1...Name.maximumBytes)),
                "The worker's data on each sub-task, by id."), .rest(\.others),
        ]

        func validate() throws(NodeError) {
            guard others.contains(where: { $0.key.text.utf8.count > Name.maximumBytes }) else { return }
            throw .invalid("expected keys of at most \(Name.maximumBytes) bytes")
        }
    }

    var subTasks: [Name] = [], state = State()

    static let fields: [JSONField<Self>] = [
        .field("subTasks", \.subTasks, .list(of: .name, count: 0...MemoryIndex.maximumParts)),
        .field("state", \.state, .record),
    ]
}

private struct TaskContextUpdate: JSONRecord {
    var task = TaskPath(), progress = TaskProgress()

    static let requestSchemaName: String? = "TaskContextUpdate"
    static let fields: [JSONField<Self>] = [.inline(\.task), .inline(\.progress)]
}

private struct NewTaskContext: JSONRecord {
    var id: Name = "", eventType: Name = "", progress = TaskProgress()
    var plan: Name?, responseEvent: Name?, responseTopic: Name?, user: Name?, data: JSONValue?

    static let requestSchemaName: String? = "NewTaskContext"
    static let fields: [JSONField<Self>] = [
        .required("taskId", \.id, .name, "All field names may be written in snake_case, too."),
        .required("eventType", \.eventType, .name), .field("planId", \.plan, .short),
        .field("responseEvent", \.responseEvent, .short),
        .field("responseTopic", \.responseTopic, .short, "`action-results` by default."),
        .field("data", \.data, .optional(.object)), .inline(\.progress),
        .field("userId", \.user, .short, "The user of the request by default."),
    ]
}

/// Task contexts hold a worker's state while other agents work on its sub-tasks. Replicas of a worker write the whole
/// context concurrently, so writes are merged per sub-task and per state key.
extension SoormaMemory {
    static let taskContextRoutes: [Route<Self>] = [
        .memory(
            .post, "task-context", "Store the context of a task",
            about: """
                Creates a context or merges into it. Sub-tasks and keys of the state that the request omits are kept, \
                and a finished sub-task stays finished.
                """, of: .merged, statuses: [413: MemoryStatus.tooLong, 507: MemoryStatus.full],
            audit: .exempt(.content)
        ) { try $0.store($1, of: $2, &$3) },
        .memory(
            .get, "task-context/{task_id}", "Read the context of a task", of: .tenant,
            statuses: [404: MemoryStatus.noContext]
        ) { (_, task: TaskPath, tenancy, tx) in .ok(try taskContext(task.id, of: tenancy, tx)) },
        .memory(
            .get, "task-context/by-subtask/{sub_task_id}", "Find the task that a sub-task belongs to",
            about: "If several contexts contain the sub-task, returns the newest.", of: .tenant,
            statuses: [404: "No context contains the sub-task."]
        ) { (memory, subTask: SubTaskPath, tenancy, tx) -> Response<TaskContextView> in
            try noteLookup(subTask.id, &tx)
            guard let task = memory.index.newest(.taskContext, subTask.id, of: tenancy) else {
                throw NodeError.notFound(
                    "no task of this tenant has a sub-task \(subTask.id.shown); sub-tasks are listed in a task's "
                        + "context, which is deleted when the task completes")
            }
            return .ok(try taskContext(task, of: tenancy, tx))
        },
        .memory(
            .put, "task-context/{task_id}", "Change the context of a task",
            about: "Merges like `POST`. A null value removes a key from the state.", of: .merged,
            statuses: [404: MemoryStatus.noContext, 413: MemoryStatus.tooLong, 507: MemoryStatus.full],
            audit: .exempt(.content)
        ) { (memory, update: TaskContextUpdate, tenancy, tx) -> Response<TaskContextView> in
            let old = try taskContext(update.task.id, of: tenancy, tx)
            var changes = MemoryChanges(old.document)
            try memory.merge(update.progress, with: old.subTasks, removesNull: true, into: &changes)
            let stamp = try memory.write(.taskContext, old.key, changes, &tx)
            return .ok(try taskContext(update.task.id, of: tenancy, tx), stamp: stamp)
        }.with { $0.body?.isRequired = true },
        .memory(
            .delete, "task-context/{task_id}", "Delete the context of a task", of: .tenant,
            statuses: [404: MemoryStatus.noContext], audit: .unlessOwn("task_context.deleted")
        ) { (memory, task: TaskPath, tenancy, tx) in try memory.delete([.taskContext], task.id, of: tenancy, &tx) },
    ]

    private mutating func store(
        _ new: NewTaskContext, of tenancy: Tenancy, _ tx: inout Transaction
    ) throws(NodeError) -> Response<TaskContextView> {
        let key = Tenancy.key(tenancy.tenant, new.id)
        let old = try TaskContextView(key, tx.documents)
        var changes = MemoryChanges(old?.document)
        try changes.set("eventType", to: new.eventType)
        try changes.set("planId", to: new.plan)
        try changes.set("responseEvent", to: new.responseEvent)
        try changes.set("responseTopic", to: new.responseTopic)
        try changes.set("data", to: new.data, initially: .object([]))
        try changes.set("userId", to: new.user, initially: tenancy.user)
        try merge(new.progress, with: old?.subTasks ?? [], removesNull: false, into: &changes)
        let stamp = try write(.taskContext, key, changes, &tx)
        return .ok(try Self.taskContext(new.id, of: tenancy, tx), stamp: stamp)
    }

    private mutating func merge(
        _ progress: TaskProgress, with known: [TaskContextView.SubTask], removesNull: Bool,
        into changes: inout MemoryChanges
    ) throws(NodeError) {
        let most = MemoryIndex.maximumParts
        var subTasks = SubTaskMerge(known)
        for id in progress.subTasks { try subTasks.add(id, into: &changes) }
        if let described = progress.state.subTasks {
            try changes.set("\(TaskContextView.state)\(TaskContextView.subTasks)", Array("{}".utf8))
            for (id, info) in described { try subTasks.add(id, info, into: &changes) }
        }
        // After a partition, the merged context may exceed the limit. Its existing sub-tasks can still be updated.
        guard subTasks.count <= max(most, known.count) else {
            throw .noRoom(
                &index.refused,
                "a task may have at most \(most) sub-tasks, and this one would have \(subTasks.count); "
                    + "let a sub-task delegate some of them")
        }
        let before = changes.old?.entries(TaskContextView.state).count { $0.key != TaskContextView.subTasks } ?? 0
        var count = before
        for (key, value) in progress.state.others {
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
        guard count <= max(most, before) else {
            throw .noRoom(
                &index.refused,
                "a task's state may have at most \(most) keys, and this one would have \(count); nest data under one "
                    + "key, or move it to working memory")
        }
    }

    private static func taskContext(
        _ task: Name, of tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> TaskContextView {
        if let view = try TaskContextView(Tenancy.key(tenancy.tenant, task), tx.documents) { return view }
        throw .notFound(
            "no context of task \(task.shown) for this tenant; create one with POST /v1/memory/task-context (it is "
                + "deleted when the task completes)")
    }
}
