import CRDT
import JSON
import ServiceKit
import Soorma

/// Runs tasks on workers of Soorma's SDK, which only handle events. A task becomes an event of a type that the worker
/// consumes, and the worker's response becomes the task's result.
package enum SoormaWorker {
    /// The topic that workers consume.
    package static let topic = "action-requests"

    /// The number of concurrent tasks of one worker.
    private static let most = 4

    /// Claims tasks for a worker while its stream is open.
    package static func begin(_ agent: String) -> Exchange {
        Exchange(
            nil,
            .ask(.get("/api/access/me")) { caller in
                let scope = TenantScope(subject: caller.body["subject"]?.string)
                // The token of an end user has no grant for tasks, so each of its claims would be refused and audited.
                let grants = (caller.body["grants"]?.elements ?? []).map(\.plain)
                guard scope.tenant == nil || grants.contains("write task >") else { return .silence }
                return .acting(as: scope.qualified(Name(agent)).text) {
                    beginOnceItConsumes(scope.qualified(Name(agent)).text)
                }
            })
    }

    /// A client that only listens to the topic could do no task.
    private static func beginOnceItConsumes(_ agent: String) -> ExchangeStep {
        consumedEvents(of: agent) { types in
            types.isEmpty ? .pause(milliseconds: 2_000) { beginOnceItConsumes(agent) } : begin(agent, most - 1)
        }
    }

    private static func consumedEvents(of agent: String, then: @escaping @Sendable ([String]) -> ExchangeStep)
        -> ExchangeStep
    {
        let id = TenantScope.tenant(of: Name(agent)) == nil ? agent : agent.dropping(bytes: 37)
        return .ask(.get("/v1/agents?agent_id=\(id)")) { known in
            then((known.body["agents"]?.elements?.first?["consumedEvents"]?.elements ?? []).compactMap(\.string))
        }
    }

    private static func begin(_ agent: String, _ more: Int) -> ExchangeStep {
        more == 0 ? claim(agent) : .beside(claim(agent)) { begin(agent, more - 1) }
    }

    private static func claim(_ agent: String) -> ExchangeStep { .claimTask(for: agent) { run($0, agent) } }

    private static func run(_ task: JSONValue, _ agent: String) -> ExchangeStep {
        let claimed = ClaimedTask(agent: agent, id: task["id"]?.string ?? "", token: task["token"] ?? .null)
        return consumedEvents(of: agent) { types in
            let wanted = task["capability"]?.string
            guard let type = types.first(where: { $0 == wanted }) ?? types.first else {
                return claimed.report("fail", ("reason", .string("\(agent) takes no events")))
            }
            let execution = claimed.executionID
            let step: JSONValue = [
                "id": "ask", "event": .string(type), "agent_id": .string(agent), "input": "{{input}}",
                "retry": ["attempts": .number(1)],
            ]
            let body: JSONValue = [
                "id": .string(execution), "name": "tasks", "steps": [step],
                "input": context(of: task).overwritten(by: input(of: task)),
            ]
            return .ask(.post("/api/executions?wait_ms=60000", body)) { claimed.follow($0, execution) }
        }
    }

    /// The task's parts, conversation and metadata, which are also passed to the worker in `task.data`.
    private static func context(of task: JSONValue) -> JSONValue {
        .members(["parts": task["parts"], "conversation_id": task["conversation_id"], "metadata": task["metadata"]])
    }

    /// The worker receives the fields of an object in `task.data`, a reference to a blob in `task.data["input"]`, and
    /// any other input in `task.data["text"]`.
    private static func input(of task: JSONValue) -> JSONValue {
        let input = task["input"] ?? .null
        if input.isBlobReference { return ["input": input] }
        if case .object = input { return input }
        // A reference inside a text was not checked against the grants of the task's author, so it remains text.
        if let text = input.string, let parsed = try? JSONValue(Array(text.utf8)), case .object = parsed,
            !parsed.hasBlobReference
        {
            return parsed
        }
        return ["text": input]
    }

    private struct ClaimedTask {
        let agent: String
        let id: String
        var token: JSONValue

        /// The id of the execution that asks the worker under this claim. It has a digest in place of a task id that
        /// would make it invalid, such as `EXECUTION:STEP`.
        var executionID: String {
            let plain = "\(id)-\(token.plain)", bytes = Array(id.utf8)
            let isValid =
                plain.utf8.count <= 256 && bytes.allSatisfy { $0 > 0x20 && $0 < 0x7f && !":/".utf8.contains($0) }
            return isValid ? plain : "task-\(String(XXH64.hash(bytes.span.bytes), radix: 16))-\(token.plain)"
        }

        func report(_ verb: String, _ field: (key: String, value: JSONValue)) -> ExchangeStep {
            let body = JSONValue.object([("agent_id", .string(agent)), ("token", token), field])
            return .ask(.post("/api/tasks/\(id)/\(verb)", body)) { _ in claim(agent) }
        }

        func follow(_ answer: APIResponse, _ execution: String) -> ExchangeStep {
            guard answer.isGood else { return report("fail", ("reason", .string(answer.message))) }
            switch answer.body["status"]?.string {
            case "completed": return report("complete", ("result", answer.body["output"] ?? .null))
            case "failed", "cancelled":
                return report("fail", ("reason", .string(answer.body["error"]?.plain ?? "failed")))
            default:
                // Renew the claim. The fencing token may change.
                return .ask([
                    .post("/api/tasks/\(id)/claim", ["agent_id": .string(agent)]),
                    .get("/api/executions/\(execution)?wait_ms=60000"),
                ]) { answers in
                    guard !answers[0].isAbsent, answers[0].status != 409 else {
                        // The task was cancelled, or another agent has it now.
                        return .ask(.post("/api/executions/\(execution)/cancel", [:])) { _ in claim(agent) }
                    }
                    var next = self
                    next.token = answers[0].body["token"] ?? token
                    return next.follow(answers[1], execution)
                }
            }
        }
    }
}
