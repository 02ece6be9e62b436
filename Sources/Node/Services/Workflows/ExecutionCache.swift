import CRDT
import JSON

/// Recently read executions, so that an update parses only the changed fields.
struct ExecutionCache: Sendable {
    struct Entry: Sendable {
        var execution: Execution
        /// The version of the document, and the writes that `execution` includes.
        var version: UInt64, position: DocumentMap.ReadPosition
    }

    /// The limits, the second in bytes of documents. At a limit, the small executions are dropped first, because they
    /// are cheap to read again.
    private static let maximumCount = 16_384, maximumBytes = 32 << 20
    /// Executions that have ended are seldom read again.
    private static let maximumEnded = 2_048
    private static let smallBytes = 32 << 10

    private var entries: [Name: Entry] = [:]
    private var bytes = 0, endedCount = 0

    subscript(id: Name) -> Execution? { entries[id]?.execution }
    func version(of id: Name) -> UInt64? { entries[id]?.version }

    /// Removes an entry, which the caller can then change without a copy.
    @discardableResult
    mutating func remove(_ id: Name) -> Entry? {
        let entry = entries.removeValue(forKey: id)
        bytes -= entry?.execution.byteCount ?? 0
        return entry
    }

    mutating func insert(_ entry: Entry) {
        func isFull() -> Bool {
            entries.count >= Self.maximumCount || bytes + entry.execution.byteCount > Self.maximumBytes
        }
        if entry.execution.end != nil { endedCount += 1 }
        if endedCount > Self.maximumEnded || isFull() {
            keep { $0.end == nil }
            endedCount = 0
            if isFull() || entries.count > Self.maximumCount / 4 * 3 { keep { $0.byteCount > Self.smallBytes } }
            if isFull() { self = ExecutionCache() }
        }
        entries[entry.execution.id] = entry
        bytes += entry.execution.byteCount
    }

    private mutating func keep(where isKept: (Execution) -> Bool) {
        entries = entries.filter { isKept($0.value.execution) }
        bytes = entries.values.reduce(0) { $0 + $1.execution.byteCount }
    }

    mutating func takeChanges(of id: Name) -> Execution.Changes {
        entries[id]?.execution.takeChanges() ?? Execution.Changes()
    }

    /// Makes the next `takeChanges` report all open parts, of one execution or of all.
    mutating func widenChanges(of id: Name? = nil) {
        for key in id.map({ [$0] }) ?? Array(entries.keys) { entries[key]?.execution.changes.isWide = true }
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

    var isEmpty: Bool { order.isEmpty }
    var next: ArraySlice<String> { order.prefix(Self.batchSize) }

    mutating func add(_ parts: some Sequence<String>) {
        for part in parts where queued.insert(part).inserted { order.append(part) }
    }

    mutating func removeNext() {
        queued.subtract(next)
        order = order.count > Self.batchSize ? order.dropFirst(Self.batchSize) : []
    }
}
