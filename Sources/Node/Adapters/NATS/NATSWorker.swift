import CRDT
import JSON
import ServiceKit

/// Makes the agents of Synadia's agent protocol members of the cluster. A heartbeat registers an agent, and its tasks become
/// prompts. The reply subject of a prompt names the task, so any node can receive the response.
enum NATSWorker {
    static let heartbeat = "agents.hb."
    /// The `agent_type` of such agents.
    static let type = "nats"

    /// Claims tasks for an agent while it is connected to this node. `subject` is `AGENT.OWNER.SESSION`, and becomes its name.
    static func begin(_ subject: String) -> Exchange {
        let address: JSONValue = [
            "agent_type": .string(type), "metadata": ["subject": .string("agents.prompt.\(subject)")],
        ]
        let introduction = address.overwritten(by: ["description": .string("\(subject), over NATS")])
        let first = ExchangeStep.ask(.post("/api/agents/\(subject)/heartbeat", [:])) { known in
            .ask(APIRequest(.put, "/api/agents/\(subject)?merge=true", known.isAbsent ? introduction : address)) {
                response in
                response.status == 403 ? ExchangeStep.silence : claim(subject)
            }
        }
        return Exchange(subject, first)
    }

    private static func claim(_ agent: String) -> ExchangeStep {
        .claimTask(for: agent) { task in
            guard let id = task["id"]?.string else { return claim(agent) }
            return .resolve(["input", "parts"], of: task, within: AgentPrompts.maximumBlobBytes) { task in
                AgentPrompts.embedFiles(in: [TaskPart](inputOf: task)) { prompt(agent, with: $0, for: task, id) }
            }
        }
    }

    private static func prompt(_ agent: String, with parts: [TaskPart], for task: JSONValue, _ id: String)
        -> ExchangeStep
    {
        let words = [agent, id, task["token"]?.plain ?? ""].map { Base64URL.encode(Array($0.utf8)) }
        let description = task["description"]?.string ?? ""
        let text = parts.filter { $0.base64 == nil }.input.plain
        // The description is missing from the parts if the task has a separate input.
        let prompt = [TaskPart](inputOf: task).input.plain.hasPrefix(description) ? text : description + "\n\n" + text
        let reply = "$HYPHA.task.\(words.joined(separator: "."))"
        return .publish(
            message(prompt, to: "agents.prompt.\(agent)", reply: reply, files: AgentPrompts.attachments(of: parts))
        ) { wait(for: id, agent) }
    }

    private static func message(_ prompt: String, to subject: String, reply: String = "", files: JSONValue? = nil)
        -> ExchangeStep.Publication
    {
        .init(
            subject: subject, reply: reply,
            payload: JSONValue.members(["prompt": .string(prompt), "attachments": files]).encoded())
    }

    /// Waits for the end of a task before claiming the next, because a session holds only one conversation.
    private static func wait(for id: String, _ agent: String) -> ExchangeStep {
        .ask(.get("/api/tasks/\(id)?wait_ms=60000")) { response in
            guard response.isGood, response.body["status"]?.string == "claimed" else { return claim(agent) }
            return .pause(milliseconds: 500) { wait(for: id, agent) }
        }
    }

    // MARK: - Responses

    /// Handles one chunk of an agent's response to a prompt.
    static func receive(_ request: SubjectCall, for task: String) -> Exchange {
        let words = task.split(separator: ".").map { String(base64: $0) ?? "" }
        guard words.count == 3, let token = Int(words[2]) else { return Exchange(nil, .silence) }
        return Exchange(words[0], isInOrder: true, receive(request, from: words[0], for: words[1], token))
    }

    private static func receive(_ request: SubjectCall, from agent: String, for id: String, _ token: Int)
        -> ExchangeStep
    {
        @Sendable func report(_ verb: String, _ fields: JSONValue) -> APIRequest {
            let lease: JSONValue = ["agent_id": .string(agent), "token": .number(token)]
            return .post("/api/tasks/\(id)/\(verb)", lease.merging(fields))
        }
        @Sendable func fail(_ reason: String) -> ExchangeStep {
            .ask(report("fail", ["reason": .string(reason), "retry": .bool(false)])) { _ in .silence }
        }
        guard request.isText else { return fail("the agent's response is not UTF-8") }
        if let code = request.header("nats-service-error-code") {
            let reason = request.header("nats-service-error") ?? "error \(code)"
            return .ask(report("fail", ["reason": .string(reason)])) { _ in .silence }
        }
        if request.payload.isEmpty {
            // Without a result, the task completes with its streamed output.
            return .ask(report("complete", [:])) { _ in .silence }
        }
        let (value, data) = (request.value, request.value["data"])
        switch value["type"]?.string {
        case "response":
            // The result is joined from the output, which holds only text.
            guard data?["attachments"]?.elements?.isEmpty ?? true else {
                return fail("the agent's response has attachments, which a task cannot take from NATS; send a link")
            }
            let text = data?.string ?? data?["text"]?.string ?? ""
            return .ask(report("output", ["text": .string(text)])) {
                $0.isGood ? .silence : fail("the agent's response cannot be stored: \($0.message)")
            }
        case "query":
            let (question, subject) = (data?["prompt"]?.string ?? "", data?["reply_subject"]?.string ?? "")
            return .events(ofTask: id, where: { _ in false }) { known in
                .ask(report("ask", ["question": .string(question)])) { asked in
                    guard asked.isGood else { return .silence }
                    return .beside(relayAnswer(known.body["cursor"]?.string, of: id, to: subject)) { .silence }
                }
            }
        default: return .silence
        }
    }

    /// Waits for the answer to a question, and sends it to the agent.
    private static func relayAnswer(_ cursor: String?, of id: String, to subject: String) -> ExchangeStep {
        .events(ofTask: id, after: cursor, waitMs: 60_000) { response in
            let input = response.body["events"]?.elements?.first { $0["topic"]?.string?.hasSuffix(".input") ?? false }
            guard let data = input?["data"] else {
                let isRunning = response.isGood && response.body["task"]?["status"]?.string == "claimed"
                return isRunning ? relayAnswer(response.body["cursor"]?.string, of: id, to: subject) : .silence
            }
            return .resolve(data, within: AgentPrompts.maximumBlobBytes) { data in
                AgentPrompts.embedFiles(in: TaskPart.all(in: data["parts"])) { parts in
                    let text = data["text"]?.plain ?? data["data"]?.plain ?? data.plain
                    let links = parts.compactMap(\.url).filter { $0.hasPrefix("/api/blobs/") }
                    let answer = ([text] + links).joined(separator: "\n")
                    return .publish(message(answer, to: subject, files: AgentPrompts.attachments(of: parts))) {
                        .silence
                    }
                }
            }
        }
    }
}
