import CRDT
import Engine
import JSON
import ServiceKit

/// Recently read posted tasks, so that a change costs only the parsing of its own fields.
///
/// It has no finished task whose details have moved. For those, a request must wait for the disk before it writes.
struct TaskCache: Sendable {
    private struct Entry: Sendable {
        var state: TaskState
        /// The version of the document, and the writes that `state` includes.
        var version: UInt64, position: DocumentMap.ReadPosition
        /// The size of all fields that were read, including values that have been replaced since.
        var bytes: Int
        /// Whether some fields are in a blob, as after the retry of a task that has moved.
        let hasMoved: Bool
    }

    private var entries = Cache<Name, Entry>(maximumCount: 4_096, maximumCost: 32 << 20)

    /// Nil unless this version of the task is cached.
    subscript(task: Name, version: UInt64) -> TaskState? {
        entries[task].flatMap { $0.version == version ? $0.state : nil }
    }

    /// Nil for an unknown task. Throws like `MovedDetails.fields`.
    mutating func state(of task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState? {
        if let known = try updated(task, tx) { return known }
        let name = DocumentKind.task.name(task)
        var position = DocumentMap.ReadPosition()
        guard let version = tx.documents.version(of: name),
            let inMemory = tx.documents.fields(of: name, after: &position)
        else { return nil }
        let moved = try MovedDetails(of: name, tx)
        let fields = try moved?.fields(tx) ?? inMemory.filter { !MovedDetails.isBookkeeping($0.name) }
        guard let state = try Self.parse(fields, of: name, tx) else { return nil }
        insert(
            Entry(state: state, version: version, position: position, bytes: fields.byteCount, hasMoved: moved != nil),
            for: task)
        return state
    }

    /// Whether a task can be read without parsing all its fields.
    mutating func contains(_ task: Name, _ tx: borrowing Transaction) -> Bool { (try? updated(task, tx)) != nil }

    /// Applies the new fields to a cached task. Nil if it has to be read from scratch.
    private mutating func updated(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState? {
        let name = DocumentKind.task.name(task)
        let version = tx.documents.version(of: name)
        if let known = entries[task], known.version == version { return known.state }
        // The entry is removed first, so that its journal grows without being copied.
        guard var entry = entries.remove(task), let version,
            let fields = tx.documents.fields(of: name, after: &entry.position),
            fields.allSatisfy({ Self.isIncremental($0, prefix: entry.state.address.prefix) })
        else { return nil }
        tx.meter.charge(steps: fields.parseSteps)
        try entry.state.read(fields)
        (entry.version, entry.bytes) = (version, entry.bytes + fields.byteCount)
        insert(entry, for: task)
        return entry.state
    }

    mutating func remove(_ task: Name) { entries.remove(task) }

    /// Reads a task without caching it.
    static func read(_ task: Name, _ tx: borrowing Transaction) throws(NodeError) -> TaskState? {
        let name = DocumentKind.task.name(task)
        return try parse(try tx.details(of: name), of: name, tx)
    }

    private static func parse(_ fields: [DocumentMap.Field], of name: String, _ tx: borrowing Transaction)
        throws(NodeError) -> TaskState?
    {
        tx.meter.charge(steps: fields.parseSteps)
        guard let created = tx.documents.created(name) else { return nil }
        return try TaskState(fields, created: created)
    }

    /// False for a field that changes the meaning of others, or depends on the order in which they are read.
    private static func isIncremental(_ field: DocumentMap.Field, prefix: String) -> Bool {
        field.name != TaskField.terms.name && field.name != TaskField.incarnation.name
            && !OriginalTimes.isTable(field.name)
            && !MovedDetails.isBookkeeping(field.name) && !field.name.hasPrefix(prefix + TaskField.payments.prefix)
    }

    private mutating func insert(_ entry: Entry, for task: Name) {
        guard !entry.hasMoved || !entry.state.status.isFinal else { return }
        entries.insert(entry, for: task, cost: entry.bytes)
    }
}
