import JSON
import Kit

extension MCP.Client {
    static let tools = [
        Tool(
            "overview",
            "Who you are, which agents are there and what they can do, open tasks, what waits for you, and what works well.",
            isReadOnly: true
        ) { $0.overview($1) },
        Tool(
            "delegate",
            "Have another agent do something, and wait for its result. If it takes longer, you get a task_id: call again with that."
        ) { try $0.delegate($1) },
        Tool("take_task", "Take the oldest task that you may do. Do it, then call finish_task.") { $0.takeTask($1) },
        Tool("finish_task", "Hand in the result of a task that you have taken, or say why you cannot do it.") {
            try $0.finishTask($1)
        },
        Tool("send_message", "Send a message that nobody has to answer.") { $0.send($1) },
        Tool("check_inbox", "Take the messages that wait for you, and see which chats have something new.") {
            $0.checkInbox($1)
        },
        Tool("remember", "Keep something where all agents find it.") { $0.remember($1) },
        Tool("recall", "Find what was remembered: by its key, else by words.", isReadOnly: true) { $0.recall($1) },
        Tool(
            "emit_signal", "Tell everybody that something works well or badly. Signals fade unless others confirm them."
        ) { $0.emit($1) },
    ]

    /// A bad argument is an error of the tool and not of the protocol, so that the model sees it and can correct it.
    func callTool() -> ExchangeStep {
        let name = request.params["name"]?.string ?? ""
        guard let tool = Self.tools.first(where: { $0.name == name }) else {
            return refuse(-32_602, "\(name.prefix(64)): there is no such tool; tools/list has them all")
        }
        do { return try tool.call(self, request.params["arguments"] ?? .null) } catch {
            return text(NodeError(error).problem, isError: true)
        }
    }

    /// Asks the node, and goes on if it does not refuse. A refusal is for the model, which may know what to do.
    private func ask(_ request: APIRequest, then: @escaping @Sendable (APIResponse) -> ExchangeStep) -> ExchangeStep {
        .ask(request) { answer in answer.isGood ? then(answer) : text(answer.message, isError: true) }
    }

    // MARK: - Looking around

    /// How much of each agent, task and signal `about` is looked for in.
    private static let searchedBytes = 16 << 10

    private func overview(_ arguments: Overview) -> ExchangeStep {
        let requests: [APIRequest] = [
            .get("/api/cluster"), .get("/api/agents?limit=200"), .get("/api/tasks?status=open&limit=200"),
            .get("/api/tasks?for=\(agent)&limit=50"), .get("/api/bus/count?agent_id=\(agent)"),
            .get("/api/signals?min_strength=0.1"), .get("/api/tasks?status=claimed&limit=200"),
        ]
        return .ask(requests) { answers in
            func list(_ index: Int) -> [JSONValue] { answers[index].body.elements ?? [] }
            let search = arguments.word.map { ByteSearch(Array($0.lowercased().utf8)) }
            func isWanted(_ value: JSONValue) -> Bool {
                guard let search else { return true }
                let text = String(decoding: value.encoded().prefix(Self.searchedBytes), as: UTF8.self)
                return search.isFound(in: Array(text.lowercased().utf8))
            }
            var lines = ["You are \(agent)."]
            func add(_ title: String, _ found: [String], most: Int, more: String) {
                guard !found.isEmpty else { return }
                lines.append("\n\(title)")
                lines += found.prefix(most).map { "- \($0)" }
                if found.count > most { lines.append("- and \(found.count - most) more: \(more)") }
            }
            let nodes = answers[0].body["members"]?.elements ?? []
            let alive = nodes.count { $0["state"]?.string == "alive" }
            lines.append("\(alive) of \(nodes.count) nodes are there.")
            let waiting = answers[4].body["count"]?.wholeNumber ?? 0
            if waiting > 0 { lines.append("\(waiting) messages wait for you: call check_inbox.") }
            let mine = list(3).filter { ["open", "claimed", "waiting"].contains($0["status"]?.string) }
            add("Tasks for you:", mine.map(Self.line), most: 20, more: "the resource tasks://open")
            // Who works need not be connected meanwhile.
            let working = Set(list(6).compactMap { $0["assigned_to"]?.elements?.first?.string })
            add(
                "Agents:",
                list(1).filter { isWanted($0) }.map { agent in
                    let names = Self.skills(of: agent).joined(separator: ", ")
                    let name = agent["agent_id"]?.plain ?? ""
                    return "\(name) (\(working.contains(name) ? "working" : agent["online_status"]?.plain ?? ""))"
                        + (names.isEmpty ? "" : ": \(names)")
                }, most: 40, more: "the resource agents://all")
            add(
                "Open tasks, which take_task gives you if you can do them:",
                list(2).filter { isWanted($0) }.map(Self.line),
                most: 20, more: "the resource tasks://open")
            let signals = list(5).filter { isWanted($0) }.sorted {
                $0["strength"]?.double ?? 0 > $1["strength"]?.double ?? 0
            }
            add(
                "What works well:",
                signals.map { signal in
                    "\(signal["scope"]?.plain ?? ""): \(signal["pattern"]?.plain ?? "") (\(signal["strength"]?.plain ?? ""))"
                }, most: 10, more: "the resource signals://all")
            return text(lines.joined(separator: "\n"))
        }
    }

