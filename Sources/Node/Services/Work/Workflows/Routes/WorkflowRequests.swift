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

    struct Define: JSONRecord {
        var name: Name = ""
        var definition = WorkflowDefinition()

        static let fields: [JSONField<Self>] = [
            .required("name", \.name, .anyName, "The workflow's name."), .inline(\.definition),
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
        var name = Definitions.unnamed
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

    struct ByID: JSONRecord {
        var id: Name = ""

        static let fields: [JSONField<Self>] = [.execution(\.id)]
    }

    struct Read: JSONRecord {
        var id: Name = ""
        var waitMs = 0

        static let fields: [JSONField<Self>] = [.execution(\.id), .waitMs(\.waitMs)]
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
