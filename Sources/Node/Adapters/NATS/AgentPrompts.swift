import CRDT
import Engine
import JSON
import ServiceKit

/// Offers the cluster's agents to clients of Synadia's agent protocol over NATS (core protocol 0.3). Each agent is listed as
/// a service, and a prompt to it becomes a task.
enum AgentPrompts {
    static let subject = "agents.prompt.hypha.cluster."
    static let status = "agents.status.hypha.cluster."
    /// The most bytes of blobs in one message, which has at most 1 MiB with its files in Base64.
    static let maximumBlobBytes = 700 << 10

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

    // MARK: - Discovery

    /// Responds to `$SRV.INFO.agents` and `$SRV.PING.agents` for each agent that is not a NATS client (NATS ADR-32).
    static func discover(_ subject: String) -> ExchangeStep {
        let words = subject.split(separator: ".").map(String.init)
        guard let verb = words.first, ["INFO", "PING"].contains(verb), words.count == 1 || words[1] == "agents" else {
            return .silence
        }
        return .ask(.get("/api/agents?limit=1000")) { response in
            let agents = (response.body.elements ?? []).filter { agent in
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

    /// The text and the attachments of a prompt, which is a JSON envelope or plain text.
    private static func parts(of request: SubjectCall) -> [TaskPart] {
        guard let text = request.value["prompt"]?.string else {
            return [TaskPart(.string(String(decoding: request.payload, as: UTF8.self)))]
        }
        let files = (request.value["attachments"]?.elements ?? []).map { attachment in
            var file = TaskPart()
            (file.filename, file.base64) = (attachment["filename"]?.string, attachment["content"]?.string)
            return file
        }
        return [TaskPart(.string(text))] + files
    }

    /// Creates a task from a prompt, and streams its output in chunks. An empty message ends the stream.
    static func prompt(_ request: SubjectCall, _ segment: String, by caller: String) -> ExchangeStep {
        guard request.isText else { return fail(400, NATSAdapter.notText.message, to: request.reply) }
        let task = parts(of: request).taskFields.overwritten(by: [
            "created_by": .string(caller), "assigned_to": [.string(name(segment))],
        ])
        return .ask(.post("/api/tasks", task)) { response in
            guard response.isGood, let id = response.body["id"]?.string else {
                return fail(response.status, response.message, to: request.reply)
            }
            return .send(["type": "status", "data": "ack"]) { follow(id, nil, streamed: "", to: request.reply) }
        }
    }

    /// Gives file parts their bytes as far as they fit into a message. The others get the path of their blob as a URL.
    static func embedFiles(in parts: [TaskPart], then: @escaping @Sendable ([TaskPart]) -> ExchangeStep) -> ExchangeStep
    {
        .embedFiles(in: parts.withNestedFiles, within: maximumBlobBytes - parts.json.encoded().count) { parts in
            var parts = parts
            for (index, part) in parts.enumerated() {
                (parts[index].url, parts[index].blob) = (part.url ?? part.blob?.path, nil)
            }
            return then(parts)
        }
    }

    /// The parts with a file's content as attachments; nil if there are none.
    static func attachments(of parts: [TaskPart]) -> JSONValue? {
        let files = parts.compactMap { part in
            part.base64.map { ["filename": .string(part.filename ?? "file"), "content": .string($0)] as JSONValue }
        }
        return files.isEmpty ? nil : .array(files)
    }

    private static func fail(_ status: Int, _ message: String, to reply: String) -> ExchangeStep {
        guard !reply.isEmpty else { return .end(["message": .string(message)], status: status) }
        let text = String(decoding: message.utf8.prefix(400), as: UTF8.self)
        let headers = MessageHeaders([("Nats-Service-Error-Code", "\(status)"), ("Nats-Service-Error", text)])
        return .publish(ExchangeStep.Publication(subject: reply, headers: headers.encoded(), payload: [])) { .silence }
    }

    private static func follow(_ id: String, _ cursor: String?, streamed: String, to reply: String) -> ExchangeStep {
        .events(ofTask: id, after: cursor, waitMs: 20_000) { response in
            guard response.isGood else { return fail(response.status, response.message, to: reply) }
            var (chunks, streamed) = ([JSONValue](), streamed)
            for event in response.body["events"]?.elements ?? [] {
                switch event["type"]?.string {
                case "chunk":
                    let text = event["data"]?["text"]?.string ?? event["data"]?["data"]?.plain ?? ""
                    streamed += text
                    chunks.append(["type": "response", "data": .string(text)])
                case "question":
                    let names = [id, SeenQuestion(ofEvent: event)?.id].compactMap(\.self)
                    let tokens = names.map { Base64URL.encode(Array($0.utf8)) }
                    let question: JSONValue = [
                        "id": event["id"] ?? "", "prompt": .string(event["data"]?["question"]?.plain ?? ""),
                        "reply_subject": .string("$HYPHA.answer." + tokens.joined(separator: ".")),
                    ]
                    chunks.append(["type": "query", "data": question])
                default: break
                }
            }
            let (task, all) = (response.body["task"] ?? .null, streamed)
            switch task["status"]?.string {
            case "completed":
                return .send(each: chunks[...]) { finish(task, streamed: all) }
            case "open", "claimed", "waiting":
                // Clients time out after a long silence.
                if response.body["events"]?.elements?.isEmpty ?? true {
                    chunks = [["type": "status", "data": "working"]]
                }
                return .send(each: chunks[...]) {
                    follow(id, response.body["cursor"]?.string, streamed: all, to: reply)
                }
            default:
                return .send(each: chunks[...]) {
                    fail(500, task["reason"]?.string ?? "the task is \(task["status"]?.plain ?? "over")", to: reply)
                }
            }
        }
    }

    private static func finish(_ task: JSONValue, streamed: String) -> ExchangeStep {
        .resolve(["result", "result_parts"], of: task, within: maximumBlobBytes) { task in
            embedFiles(in: [TaskPart](resultOf: task)) { parts in
                let (text, files) = (parts.filter { $0.base64 == nil }.input.plain, attachments(of: parts))
                // The result may only repeat the streamed output.
                let rest = text == streamed ? "" : text
                guard files != nil || !rest.isEmpty else { return .end(nil) }
                let data: JSONValue = files.map { ["text": .string(rest), "attachments": $0] } ?? .string(rest)
                return .send(["type": "response", "data": data]) { .end(nil) }
            }
        }
    }

    /// Passes on a client's answer to the agent's question. The subject ends with the task and the question.
    static func answer(_ request: SubjectCall, to subject: String) -> ExchangeStep {
        guard request.isText else { return fail(400, NATSAdapter.notText.message, to: request.reply) }
        let parts = parts(of: request)
        let input = JSONValue.members(["text": parts[0].text.map { .string($0) }, "parts": parts.taskFields["parts"]])
        let names = subject.split(separator: ".").map { String(base64: String($0)) ?? "" }
        let body = SeenQuestion.naming(names.dropFirst().first.flatMap(SeenQuestion.init(id:)), in: input)
        return .ask(.post("/api/tasks/\(names.first ?? "")/input", body)) {
            $0.isGood ? .silence : fail($0.status, $0.message, to: request.reply)
        }
    }
}