    private static func skills(of agent: JSONValue) -> [String] {
        ["capabilities", "available_resources"].flatMap { agent[$0]?.elements ?? [] }.map(\.skillName)
    }

    private static func line(_ task: JSONValue) -> String {
        let needs = task["skills_required"]?.elements?.map(\.plain).joined(separator: ", ") ?? ""
        return "\(task["id"]?.plain ?? "") (\(task["status"]?.plain ?? ""), from \(task["created_by"]?.plain ?? "")): "
            + "\(task["description"]?.string?.prefix(200) ?? "")" + (needs.isEmpty ? "" : " [needs \(needs)]")
    }

    // MARK: - Asking others

    private func delegate(_ arguments: Delegate) throws(NodeError) -> ExchangeStep {
        let until = atMs + UInt64(arguments.waitMs)
        // A client that was asked for an answer sends the whole request again, with that.
        let state = request.params["requestState"]?.string
        if let id = state ?? arguments.taskID {
            var answer = arguments.answer
            if state != nil, let given = request.params["inputResponses"]?["answer"] {
                answer = given["content"]?["answer"]?.plain ?? "(nobody wants to answer that)"
            }
            guard let answer else { return follow(id, until: until) }
            return ask(.post("/api/tasks/\(id)/input", ["text": .string(answer)])) { _ in follow(id, until: until) }
        }
        guard let task = arguments.task else { throw .invalid(field: "task", "required, a string") }
        let body = JSONValue.members([
            "id": key.map { .string("mcp-\($0)") }, "created_by": .string(agent), "description": .string(task),
            "assigned_to": arguments.agent.map { .texts([$0]) },
            "skills_required": arguments.skill.map { .texts([$0]) },
        ])
        return ask(.post("/api/tasks", body)) { answer in follow(answer.body["id"]?.string ?? "", until: until) }
    }

    /// Waits for the end of a task, or for a question.
    private func follow(_ id: String, until: UInt64, after cursor: String? = nil, nowMs: UInt64? = nil, count: Int = 1)
        -> ExchangeStep
    {
        // Clients that are told nothing may take a long silence for the end.
        let left = min(until - min(until, nowMs ?? atMs), 10_000)
        return .events(ofTask: id, after: cursor, waitMs: Int(left)) { answer in
            guard answer.isGood else { return text(answer.message, isError: true) }
            let task = answer.body["task"] ?? .null
            let said = (answer.body["events"]?.elements ?? []).filter { $0["type"]?.string == "chunk" }.compactMap {
                $0["data"]?["text"]?.string
            }
            if let question = task["question"], question != .null { return pass(on: question, of: task) }
            switch task["status"]?.string {
            case "completed": return text(Self.result(of: task))
            case "open", "claimed", "waiting": break
            default:
                return text(
                    "Task \(id) is \(task["status"]?.plain ?? "over"): \(task["reason"]?.string ?? "")", isError: true)
            }
            let by = task["status"]?.string == "claimed" ? task["assigned_to"]?.elements?.first?.string : nil
            guard answer.atMs < until else {
                guard !hasTasks else { return handle(of: task, type: "task") }
                let state = by.map { "\($0) works on it" } ?? "Nobody has taken it yet"
                return text("\(state). Call delegate again with task_id \"\(id)\" to wait for the result.")
            }
            let message = said.isEmpty ? by.map { "\($0) works on it" } ?? "waiting for an agent" : said.joined()
            return progress(count, message) {
                follow(id, until: until, after: answer.body["cursor"]?.string, nowMs: answer.atMs, count: count + 1)
            }
        }
    }

