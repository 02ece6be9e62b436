import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Reads the log lines of executions and agents.
enum Logs {
    /// The owner of work may read all of its lines, also those that name no readers.
    static func reader(of query: LogQuery, _ executions: borrowing Executions, _ tx: borrowing Transaction) -> Caller {
        let caller = tx.caller
        var isOwner = query.execution.flatMap { executions.index.all[$0] }?.isReadable(by: caller) ?? false
        if let task = query.task, let poster = tx.reading(TaskBoard.self, { $0.index.all[task]?.summary.createdBy }) {
            isOwner = isOwner || caller.mayRead(work: task, ofAgents: [poster])
        }
        return isOwner ? caller.granted([Grant(.read, .task, .everything)]) : caller
    }

    /// Whether a request repeats an earlier one. Throws 409 if another event has its id, and throws to wait for the archive.
    static func isLogged(_ line: LogLine, under key: EventKey, _ tx: borrowing Transaction) throws(NodeError)
        -> Bool
    {
        guard let position = tx.events.original(of: key) else { return false }
        var found: FoundEvent? = FoundEvent(at: position, tx.events)
        if !tx.events.holds(position) {
            found = try tx.archived(withID: key.id).first { $0.key == key }.map(FoundEvent.init)
        }
        // Retention has left only the id, so there is nothing to compare with.
        guard let found else { return true }
        let stored = tx.events.readHistory(found, for: .node, tx.meter.parse)
        guard stored?["data"]?["message"]?.string == line.scrubbedMessage
        else { throw .conflict("another event has the id \(key.id.text); choose another id") }
        return true
    }
}

struct NewLine: JSONRecord {
    var line = LogLine()
    var agent: Name?, execution: Name?, id: UUID?

    static let fields: [JSONField<Self>] = [
        .ifSet("id", \.id, .uuid, "With an id, the request is safe to repeat at any node."), .inline(\.line),
        .agent(\.agent), .ifSet("execution_id", \.execution, .name), .readOnly(LoggedLine.fieldNames),
    ]
}

package struct LogQuery: JSONRecord {
    package var level: LogLine.Level?
    package var agent: Name?, execution: Name?, task: Name?
    package var fromMs: UInt64?, toMs: UInt64?
    package var page = Page<HybridTimestamp>()

    package static let fields: [JSONField<Self>] = [
        .ifSet("level", \.level, .choice, "Only lines of this level."),
        .ifSet("agent_id", \.agent, .anyName, "Only lines of this agent."),
        .ifSet("execution_id", \.execution, .anyName, "Only lines of this execution."),
        .ifSet("task_id", \.task, .anyName, "Only lines of this task. It is faster with `execution_id`."),
        .ifSet("start_at", \.fromMs, .time, "Only lines that were logged at this time or later."),
        .ifSet("end_at", \.toMs, .time, "Only lines that were logged at this time or earlier."),
        .inline(\.page),
    ]

    package init() {}

    /// The incarnation of the work that the query names.
    private func incarnation(_ tx: borrowing Transaction) throws(NodeError) -> WorkIncarnation? {
        if let id = execution ?? task?.executionAndPart?.execution { return try tx.incarnation(of: .execution, id) }
        guard let task else { return nil }
        return try tx.incarnation(of: .task, task)
    }

    /// The matching lines before the cursor, newest first.
    package func find(atMost most: Int, _ tx: borrowing Transaction) throws(NodeError) -> EventPage {
        let (agent, execution) = (agent?.canonical, execution?.canonical)
        let (prefix, level) = (Array(Executions.logTopic.utf8), level.map { Array($0.rawValue.utf8) })
        let isOfTask = task.map(LogLine.matcher(forTask:))
        let isCurrent = try incarnation(tx).map(LogLine.matcher(forIncarnation:))
        let lines = try Filter(scope: nil, topic: Executions.logTopic + ">")
        func stamp(_ ms: UInt64?) throws(NodeError) -> HybridTimestamp? {
            try tx.stamp(before: ms.map { ISOTime.text(milliseconds: $0) })
        }
        let (start, end) = try (stamp(fromMs), [page.cursor, stamp(toMs.map { $0 + 1 })].compactMap { $0 }.min())
        var found = try tx.search(execution.map { .correlation($0) } ?? .filter(lines), before: end, most: most) {
            view, json in
            let address = json.extracting(view.address)
            return view.kind == .bus && address.byteCount > prefix.count
                && address.extracting(0..<prefix.count).isEqual(to: prefix)
                && agent.map { json.extracting(view.agent).isEqual(to: $0) } ?? true
                && level.map { json.extracting(view.typeText).isEqual(to: $0) } ?? true
                && isOfTask?(json) ?? true
                && isCurrent?(json) ?? true
        }
        guard let start else { return found }
        found.events.removeAll { $0.stamp < start }
        found.next = found.next.flatMap { $0 > start ? $0 : nil }
        return found
    }
}

/// A published log line, as clients read it.
package struct LoggedLine: JSONView {
    private let event: JSONValue

    package init(_ event: JSONValue) { self.event = event }

    /// Nil if the caller may not read the line.
    package init?(_ line: FoundEvent, _ tx: borrowing Transaction) {
        tx.meter.charge(steps: 20)
        guard let event = tx.events.readHistory(line, for: tx.caller, tx.meter.parse) else { return nil }
        self.event = event
    }

    package static let schemaName: String? = "LogLine"
    package static let fields: [JSONField<Self>] = [
        .computed("id", { $0.event["id"]?.string ?? "" }, .text),
        .computed(
            "created_at", { $0.event["timestamp"]?.string ?? "" },
            .text(bytes: 0...Int.max, format: "date-time")),
        .computed("level", { $0.event["type"]?.string ?? "" }, .text),
        .computed("message", { $0.event["data"]?["message"]?.string ?? "" }, .text),
        .computed("agent_id", { $0.event["source"]?.string ?? "" }, .text),
        .computed("execution_id", { $0.event["correlation_id"]?.string }, .optional(.text)),
        .computed("task_id", { $0.event["data"]?["task_id"]?.string }, .optional(.text)).omittingNull,
        .computed("attempt", { $0.event["data"]?["attempt"]?.wholeNumber }, .optional(.integer)).omittingNull,
        .computed("metadata", { $0.event["data"]?["metadata"] ?? .null }, .json),
    ]
}
