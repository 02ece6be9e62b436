import Engine
import JSON
import ServiceKit
import Soorma
import Work

/// Runs a `Plan` of Soorma's SDK as a workflow (docs/compatibility/soorma.md).
package struct SoormaPlans: Service, ~Copyable {
    package static let routes: [Route<Self>] = [
        Route(
            .post, "/v1/plans/execute", "Run a plan as a workflow",
            tag: Tag("Soorma: plans", label: "workflows", dialect: dialect), needs: [.start(Definitions.unnamed)],
            traits: Workflows.writesThenWaits, statuses: Workflows.started, audit: .exempt(.work)
        ) { (_, plan: Plan, tx) -> Response<ExecutionView> in
            let definition = WorkflowDefinition(steps: plan.tasks.map(\.step))
            return try tx.with(Workflows.self) {
                try $0.start(Definitions.unnamed, bringing: definition, plan.start, &$1)
            }
        }
    ]

    /// The steps of a workflow reach the workers of all tenants, so a tenant's token may not start one.
    private static var dialect: Dialect {
        var dialect = Dialect.soorma
        dialect.audience = nil
        return dialect
    }

    package init() {}
}

private struct Plan: JSONRecord {
    var tasks: [PlannedTask] = [], start = Workflows.Start()

    static let fields: [JSONField<Self>] = [
        .required("tasks", \.tasks, .list(of: .record, count: 1...1_000)), .inline(\.start),
    ]
}

/// A task of a plan. Its agent receives an event whose type is the task's name, with the task's data and the results of
/// its dependencies.
private struct PlannedTask: JSONRecord {
    var name = ""
    var dependsOn: [String] = []
    var data: [(key: Name, value: JSONValue)] = []
    var agent: String?
    var seconds: Double?

    static let fields: [JSONField<Self>] = [
        .required("name", \.name, .shortText),
        .field("depends_on", \.dependsOn, .distinct(.shortText, count: 0...1_000)),
        .field("data", \.data, .entries(of: .json)), .ifSet("assigned_to", \.agent, .shortText),
        .ifSet("timeout", \.seconds, .number(0...1e9)),
    ]

    var step: JSONValue {
        func id(_ name: String) -> String {
            String(
                decoding: name.utf8.map { byte in
                    (0x61...0x7a).contains(byte | 0x20) || (0x30...0x39).contains(byte) ? byte : UInt8(ascii: "_")
                }, as: UTF8.self)
        }
        let input: [(key: String, value: JSONValue)] =
            data.map { ($0.key.text, $0.value) } + dependsOn.map { ($0, JSONValue.string("{{\(id($0)).output}}")) }
        return .members([
            "id": .string(id(name)), "event": .string(name), "depends_on": .texts(dependsOn.map(id)),
            "input": .object(input), "agent_id": agent.map { .string($0) },
            "timeout_ms": seconds.map { .number(max(1, Int($0 * 1_000))) },
        ])
    }
}
