import JSON
import Kit

/// Tasks for workers of Soorma's SDK, which know no tasks but events: each task becomes an event of a type that the worker takes, and
/// its answer the result.
package enum SoormaWorker {
    /// Where such workers listen.
    package static let topic = "action-requests"

    /// How many tasks a worker does at once. Others wait for whoever has room.
    private static let most = 4

    /// Works in the name of an agent as long as it listens at this node.
    package static func begin(_ agent: String) -> Exchange { Exchange(agent, begin(agent, most - 1)) }

    private static func begin(_ agent: String, _ more: Int) -> ExchangeStep {
        more == 0 ? claim(agent) : .beside(claim(agent)) { begin(agent, more - 1) }
    }

    private static func claim(_ agent: String) -> ExchangeStep { .claimTask(for: agent) { run($0, agent) } }

    private static func run(_ task: JSONValue, _ agent: String) -> ExchangeStep {
        let claimed = ClaimedTask(agent: agent, id: task["id"]?.string ?? "", token: task["token"] ?? .null)
        return .ask(.get("/v1/agents?agent_id=\(agent)")) { known in
            let types = (known.body["agents"]?.elements?.first?["consumedEvents"]?.elements ?? []).compactMap(\.string)
            let wanted = task["capability"]?.string
            guard let type = types.first(where: { $0 == wanted }) ?? types.first else {
                return claimed.report("fail", ("reason", .string("\(agent) takes no events")))
            }
            let execution = "\(claimed.id)-\(claimed.token.plain)"
            let step: JSONValue = [
                "id": "ask", "event": .string(type), "agent_id": .string(agent), "input": "{{input}}",
                "retry": ["attempts": .number(1)],
            ]
            let body: JSONValue = [
                "id": .string(execution), "name": "tasks", "steps": [step], "input": input(of: task),
            ]
            return .ask(.post("/api/executions?wait_ms=60000", body)) { claimed.follow($0, execution) }
        }
    }

    /// Members of an object are what a worker reads in `task.data`; a text is its `text`.
    private static func input(of task: JSONValue) -> JSONValue {
        let input = task["input"] ?? .null
        if case .object = input { return input }
        if let text = input.string, case .object(let members)? = try? JSONValue(Array(text.utf8)) {
            return .object(members)
        }
        return ["text": input]
    }

    private struct ClaimedTask {
        let agent: String
        let id: String
        var token: JSONValue

        func report(_ verb: String, _ what: (key: String, value: JSONValue)) -> ExchangeStep {
            let body = JSONValue.object([("agent_id", .string(agent)), ("token", token), what])
            return .ask(.post("/api/tasks/\(id)/\(verb)", body)) { _ in claim(agent) }
        }

        func follow(_ answer: APIResponse, _ execution: String) -> ExchangeStep {
            guard answer.isGood else { return report("fail", ("reason", .string(answer.message))) }
            switch answer.body["status"]?.string {
            case "completed": return report("complete", ("result", answer.body["output"] ?? .null))
            case "failed", "cancelled":
                return report("fail", ("reason", .string(answer.body["error"]?.plain ?? "failed")))
            default:
                // Claimed again, the task stays with the agent, under another token.
                return .ask([
                    .post("/api/tasks/\(id)/claim", ["agent_id": .string(agent)]),
                    .get("/api/executions/\(execution)?wait_ms=60000"),
                ]) { answers in
                    var next = self
                    next.token = answers[0].body["token"] ?? token
                    return next.follow(answers[1], execution)
                }
            }
        }
    }
}
