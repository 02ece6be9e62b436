import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

package struct ExecutionQuery: JSONRecord {
    package var agent: Name?
    var workflow: Name?, parent: Name?
    var status: Execution.Status?
    var label: LabelFilter?
    var concurrencyKey: Name?, conversation: Name?
    var sinceMs: UInt64?, untilMs: UInt64?
    package var page = Page<HybridTimestamp>()

    package init() {}

    package static let fields: [JSONField<Self>] = [
        .ifSet("workflow", \.workflow, .anyName, "Only executions of this workflow."),
        .ifSet(
            "agent_id", \.agent, .anyName, "Only executions and calls that name this agent or that it worked on."),
        .ifSet("status", \.status, .choice, "Only executions with this status."),
        .ifSet(
            "parent_id", \.parent, .anyName,
            "Only the children of this execution. Without it or `agent_id`, the list of executions omits calls."),
        .ifSet("label", \.label, .record, "Only executions with this label: `KEY` or `KEY=VALUE`."),
        .ifSet("concurrency_key", \.concurrencyKey, .anyName, "Only executions that hold this key or wait for it."),
        .ifSet("conversation_id", \.conversation, .anyName, "Only executions of this conversation."),
        .ifSet("start_at", \.sinceMs, .time, "Only executions that started at or after this time."),
        .ifSet("end_at", \.untilMs, .time, "Only executions that started at or before this time."),
        .inline(\.page),
    ]

    func matches(_ id: Name, _ entry: ExecutionIndex.Entry, _ tx: borrowing Transaction) -> Bool {
        if let concurrencyKey, Permits.key(of: .execution(id), tx) != concurrencyKey { return false }
        if let conversation, conversation != entry.conversation { return false }
        guard status ?? entry.status == entry.status, workflow ?? entry.workflow == entry.workflow,
            parent == nil || parent == entry.parent?.id, entry.createdMs >= sinceMs ?? 0,
            entry.createdMs <= untilMs ?? .max, agent.map(entry.mayInvolve) ?? true
        else { return false }
        return label?.matches(entry.labels) ?? true
    }
}

/// `KEY` or `KEY=VALUE`.
struct LabelFilter: JSONRepresentable {
    private let key: String, value: String?

    static let jsonType = JSONType<String>.text(bytes: 1...512).converting(
        read: { LabelFilter($0) }, write: { $0.key + ($0.value.map { "=" + $0 } ?? "") })

    private init(_ text: String) {
        let words = text.split(separator: "=", maxSplits: 1, omittingEmptySubsequences: false)
        (key, value) = (String(words[0]), words.count == 2 ? String(words[1]) : nil)
    }

    func matches(_ labels: [String: String]) -> Bool { labels[key].map { $0 == value ?? $0 } ?? false }
}