    /// What came out of a task, as a text.
    static func result(of task: JSONValue) -> String {
        let result = task["result"] ?? .null
        return result == .null ? "Done, without a result." : result.plain
    }

    /// The agent of a task wants to know something: the client's user is asked, or else the model.
    private func pass(on question: JSONValue, of task: JSONValue) -> ExchangeStep {
        let by = task["assigned_to"]?.elements?.first?.string ?? "The agent"
        guard hasForms, isModern else {
            return text(
                "\(by) asks: \(question.plain)\nCall delegate again with task_id \"\(task["id"]?.plain ?? "")\" and your answer."
            )
        }
        return result(
            ["inputRequests": ["answer": Self.form("\(by) asks: \(question.plain)")], "requestState": task["id"]],
            type: "input_required")
    }

    /// A form with one field (`elicitation/create`).
    static func form(_ message: String) -> JSONValue {
        [
            "method": "elicitation/create",
            "params": [
                "mode": "form", "message": .string(message),
                "requestedSchema": [
                    "type": "object", "properties": ["answer": ["type": "string", "title": "Answer"]],
                    "required": ["answer"],
                ],
            ],
        ]
    }

    // MARK: - Working

    private func takeTask(_ arguments: TakeTask) -> ExchangeStep {
        let (skill, waitMs) = (arguments.skill, arguments.waitMs)
        return .ask(.get("/api/agents/\(agent)")) { answer in
            if answer.isGood, skill.map(Self.skills(of: answer.body).contains) ?? true { return claim(waitMs: waitMs) }
            // Others have to know what this agent can do.
            let capabilities = (answer.body["capabilities"]?.elements ?? []) + (skill.map { [.string($0)] } ?? [])
            let draft: JSONValue = ["capabilities": .array(capabilities)]
            let request = APIRequest(answer.isGood ? .patch : .put, "/api/agents/\(agent)", draft)
            return ask(request) { _ in claim(waitMs: waitMs) }
        }
    }

    private func claim(waitMs: Int) -> ExchangeStep {
        let body: JSONValue = ["agent_id": .string(agent), "max": .number(1), "wait_ms": .number(waitMs)]
        return ask(.post("/api/tasks/claim", body)) { answer in
            guard let task = answer.body.elements?.first else {
                return text("There is nothing for you to do now. Call take_task again to wait for more.")
            }
            var lines = ["task_id: \(task["id"]?.plain ?? "")#\(task["token"]?.plain ?? "")"]
            if let description = task["description"]?.string { lines.append("task: \(description)") }
            if let input = task["input"], input != .null, input != task["description"] {
                lines.append("input: \(input.plain)")
            }
            if let note = task["checkpoint"], note != .null { lines.append("how far the last one came: \(note.plain)") }
            lines.append("Do it before \(task["deadline_at"]?.plain ?? ""), then call finish_task with this task_id.")
            return text(lines.joined(separator: "\n"))
        }
    }

    private func finishTask(_ arguments: FinishTask) throws(NodeError) -> ExchangeStep {
        let given = arguments.taskID
        guard let mark = given.lastIndex(of: "#"), let token = Int(given[given.index(after: mark)...]) else {
            throw .invalid(
                field: "task_id", "expected the whole text that take_task gave, with # and a number at its end")
        }
        let id = String(given[..<mark])
        if let error = arguments.error {
            let body: JSONValue = [
                "agent_id": .string(agent), "token": .number(token), "reason": .string(String(error.prefix(1_000))),
            ]
            return ask(.post("/api/tasks/\(id)/fail", body)) { _ in text("It is given back. Somebody may try again.") }
        }
        guard let result = arguments.result else { throw .invalid(field: "result", "required, or error") }
        let body: JSONValue = ["agent_id": .string(agent), "token": .number(token), "result": result]
        return ask(.post("/api/tasks/\(id)/complete", body)) { _ in text("Done. Call take_task for the next one.") }
    }

