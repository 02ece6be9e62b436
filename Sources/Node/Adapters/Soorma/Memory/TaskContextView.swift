import CRDT
import Engine
import JSON
import Soorma

/// What a worker stores about a task while other agents work on its sub-tasks: the document
/// `task-context/<tenant>/<task>`. Values are JSON.
///
/// | field | value |
/// |---|---|
/// | `planId`, `eventType`, `responseEvent`, `responseTopic`, `userId` | texts |
/// | `data` | an object |
/// | `state/<key>` | a member of the worker's state; for `_sub_tasks` it is `{}`, as the fields below hold the rest |
/// | `sub/<id>` | a sub-task: `[its position, what the worker stored about it while it was pending, or null]` |
/// | `done/<id>` | what the worker stored about a sub-task whose status is no longer `pending`; replaces `sub/<id>` |
package struct TaskContextView: Sendable {
    static let state: StaticString = "state/"
    /// The member of a state that describes the sub-tasks.
    static let subTasks = "_sub_tasks"
    static let pending = "pending"

    package struct SubTask: Sendable {
        package let id: String
        /// Orders the sub-tasks. Those that were added at different nodes at once may share a position.
        var position: Int
        /// What the worker stored while it was pending, and since, as JSON.
        package fileprivate(set) var pending: [UInt8]?
        package fileprivate(set) var done: [UInt8]?

        var info: [UInt8]? { done ?? pending }

        init(id: String, position: Int) { (self.id, self.position) = (id, position) }

        /// The value of the field `sub/<id>`.
        fileprivate var encoded: [UInt8] {
            Array("[\(position),".utf8) + (pending ?? Array("null".utf8)) + Array("]".utf8)
        }

        /// Reads the value of a field `sub/<id>`.
        fileprivate init(id: String, _ value: [UInt8]) {
            self.init(id: id, position: .max)
            guard let comma = value.firstIndex(of: UInt8(ascii: ",")), value.first == UInt8(ascii: "["),
                let position = Int(String(decoding: value[1..<comma], as: UTF8.self))
            else { return }
            self.position = position
            let info = Array(value[(comma + 1)...].dropLast())
            pending = info.elementsEqual("null".utf8) ? nil : info
        }
    }

    package let document: MemoryDocument
    /// In order.
    package let subTasks: [SubTask]

    /// Reads the context of a key; nil if it does not exist.
    package init?(_ key: [UInt8], _ documents: borrowing DocumentMap) {
        guard let document = MemoryDocument(DocumentKind.taskContext.name(key), documents) else { return nil }
        self.document = document
        var found: [[UInt8]: SubTask] = [:]
        for (id, value) in document.members(DocumentIndex.subTaskPrefixes.pending) {
            found[Array(id.utf8)] = SubTask(id: id, value)
        }
        for (id, value) in document.members(DocumentIndex.subTaskPrefixes.done) {
            found[Array(id.utf8), default: SubTask(id: id, position: .max)].done = value
        }
        subTasks = found.values.sorted {
            $0.position == $1.position ? $0.id.utf8.lexicographicallyPrecedes($1.id.utf8) : $0.position < $1.position
        }
    }

    /// The context as SDKs read it.
    func json(tenant: String, task: String) -> [UInt8] {
        [UInt8](object: [
            ("tenantId", tenant.json), ("userId", document["userId"]), ("taskId", task.json),
            ("planId", document["planId"]), ("eventType", document["eventType", default: "\"\""]),
            ("responseEvent", document["responseEvent"]),
            ("responseTopic", document["responseTopic", default: "\"action-results\""]),
            ("data", document["data", default: "{}"]),
            ("subTasks", JSONValue.texts(subTasks.map(\.id)).encoded()), ("state", state),
            ("createdAt", document.time(document.created)), ("updatedAt", document.time(document.updated)),
        ])
    }

    private var state: [UInt8] {
        let members = document.members(Self.state)
        var shown: [(key: String, value: [UInt8]?)] = []
        for (key, value) in members where !key.isSame(as: Self.subTasks) { shown.append((key, value)) }
        let known = subTasks.filter { $0.info != nil }.map { (key: $0.id, value: $0.info) }
        if shown.count < members.count || !known.isEmpty { shown.append((Self.subTasks, [UInt8](object: known))) }
        return [UInt8](object: shown)
    }
}

/// The sub-tasks of a task together with those that a request describes: none is lost, and none that is over begins
/// again.
struct SubTaskMerge {
    private var known: [[UInt8]: TaskContextView.SubTask] = [:]
    private var next = 0
    var count: Int { known.count }

    init(_ subTasks: [TaskContextView.SubTask]) {
        for subTask in subTasks {
            known[Array(subTask.id.utf8)] = subTask
            if subTask.position < Int.max { next = max(next, subTask.position + 1) }
        }
    }

    /// Adds a sub-task. `info` is what the request says about it, if anything.
    mutating func add(_ id: String, _ info: JSONValue = .null, into changes: inout MemoryChanges) throws(NodeError) {
        let key = Array(id.utf8)
        var subTask = known[key] ?? TaskContextView.SubTask(id: id, position: next)
        var isChanged = known[key] == nil
        if isChanged { next += 1 }
        if info != .null {
            let encoded = info.encoded()
            if info["status"]?.string ?? TaskContextView.pending != TaskContextView.pending {
                subTask.done = encoded
                try changes.set("\(DocumentIndex.subTaskPrefixes.done)\(id)", encoded)
            } else if subTask.done == nil, subTask.pending != encoded {
                // A worker that calls a finished sub-task pending has not read that it is over.
                subTask.pending = encoded
                isChanged = true
            }
        }
        if isChanged { try changes.set("\(DocumentIndex.subTaskPrefixes.pending)\(id)", subTask.encoded) }
        known[key] = subTask
    }
}
