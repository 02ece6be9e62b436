import Engine
import JSON
import ServiceKit

import Work

extension Aethermind {
    static let workflowRoutes: [Route<Workflows>] = [
        Route(.get, "/api/workflows", "List the workflows", tag: tag, needs: [.use(.task)]) {
            (workflows: inout Workflows, page: CompletePage, tx) in
            try workflows.executions.definitions.list(page.page, tx, as: Listed.init)
        },
        Route(
            .post, "/api/workflows", "Create a workflow", tag: tag, needs: [.define()], statuses: Workflows.defined,
            audit: .byHandler(["workflow.set"])
        ) {
            (workflows: inout Workflows, given: LinkedWorkflow, tx) in
            var new = given
            for at in new.steps.indices {
                new.steps[at].agent = try new.steps[at].agent.map { try workflows.name(of: Name($0), tx).text }
            }
            return try WorkflowVersions.define(new.name, new.definition, &workflows.executions, &tx)
        },
        Route(
            .post, "/api/workflows/{name}/estimate", "Estimate the cost of an execution", tag: tag,
            needs: [.use(.task, "{name}")], traits: .read, statuses: [404: "There is no such workflow."],
            audit: .exempt(.readOnly)
        ) { (workflows: inout Workflows, request: EstimateRequest, tx) in
            .ok(try CostEstimate(request.name, &workflows.executions, tx))
        },
    ]
}

private struct Listed: JSONView {
    let definition: Definitions.NamedDefinition

    static let fields: [JSONField<Self>] = [
        .computed("name", \.definition.name, .name), .computed("definition", \.definition, .record),
    ]
}

private struct EstimateRequest: JSONRecord {
    var name: Name = "", input = JSONValue.null

    static let fields: [JSONField<Self>] = [
        .required("name", \.name, .anyName, "The workflow's name."),
        .field("input", \.input, .json, "The dashboard sends it, but the estimate depends only on earlier executions."),
    ]
}

/// A workflow in Aethermind's format, whose steps name their successors. Native steps name their dependencies.
private struct LinkedWorkflow: JSONRecord {
    struct Step: JSONRecord {
        var id = "", agent: String?
        var next = Either<String, [String]>.second([]), dependsOn: [String] = []
        var condition: String?, input: JSONValue?
        var isParallel = true
        /// The fields of a native step, as responses spell them.
        var others: [(key: Name, value: JSONValue)] = []

        static let fields: [JSONField<Self>] = [
            .required("id", \.id, .shortText), .ifSet("agent", \.agent, .shortText),
            .field("next", \.next, .either(.text, .list(of: .text, count: 0...1_000))),
            .field("dependsOn", \.dependsOn, .list(of: .text, count: 0...1_000)),
            .ifSet("condition", \.condition, .text), .ifSet("input", \.input, .json),
            .field(
                "parallel", \.isParallel, .bool, "Must be true: independent steps always run in parallel."),
            .rest(\.others),
        ]

        var nativeFields: JSONValue { Self.snakeCased(.object(others.map { ($0.key.text, $0.value) })) }

        private static func snakeCased(_ value: JSONValue) -> JSONValue {
            guard case .object(let fields) = value else { return value }
            return .object(
                fields.map { key, value in
                    let name = key.map { $0.isUppercase ? "_\($0.lowercased())" : "\($0)" }.joined()
                    return (name, ["input", "metadata"].contains(key) ? value : snakeCased(value))
                })
        }

        /// In Aethermind, `step.field` holds if that field exists and is truthy.
        var when: String? {
            guard let condition, case let path = condition.split(separator: "."), path.count > 1,
                condition.allSatisfy({ $0.isLetter || $0.isNumber || "_-.".contains($0) })
            else { return condition }
            return "truthy(\(path.joined(separator: "?.")))"
        }

        func validate() throws(NodeError) {
            guard isParallel else { throw .invalid(field: "parallel", "must be true; order the steps with next") }
        }
    }

    var name: Name = "", description: String?, entryPoint: String?
    var steps: [Step] = []
    var config: JSONValue?

    static let fields: [JSONField<Self>] = [
        .required("name", \.name, .name), .ifSet("description", \.description, .text(bytes: 0...65_536)),
        .required("steps", \.steps, .list(of: .record, count: 1...1_000)),
        .ifSet(
            "entryPoint", \.entryPoint, .shortText, "The first step. Steps that are unreachable from it are skipped."),
        .ifSet("config", \.config, .object, "Each step's agent receives it as the task's `metadata`."),
    ]

    func validate() throws(NodeError) {
        let ids = Set(steps.map(\.id))
        if let entryPoint, !ids.contains(entryPoint) {
            throw .invalid(field: "entryPoint", "there is no step \(entryPoint.shown)")
        }
        guard let id = steps.flatMap(\.next.all).first(where: { !ids.contains($0) }) else { return }
        throw .invalid(field: "next", "there is no step \(id.shown)")
    }

    private static let defaultInput: JSONValue = ["initial": "{{input}}", "previousSteps": "{{previous_steps}}"]

    var definition: WorkflowDefinition {
        var (successors, predecessors): ([String: [String]], [String: Set<String>]) = ([:], [:])
        for step in steps {
            for (from, to) in step.next.all.map({ (step.id, $0) }) + step.dependsOn.map({ ($0, step.id) }) {
                successors[from, default: []].append(to)
                predecessors[to, default: []].insert(from)
            }
        }
        var (reached, open) = (Set<String>(), entryPoint.map { [$0] } ?? steps.map(\.id))
        while let id = open.popLast() { if reached.insert(id).inserted { open += successors[id] ?? [] } }
        let native = steps.map { step -> JSONValue in
            let fields: [(key: String, value: JSONValue)] = [
                ("id", .string(step.id)), ("agent_id", .optional(step.agent)),
                ("input", step.input ?? (step.agent == nil ? .null : Self.defaultInput)),
                ("depends_on", .texts(predecessors[step.id]?.sorted() ?? [])),
                ("when", reached.contains(step.id) ? .optional(step.when) : "false"),
                ("metadata", step.agent == nil ? .null : config?.asConstantTemplate ?? .null),
            ]
            return step.nativeFields.overwritten(by: .object(fields.filter { $0.value != .null }))
        }
        return WorkflowDefinition(description: description, steps: native)
    }
}
