import CRDT
import Engine
import JSON
import Soorma

/// A worker's stored state for a task while other agents work on its sub-tasks: the document
/// `task-context/<tenant>/<task>`. Values are JSON.
///
/// | field | value |
/// |---|---|
/// | `planId`, `eventType`, `responseEvent`, `responseTopic`, `userId` | strings |
/// | `data` | an object |
/// | `state/<key>` | a field of the worker's state; `_sub_tasks` is `{}`, because the fields below hold its content |
/// | `sub/<id>` | a sub-task: `[position, data]`, with the worker's data while it was pending, or null |
/// | `done/<id>` | the worker's data for a sub-task that is no longer `pending`; overrides `sub/<id>` |
package struct TaskContextView: DocumentView {
    static let state: StaticString = "state/"
    /// The field of a state that describes the sub-tasks.
    static let subTasks: Name = "_sub_tasks"
    static let pending = "pending"

    package struct SubTask: Sendable {
        package let id: Name
        /// The sort key. Sub-tasks that were added concurrently at different nodes may share a position.
        var position: Int
        /// The worker's data as JSON, from before (`pending`) and after (`done`) the sub-task finished.
        package fileprivate(set) var pending: [UInt8]?
        package fileprivate(set) var done: [UInt8]?

        var info: [UInt8]? { done ?? pending }

        init(id: Name, position: Int) { (self.id, self.position) = (id, position) }

        /// The value of the field `sub/<id>`.
        fileprivate var encoded: [UInt8] {
            Array("[\(position),".utf8) + (pending ?? Array("null".utf8)) + Array("]".utf8)
        }

        /// Reads the value of a field `sub/<id>`.
        fileprivate init(id: Name, _ value: [UInt8]) throws(NodeError) {
            guard let comma = value.firstIndex(of: UInt8(ascii: ",")), value.first == UInt8(ascii: "["),
                let position = Int(String(decoding: value[1..<comma], as: UTF8.self))
            else { throw .unreadable("sub-task \(id)", "expected [position, data]") }
            self.init(id: id, position: position)
            let info = Array(value[(comma + 1)...].dropLast())
            pending = info.elementsEqual("null".utf8) ? nil : info
        }
    }

    let key: Name
    package let document: MemoryDocument
    /// Sorted by position, then by id.
    package let subTasks: [SubTask]

    /// Returns nil if the context does not exist.
    package init?(_ key: Name, _ documents: borrowing DocumentMap) throws(NodeError) {
        guard let document = MemoryDocument(DocumentKind.taskContext.name(key), documents) else { return nil }
        (self.key, self.document) = (key, document)
        var found: [Name: SubTask] = [:]
        for (id, value) in document.entries(DocumentIndex.subTaskPrefixes.pending) {
            found[id] = try SubTask(id: id, value)
        }
        for (id, value) in document.entries(DocumentIndex.subTaskPrefixes.done) {
            found[id, default: SubTask(id: id, position: .max)].done = value
        }
        subTasks = found.values.sorted { ($0.position, $0.id) < ($1.position, $1.id) }
    }

    private var state: [UInt8] {
        let entries = document.entries(Self.state)
        var shown = entries.filter { $0.key != Self.subTasks }
        let known = subTasks.compactMap { subTask in subTask.info.map { (key: subTask.id, value: $0) } }
        let object = JSONType.entries(of: JSONType<JSONValue>.json.copied)
        if shown.count < entries.count || !known.isEmpty { shown.append((Self.subTasks, object.encoded(known))) }
        return object.encoded(shown)
    }

    package static let schemaName: String? = "TaskContext"
    package static let fields: [JSONField<Self>] = [
        .tenant, .storedOrNull("userId", .text), .id("taskId", .text), .storedOrNull("planId", .text),
        .stored("eventType", .text, default: "\"\""), .storedOrNull("responseEvent", .text),
        .stored("responseTopic", .text, default: #""action-results""#), .stored("data", .object, default: "{}"),
        .computed("subTasks", { $0.subTasks.map(\.id) }, .list(of: .anyName)),
        .computed("state", \.state, JSONType<JSONValue>.object.copied), .createdAt, .updatedAt,
    ]
}

/// Merges a request's sub-tasks into the stored ones. No sub-task is removed, and a finished one never becomes pending
/// again.
struct SubTaskMerge {
    private var known: [Name: TaskContextView.SubTask] = [:]
    private var next = 0
    var count: Int { known.count }

    init(_ subTasks: [TaskContextView.SubTask]) {
        for subTask in subTasks {
            known[subTask.id] = subTask
            if subTask.position < Int.max { next = max(next, subTask.position + 1) }
        }
    }

    /// Adds or updates a sub-task. `info` is the request's data for it, or null.
    mutating func add(_ id: Name, _ info: JSONValue = .null, into changes: inout MemoryChanges) throws(NodeError) {
        var subTask = known[id] ?? TaskContextView.SubTask(id: id, position: next)
        var isChanged = known[id] == nil
        if isChanged { next += 1 }
        if info != .null {
            let encoded = info.encoded()
            if info["status"]?.string ?? TaskContextView.pending != TaskContextView.pending {
                subTask.done = encoded
                try changes.set("\(DocumentIndex.subTaskPrefixes.done)\(id)", encoded)
            } else if subTask.done == nil, subTask.pending != encoded {
                // Only while unfinished: a worker that reports a finished sub-task as pending has stale state.
                subTask.pending = encoded
                isChanged = true
            }
        }
        if isChanged { try changes.set("\(DocumentIndex.subTaskPrefixes.pending)\(id)", subTask.encoded) }
        known[id] = subTask
    }
}
