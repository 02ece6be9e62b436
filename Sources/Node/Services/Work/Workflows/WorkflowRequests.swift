import CRDT
import Engine
import JSON
import ServiceKit

extension JSONField {
    static func execution(_ path: Path<Name>) -> Self { required("id", path, .anyName, "The execution's id.") }

}

/// The requests and responses of the routes.
extension Workflows {
    struct ByName: JSONRecord {
        var name: Name = ""

        static let fields: [JSONField<Self>] = [.required("name", \.name, .anyName, "Its name.")]
    }

    package struct NamedDefinition: JSONRecord {
        package var name: Name = ""
        var definition = WorkflowDefinition()

        package static let schemaName: String? = "Workflow"
        package static let fields: [JSONField<Self>] = [
            .required("name", \.name, .name, "The workflow's name."), .inline(\.definition),
        ]

        package init() {}
    }

    struct Define: JSONRecord {
        var name: Name = ""
        var definition = WorkflowDefinition()

        static let fields: [JSONField<Self>] = [
            .required("name", \.name, .anyName, "The workflow's name."), .inline(\.definition),
        ]
    }

    package struct Defined: JSONView {
        let name: Name
        let version: String, message: String

        package static let schemaName: String? = "DefinedWorkflow"
        package static let fields: [JSONField<Self>] = [
            .computed("name", \.name, .name), .computed("version", \.version, .text),
            .computed("message", \.message, .text),
        ]
    }

    /// The fields of all requests that start an execution.
    package struct Start: JSONRecord {
        var id: Name?
        var input = JSONValue.null
        var timeoutMs: UInt64?
        var labels: [String: String] = [:]
        var concurrencyKey: Name?, conversation: Name?
        var waitMs = 60_000
        var trace: TraceContext?, forTask: Name?

        package static let fields: [JSONField<Self>] = [
            .field("input", \.input, .json, "The input of the steps."),
            .newExecutionID(\.id),
            .ifSet(
                "timeout_ms", \.timeoutMs, .integer(1...366 * 86_400_000),
                "The execution is undone and fails unless it has ended after this time."),
            .field("labels", \.labels, .labels, "Your own fields, by which lists can be filtered."),
            .ifSet(
                "conversation_id", \.conversation, .name, "Groups the turns of a conversation. Its steps receive it."),
            .concurrencyKey(\.concurrencyKey), .traceparent(\.trace), .forTask(\.forTask),
            JSONField.waitMs(\.waitMs).inQuery,
        ]

        package init() {}
    }

    struct Execute: JSONRecord {
        var name: Name = ""
        var start = Start()

        static let fields: [JSONField<Self>] = [
            .required("name", \.name, .anyName, "The workflow's name."), .inline(\.start),
        ]
    }

    struct Run: JSONRecord {
        var name = Workflows.unnamed
        var definition = WorkflowDefinition()
        var start = Start()

        static let fields: [JSONField<Self>] = [
            .field("name", \.name, .name, "The workflow under which the execution is listed."), .inline(\.definition),
            .inline(\.start),
        ]
    }

    package struct RunAgent: JSONRecord {
        package var agent: Name = ""
        var start = Start()

        package static let fields: [JSONField<Self>] = [
            .required("agent_id", \.agent, .anyName, "The agent."), .inline(\.start),
        ]

        package init() { start.waitMs = 30_000 }
    }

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

    struct ByID: JSONRecord {
        var id: Name = ""

        static let fields: [JSONField<Self>] = [.execution(\.id)]
    }

    struct Read: JSONRecord {
        var id: Name = ""
        var waitMs = 0

        static let fields: [JSONField<Self>] = [.execution(\.id), .waitMs(\.waitMs)]
    }

    struct Answer: JSONRecord {
        var id: Name = ""
        var step = ""
        var isApproved = false
        var data = JSONValue.null
        var agent: Name?
        var questionDigest: String?

        static let fields: [JSONField<Self>] = [
            .execution(\.id), .required("step", \.step, .shortText, "The step that is waiting for an approval."),
            .required("approved", \.isApproved, .bool),
            .field("data", \.data, .json, "Becomes part of the step's output."),
            .agent(\.agent), .questionDigest(\.questionDigest),
        ]
    }
}

extension JSONField {
    /// The id that a client chooses for an execution.
    static func newExecutionID(_ path: Path<Name?>) -> Self {
        let type = JSONType<Name>.name(bytes: 1...256, pattern: "^[!-.0-9;-~]+$").converting(
            read: { id in
                guard id.text.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && !":/".utf8.contains($0) }) else {
                    throw NodeError.invalid("expected characters without spaces, : and /")
                }
                guard UUID(id.text)?.isComputed != true else {
                    throw NodeError.invalid(
                        "UUIDs of version 8 are reserved for children and scheduled runs; choose another id")
                }
                return id
            }, write: { $0 })
        return ifSet("id", path, type, "With an id, the request is safe to repeat at any node.")
    }
}

extension JSONType<[String: String]> {
    static var labels: Self {
        JSONType<[(key: Name, value: String)]>.entries(of: .text(bytes: 0...256), atMost: 16, keyBytes: 1...64)
            .converting(
                read: { entries in
                    guard !entries.contains(where: { $0.key.text.contains("=") }) else {
                        throw NodeError.invalid("expected keys without =")
                    }
                    return Dictionary(entries.map { ($0.key.text, $0.value) }) { $1 }
                }, write: { $0.sorted { $0.key < $1.key }.map { (Name($0.key), $0.value) } })
    }
}
