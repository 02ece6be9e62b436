import CRDT
import Engine
import JSON
import Kit

/// All agents of the cluster for those who speak Synadia's agent protocol over NATS (core protocol 0.3): they are found as services, and a
/// prompt to one of them becomes a task.
enum AgentPrompts {
    static let subject = "agents.prompt.hypha.cluster."
    static let status = "agents.status.hypha.cluster."

    // MARK: - Names

    /// An agent's name as a segment of a subject.
    private static func segment(_ name: String) -> String {
        let isPlain = name.utf8.allSatisfy { (97...122).contains($0) || (48...57).contains($0) || $0 == 45 || $0 == 95 }
        return isPlain && !name.isEmpty && !name.hasPrefix("b64-") ? name : "b64-" + Base64URL.encode(Array(name.utf8))
    }

    private static func name(_ segment: String) -> String {
        guard segment.hasPrefix("b64-") else { return segment }
        return String(base64: segment.dropFirst(4)) ?? segment
    }

    // MARK: - Being found

    /// Answers `$SRV.INFO.agents` and `$SRV.PING.agents` for each agent that speaks no NATS itself (NATS ADR-32).
    static func introduce(_ question: String) -> ExchangeStep {
        let words = question.split(separator: ".").map(String.init)
        guard let verb = words.first, ["INFO", "PING"].contains(verb), words.count == 1 || words[1] == "agents" else {
            return .silence
        }
        return .ask(.get("/api/agents?limit=1000")) { answer in
            let agents = (answer.body.elements ?? []).filter { agent in
                agent["agent_type"]?.string != NATSWorker.type
                    && (words.count < 3 || segment(agent["agent_id"]?.plain ?? "") == words[2])
            }
            return .send(each: agents.map { service($0, verb) }[...]) { .silence }
        }
    }

    private static func service(_ agent: JSONValue, _ verb: String) -> JSONValue {
        let name = agent["agent_id"]?.plain ?? ""
        let skills = (agent["capabilities"]?.elements ?? []).map(\.skillName).joined(separator: ",")
        let metadata: JSONValue = [
            "agent": "hypha", "owner": "cluster", "session": .string(segment(name)), "protocol_version": "0.3",
            "skills": .string(skills),
        ]
        let endpoints = [("prompt", subject), ("status", status)].map { kind, subject -> JSONValue in
            [
                "name": .string(kind), "subject": .string(subject + segment(name)), "queue_group": "agents",
                "metadata": ["max_payload": "1MB", "attachments_ok": "true"],
            ]
        }
        return .members([
            "type": .string("io.nats.micro.v1.\(verb.lowercased())_response"), "name": "agents",
            "id": .string(segment(name)),
            "version": "0.1.0", "metadata": metadata, "description": .string(agent["description"]?.string ?? name),
            "endpoints": verb == "INFO" ? .array(endpoints) : nil,
        ])
    }

    // MARK: - Prompts

    /// The text of a prompt, which comes as JSON or as it is.
    static func prompt(_ request: SubjectCall) -> String {
        request.value["prompt"]?.string ?? request.value.plain
    }

    /// Lets an agent do what a prompt says, and sends what it says in pieces. An empty message ends the answer.
    static func ask(_ request: SubjectCall, _ segment: String, by caller: String) -> ExchangeStep {
        let agent = name(segment)
        let files = (request.value["attachments"]?.elements ?? []).map { attachment in
            var file = TaskPart()
            (file.filename, file.base64) = (attachment["filename"]?.string, attachment["content"]?.string)
            return file
        }
        let task = ([TaskPart(.string(prompt(request)))] + files).taskFields.overwritten(by: [
            "created_by": .string(caller), "assigned_to": [.string(agent)],
        ])
        return .ask(.post("/api/tasks", task)) { answer in
            guard answer.isGood, let id = answer.body["id"]?.string else { return fail(answer.status, answer.message) }
            return .send(["type": "status", "data": "ack"]) { follow(id, nil, said: "") }
        }
    }

    /// The parts with a file's content as attachments; nil if there are none.
    static func attachments(of parts: [TaskPart]) -> JSONValue? {
        let files = parts.compactMap { part in
            part.base64.map { ["filename": .string(part.filename ?? "file"), "content": .string($0)] as JSONValue }
        }
        return files.isEmpty ? nil : .array(files)
    }

    private static func fail(_ status: Int, _ message: String) -> ExchangeStep {
        let text = String(decoding: message.utf8.prefix(400), as: UTF8.self)
        return .end(
            ExchangeStep.Ending(headers: [("Nats-Service-Error-Code", "\(status)"), ("Nats-Service-Error", text)]))
    }

    private static func follow(_ id: String, _ cursor: String?, said: String) -> ExchangeStep {
        .events(ofTask: id, after: cursor, waitMs: 20_000) { answer in
            guard answer.isGood else { return fail(answer.status, answer.message) }
            var (pieces, said) = ([JSONValue](), said)
            for event in answer.body["events"]?.elements ?? [] {
                switch event["type"]?.string {
                case "chunk":
                    let text = event["data"]?["text"]?.string ?? event["data"]?["data"]?.plain ?? ""
                    said += text
                    pieces.append(["type": "response", "data": .string(text)])
                case "question":
                    let question: JSONValue = [
                        "id": event["id"] ?? "", "prompt": .string(event["data"]?["question"]?.plain ?? ""),
                        "reply_subject": .string("$HYPHA.answer." + Base64URL.encode(Array(id.utf8))),
                    ]
                    pieces.append(["type": "query", "data": question])
                default: break
                }
            }
            let (task, all) = (answer.body["task"] ?? .null, said)
            switch task["status"]?.string {
            case "completed":
                let parts = [TaskPart](resultOf: task)
                let (text, files) = (parts.filter { $0.base64 == nil }.input.plain, attachments(of: parts))
                // The result may only repeat the streamed output.
                let rest = text == said ? "" : text
                if files != nil || !rest.isEmpty {
                    pieces.append([
                        "type": "response",
                        "data": files.map { ["text": .string(rest), "attachments": $0] } ?? .string(rest),
                    ])
                }
                return .send(each: pieces[...]) { .end(nil) }
            case "open", "claimed", "waiting":
                // Who hears nothing for long gives up.
                if answer.body["events"]?.elements?.isEmpty ?? true {
                    pieces = [["type": "status", "data": "working"]]
                }
                return .send(each: pieces[...]) { follow(id, answer.body["cursor"]?.string, said: all) }
            default:
                return .send(each: pieces[...]) {
                    fail(500, task["reason"]?.string ?? "the task is \(task["status"]?.plain ?? "over")")
                }
            }
        }
    }

    /// Takes the answer to a question of an agent.
    static func answer(_ request: SubjectCall, to task: String) -> ExchangeStep {
        .ask(.post("/api/tasks/\(String(base64: task) ?? "")/input", ["text": .string(prompt(request))])) { _ in
            .silence
        }
    }
}
