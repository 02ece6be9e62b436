import CRDT
import JSON
import ServiceKit

/// Recently read executions, so that an update parses only the changed fields.
///
/// An eviction costs one more read, and nothing else. An execution that is read from scratch reports all its parts as
/// changed. If that reached its `Agenda`, executions that evict each other would restart their checks forever. So the
/// version that `takeChanges` has last reported is kept outside the entries.
struct ExecutionCache: Sendable {
    struct Entry: Sendable {
        var execution: Execution
        /// The version of the document, and the writes that `execution` includes.
        var version: UInt64, position: DocumentMap.ReadPosition
    }

    /// The costs are bytes of documents. Ended executions are seldom read again, and must not evict running ones.
    private var running = Cache<Name, Box<Entry>>(maximumCount: 16_384, maximumCost: 32 << 20)
    private var ended = Cache<Name, Box<Entry>>(maximumCount: 2_048, maximumCost: 8 << 20)
    private var reportedVersions: [Name: UInt64] = [:]

    subscript(id: Name) -> Execution? { entry(of: id)?.value.execution }

    func entry(of id: Name) -> Box<Entry>? { running[id] ?? ended[id] }
    func version(of id: Name) -> UInt64? { entry(of: id)?.value.version }

    /// Removes an entry, which the caller can then change without a copy.
    @discardableResult
    mutating func remove(_ id: Name) -> Entry? { (running.remove(id) ?? ended.remove(id))?.value }

    /// Adds an execution that is not cached.
    mutating func insert(_ entry: Entry) {
        let (id, bytes) = (entry.execution.id, entry.execution.byteCount)
        if entry.execution.end == nil {
            running.insert(Box(entry), for: id, cost: bytes)
        } else {
            ended.insert(Box(entry), for: id, cost: bytes)
        }
    }

    /// The changes of a cached execution since the last call.
    mutating func takeChanges(of id: Name) -> Execution.Changes {
        func take(_ box: inout Box<Entry>) -> (UInt64, Execution.Changes) {
            var entry = box.value
            let changes = entry.execution.takeChanges()
            box = Box(entry)
            return (entry.version, changes)
        }
        guard case (let version, var changes)? = running.update(id, take) ?? ended.update(id, take) else {
            return Execution.Changes()
        }
        let reported = reportedVersions.updateValue(version, forKey: id)
        if reported == nil { changes.isWide = true }
        return reported == version ? Execution.Changes(isWide: false) : changes
    }

    /// Makes the next `takeChanges` of each execution report all open parts.
    mutating func widenChanges() { reportedVersions = [:] }

    /// Forgets an execution that was deleted, has moved to a blob or cannot be read.
    mutating func forget(_ id: Name) {
        remove(id)
        reportedVersions[id] = nil
    }
}

/// The parts of one execution that its coordinator has to check, in order. It keeps the cost of a decision independent
/// of the number of children and waits.
struct Agenda: Sendable {
    /// The most parts in one decision.
    private static let batchSize = 64

    private var order: ArraySlice<String> = []
    private var queued: Set<String> = []
    /// The earliest deadline of the checked parts.
    var dueMs: UInt64?
    /// Whether all parts must be checked, because the agenda is new or an event has arrived.
    var isStale = true
    /// Whether a limit has kept the child of a checked part from starting.
    var awaitsCapacity = false

    var isEmpty: Bool { order.isEmpty }
    var next: ArraySlice<String> { order.prefix(Self.batchSize) }

    mutating func add(_ parts: some Sequence<String>) {
        for part in parts where queued.insert(part).inserted { order.append(part) }
    }

    /// Adds a part whose child has changed. The end of a child may leave capacity for its siblings.
    mutating func noteChild(of part: String) {
        add([part])
        if exchange(&awaitsCapacity, with: false) { isStale = true }
    }

    mutating func removeNext() {
        queued.subtract(next)
        order = order.count > Self.batchSize ? order.dropFirst(Self.batchSize) : []
    }
}
