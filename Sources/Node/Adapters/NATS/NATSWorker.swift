import CRDT
import JSON
import Kit

/// Agents that speak Synadia's agent protocol over NATS, as members of the cluster: their heartbeats introduce them, and tasks for them
/// become prompts. What they answer comes on a subject that names the task, so any node can take it.
enum NATSWorker {
    static let heartbeat = "agents.hb."
    /// The `agent_type` of such agents.
    static let type = "nats"

    /// Works in the name of an agent as long as it is connected here. `subject` is `agent.owner.session`, which is its name, too.
    static func begin(_ subject: String) -> Exchange {
        let manifest: JSONValue = [
            "agent_type": .string(type), "description": .string("\(subject), over NATS"),
            "metadata": ["subject": .string("agents.prompt.\(subject)")],
        ]
        let first = ExchangeStep.ask(.post("/api/agents/\(subject)/heartbeat", [:])) { known in
            // A known agent keeps the rest of its manifest, such as capabilities.
            .ask(APIRequest(known.status == 404 ? .put : .patch, "/api/agents/\(subject)", manifest)) { answer in
                answer.status == 403 ? ExchangeStep.silence : claim(subject)
            }
        }
        return Exchange(subject, first)
    }

    private static func claim(_ agent: String) -> ExchangeStep {
        .claimTask(for: agent) { task in
            guard let id = task["id"]?.string else { return claim(agent) }
            let words = [agent, id, task["token"]?.plain ?? ""].map { Base64URL.encode(Array($0.utf8)) }
            let (description, parts) = (task["description"]?.string ?? "", [TaskPart](inputOf: task))
            let text = parts.filter { $0.base64 == nil }.input.plain
            // The description is missing from the parts if the task has a separate input.
            let prompt = parts.input.plain.hasPrefix(description) ? text : description + "\n\n" + text
            let reply = "$HYPHA.task.\(words.joined(separator: "."))"
            return .publish(
                message(prompt, to: "agents.prompt.\(agent)", reply: reply, files: AgentPrompts.attachments(of: parts))
            ) { wait(for: id, agent) }
        }
    }

    private static func message(_ prompt: String, to subject: String, reply: String = "", files: JSONValue? = nil)
        -> ExchangeStep.Publication
    {
        .init(
            subject: subject, reply: reply,
            payload: JSONValue.members(["prompt": .string(prompt), "attachments": files]).encoded())
    }

    /// One task after the other: a session has one conversation.
    private static func wait(for id: String, _ agent: String) -> ExchangeStep {
        .ask(.get("/api/tasks/\(id)?wait_ms=60000")) { answer in
            guard answer.isGood, answer.body["status"]?.string == "claimed" else { return claim(agent) }
            return .pause(milliseconds: 500) { wait(for: id, agent) }
        }
    }

    // MARK: - Answers

    /// Takes a piece of what an agent answers to a prompt.
    static func take(_ request: SubjectCall, for task: String) -> Exchange {
        let words = task.split(separator: ".").map { String(base64: $0) ?? "" }
        guard words.count == 3, let token = Int(words[2]) else { return Exchange(nil, .silence) }
        return Exchange(words[0], isInOrder: true, take(request, from: words[0], for: words[1], token))
    }

    private static func take(_ request: SubjectCall, from agent: String, for id: String, _ token: Int)
        -> ExchangeStep
    {
        @Sendable func report(_ verb: String, _ fields: JSONValue) -> APIRequest {
            let lease: JSONValue = ["agent_id": .string(agent), "token": .number(token)]
            return .post("/api/tasks/\(id)/\(verb)", lease.merging(fields))
        }
        if let code = request.header("nats-service-error-code") {
            let reason = request.header("nats-service-error") ?? "error \(code)"
            return .ask(report("fail", ["reason": .string(reason)])) { _ in .silence }
        }
        if request.payload.isEmpty {
            // What it has said is the result.
            return .ask(report("complete", [:])) { _ in .silence }
        }
        let (value, data) = (request.value, request.value["data"])
        switch value["type"]?.string {
        case "response":
            // The result is joined from the output, which holds only text.
            guard data?["attachments"]?.elements?.isEmpty ?? true else {
                let reason = "the agent's response has attachments, which a task cannot take from NATS; send a link"
                return .ask(report("fail", ["reason": .string(reason), "retry": .bool(false)])) { _ in .silence }
            }
            let text = data?.string ?? data?["text"]?.string ?? ""
            return .ask(report("output", ["text": .string(text)])) { _ in .silence }
        case "query":
            let (question, subject) = (data?["prompt"]?.string ?? "", data?["reply_subject"]?.string ?? "")
            return .events(ofTask: id, where: { _ in false }) { known in
                .ask(report("ask", ["question": .string(question)])) { asked in
                    guard asked.isGood else { return .silence }
                    return .beside(bring(known.body["cursor"]?.string, of: id, to: subject)) { .silence }
                }
            }
        default: return .silence
        }
    }

    /// Waits for the answer to a question, and brings it to the agent.
    private static func bring(_ cursor: String?, of id: String, to subject: String) -> ExchangeStep {
        .events(ofTask: id, after: cursor, waitMs: 60_000) { answer in
            let told = answer.body["events"]?.elements?.first { $0["topic"]?.string?.hasSuffix(".input") ?? false }
            guard let data = told?["data"] else {
                let goesOn = answer.isGood && answer.body["task"]?["status"]?.string == "claimed"
                return goesOn ? bring(answer.body["cursor"]?.string, of: id, to: subject) : .silence
            }
            let text = data["text"]?.plain ?? data["data"]?.plain ?? data.plain
            return .publish(message(text, to: subject)) { .silence }
        }
    }
}