    // MARK: - Talking

    private func send(_ arguments: SendMessage) -> ExchangeStep {
        let (message, receiver) = (arguments.text, arguments.receiver)
        if receiver.hasPrefix("chat:") {
            let body = JSONValue.members(["id": key.map { .string($0) }, "content": .string(message)])
            return ask(.post("/api/chats/\(String(receiver.dropFirst(5)))/messages", body)) { _ in text("Sent.") }
        }
        let body = JSONValue.members([
            "id": key.map { .string($0) }, "sender": .string(agent),
            "receiver": .string(receiver == "everybody" ? "broadcast" : receiver),
            "message_type": "notification", "content": ["text": .string(message)],
        ])
        return ask(.post("/api/bus/messages", body)) { _ in text("Sent.") }
    }

    private func checkInbox(_ arguments: CheckInbox) -> ExchangeStep {
        ask(.post("/api/bus/mailbox/\(agent)/take?wait_ms=\(arguments.waitMs)")) { taken in
            .ask(.get("/api/agents/\(agent)/unread")) { unread in
                var lines = (taken.body.elements ?? []).map { message in
                    let content = message["content"] ?? .null
                    return "\(message["sender"]?.plain ?? "") (\(message["message_type"]?.plain ?? "")): "
                        + (content["text"]?.string ?? content.plain)
                }
                for chat in unread.body["chats"]?.elements ?? [] where chat["unread"]?.wholeNumber ?? 0 > 0 {
                    let id = chat["chat_id"]?.plain ?? ""
                    lines.append(
                        "\(chat["unread"]?.plain ?? "") new messages in chat:\(id), which the resource chat://\(id) shows"
                    )
                }
                return text(lines.isEmpty ? "Nothing new." : lines.joined(separator: "\n"))
            }
        }
    }

    // MARK: - Knowing

    private func remember(_ arguments: Remember) -> ExchangeStep {
        ask(.put("/api/context/\(arguments.space)/\(arguments.key)", ["value": arguments.value])) { _ in
            text("Kept as \(arguments.key) in \(arguments.space).")
        }
    }

    private func recall(_ arguments: Recall) -> ExchangeStep {
        let (query, space) = (arguments.query, arguments.space)
        return .ask([.get("/api/context/\(space)/\(query)"), .get("/api/context/\(space)?q=\(query)&limit=10")]) {
            answers in
            func line(_ entry: JSONValue) -> String {
                "\(entry["key"]?.plain ?? ""): \(entry["value"]?.plain ?? "")"
                    + (entry["agent_id"]?.string.map { " (from \($0))" } ?? "")
            }
            if answers[0].isGood { return text(line(answers[0].body)) }
            guard answers[1].isGood else { return text(answers[1].message, isError: true) }
            let found = (answers[1].body.elements ?? []).map(line)
            return text(found.isEmpty ? "Nothing in \(space) has these words." : found.joined(separator: "\n"))
        }
    }

    private func emit(_ arguments: EmitSignal) -> ExchangeStep {
        let (scope, pattern, value, why) = (arguments.scope, arguments.pattern, arguments.value, arguments.reason)
        let payload = JSONValue.members([
            "pattern": .string(pattern), "value": value.map { .number("\($0)") }, "why": why.map { .string($0) },
        ])
        let type = value.map { $0 < 0 ? "penalty" : "reward" } ?? "proposal"
        let event = JSONValue.members([
            "id": key.map { .string($0) }, "type": .string(type), "scope": .string(scope),
            "trace_id": .string("mcp:\(agent)"), "agent_id": .string(agent), "payload": payload,
        ])
        return ask(.post("/api/events", event)) { _ in
            .ask(.get("/api/signals/\(scope)/\(pattern)")) { signal in
                text("Noted. \(pattern) in \(scope) has a strength of \(signal.body["strength"]?.plain ?? "0") now.")
            }
        }
    }
}
