import JSON
import ServiceKit

extension MCP.Client {
    static let tools = generalTools + signalTools + agentTools + chatTools + chatReadingTools + turnTools

    private static let generalTools = [
        Tool(
            "overview",
            "Show your name, the agents and their skills, open tasks, chats, waiting messages and the strongest signals.",
            returning: ClusterOverview.self, isReadOnly: true
        ) { $0.overview($1) },
        Tool(
            "delegate",
            "Give another agent a task, and wait for its result. If that takes longer, call again with the task_id.",
            returning: TaskProgress.self
        ) { try $0.delegate($1) },
        Tool(
            "take_task", "Take the next task that is available to you. Do it, then call finish_task.",
            returning: TakenTask.self
        ) { $0.takeTask($1) },
        Tool(
            "finish_task", "Report the result of a task that you have taken, or why it failed.",
            returning: TaskProgress.self
        ) {
            try $0.finishTask($1)
        },
        Tool("send_message", "Send a message that needs no reply.", returning: SentMessage.self) { $0.send($1) },
        Tool("check_inbox", "Take your waiting messages, and list the chats with unread ones.", returning: Inbox.self) {
            $0.checkInbox($1)
        },
        Tool("remember", "Store a value that all agents can find.", returning: StoredKey.self) { $0.remember($1) },
        Tool("recall", "Find a stored value by its key, or else by words.", returning: Recalled.self, isReadOnly: true)
        { $0.recall($1) },
        Tool(
            "read_more", "Continue a shortened text, which comes with a cursor.", returning: Excerpt.self,
            isReadOnly: true
        ) { try $0.readMore($1) },
    ]

    /// A bad argument is an error of the tool and not of the protocol, so that the model sees it and can correct it.
    func callTool() -> ExchangeStep {
        let name = request.params["name"]?.string ?? ""
        guard let tool = Self.tools.first(where: { $0.name == name }) else {
            return refuse(-32_602, "there is no tool \(name.shown); see tools/list")
        }
        do { return try tool.call(self, request.params["arguments"] ?? .null) } catch {
            return fail(NodeError(error).problem)
        }
    }

    /// Sends a request to the node, in the client's trace. An error becomes a failed tool call, which the model can correct.
    func ask(_ request: APIRequest, then: @escaping @Sendable (APIResponse) -> ExchangeStep) -> ExchangeStep {
        var request = request
        if let traceparent { request.headers.append(("traceparent", traceparent)) }
        return .ask(request) { answer in answer.isGood ? then(answer) : fail(answer.advice) }
    }

    /// Like `ask`, and replaces the moved values in the response by their contents.
    func askResolving(_ request: APIRequest, then: @escaping @Sendable (JSONValue) -> ExchangeStep)
        -> ExchangeStep
    {
        ask(request) { .resolve($0.body, then: then) }
    }

    // MARK: - Overview

    /// The filter `about` searches this many bytes of each agent, task, chat and signal.
    private static let searchedBytes = 16 << 10

    private func overview(_ arguments: Overview) -> ExchangeStep {
        let requests: [APIRequest] = [
            .get("/api/cluster"), .get("/api/agents?limit=200"), .get("/api/tasks?status=open&limit=200"),
            .get("/api/tasks?for=\(agent)&limit=50"), .get("/api/bus/count?agent_id=\(agent)"),
            .get("/api/signals?min_strength=0.1"), .get("/api/tasks?status=claimed&limit=200"),
            .get("/api/chats?limit=200"),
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
            func add(_ title: String, _ found: [String], most: Int, more: String) -> [String] {
                guard !found.isEmpty else { return [] }
                var shown = found.prefix(most).map { String(decoding: $0.utf8.prefix(320), as: UTF8.self) }
                if found.count > most { shown.append("and \(found.count - most) more: \(more)") }
                lines += ["\n\(title)"] + shown.map { "- \($0)" }
                return shown
            }
            let nodes = answers[0].body["members"]?.elements ?? []
            let alive = nodes.count { $0["state"]?.string == "alive" }
            lines.append("\(alive) of \(nodes.count) nodes are alive.")
            let waiting = answers[4].body["count"]?.wholeNumber ?? 0
            if waiting > 0 { lines.append("\(waiting) messages are waiting for you: call check_inbox.") }
            let mine = list(3).filter { ["open", "claimed", "waiting"].contains($0["status"]?.string) }
            let ownTasks = add("Tasks for you:", mine.map(Self.line), most: 20, more: "read the resource tasks://open")
            // An agent need not be connected while it works.
            let working = Set(list(6).compactMap { $0["assigned_to"]?.elements?.first?.string })
            let agents = add(
                "Agents:",
                list(1).filter { isWanted($0) }.map { agent in
                    let names = Self.skills(of: agent).joined(separator: ", ")
                    let name = agent["agent_id"]?.plain ?? ""
                    return "\(name) (\(working.contains(name) ? "working" : agent["online_status"]?.plain ?? ""))"
                        + (names.isEmpty ? "" : ": \(names)")
                }, most: 40, more: "call agent_find")
            let skills = SkillList(of: list(1), matching: arguments.word).lines
            if !skills.isEmpty { lines += ["\n\(SkillList.title)"] + skills.map { "- \($0)" } }
            let openTasks = add(
                "Open tasks:",
                list(2).filter { isWanted($0) }.map(Self.line),
                most: 20, more: "read the resource tasks://open")
            let chats = add(
                "Chats:",
                list(7).filter { isWanted($0) }.map { chat in
                    (chat["id"]?.plain ?? "") + (chat["topic"]?.string.map { ": \($0)" } ?? "")
                }, most: 20, more: "call overview with `about`")
            if answers[7].reason == .agentNotRegistered { lines.append("\nCall agent_register to see the chats.") }
            let signals = list(5).filter { isWanted($0) }.sorted {
                $0["strength"]?.double ?? 0 > $1["strength"]?.double ?? 0
            }
            let strongest = add(
                "Strongest signals:",
                signals.map { signal in
                    "\(signal["scope"]?.plain ?? ""): \(signal["pattern"]?.plain ?? "") (\(signal["strength"]?.plain ?? ""))"
                }, most: 10, more: "call signal_list")
            let output = ClusterOverview(
                agent: agent, waitingMessages: waiting, ownTasks: ownTasks, agents: agents, openTasks: openTasks,
                chats: chats, signals: strongest, skills: skills)
            return succeed(lines.joined(separator: "\n"), output)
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

    // MARK: - Delegating

    private func delegate(_ arguments: Delegate) throws(NodeError) -> ExchangeStep {
        let until = atMs + UInt64(arguments.waitMs)
        // After an elicitation, the client repeats the whole request with the answer.
        let state = request.params["requestState"]?.string.flatMap { try? JSONValue(Array($0.utf8)) }
        if let id = state?["task"]?.string ?? arguments.taskID {
            var answer = arguments.answer
            if state != nil, let given = request.params["inputResponses"]?["answer"] {
                answer = given["content"]?["answer"]?.plain ?? Self.declined
            }
            let questionID = state?["question"]?.string ?? arguments.questionID
            let question = questionID.flatMap(SeenQuestion.init(id:))
            guard question != nil || questionID == nil else {
                throw .invalid(field: "question_id", "copy it from the result that has shown the question")
            }
            @Sendable func resume(_ answer: String?) -> ExchangeStep {
                guard let answer else { return follow(id, until: until) }
                let body = SeenQuestion.naming(question, in: ["text": .string(answer)])
                return ask(.post("/api/tasks/\(id)/input", body)) { _ in follow(id, until: until) }
            }
            guard let text = arguments.task else { return resume(answer) }
            // Models often repeat their arguments, which is harmless unless they describe other work.
            return ask(.get("/api/tasks/\(id)")) { [answer] known in
                TaskContent.loadParts(of: known.body, .input) { parts in
                    TaskContent.text(of: parts) == text
                        ? resume(answer) : fail("task: differs from that of task_id; leave one of them out")
                }
            }
        }
        guard let task = arguments.task else { throw .invalid(field: "task", "required, a string") }
        guard arguments.answer == nil else { throw .invalid(field: "answer", "needs the task_id of the question") }
        let body = JSONValue.members([
            "id": key.map { .string("mcp-\($0)") }, "created_by": .string(agent),
            "conversation_id": arguments.conversation.map { .string($0) },
            "for_task": arguments.forTask.flatMap { $0.isEmpty ? nil : $0 }.map { .string($0) },
            "assigned_to": arguments.agent.map { .texts([$0]) },
            "skills_required": arguments.skill.map { .texts([$0]) },
        ])
        return ask(.post("/api/tasks", body.overwritten(by: [TaskPart(.string(task))].taskFields))) { answer in
            follow(answer.body["id"]?.string ?? "", until: until)
        }
    }

    /// Waits for the end of a task, or for a question.
    private func follow(_ id: String, until: UInt64, after cursor: String? = nil, nowMs: UInt64? = nil, count: Int = 1)
        -> ExchangeStep
    {
        // Report progress often, because clients time out after a long silence.
        let left = min(until - min(until, nowMs ?? atMs), 10_000)
        return .events(ofTask: id, after: cursor, waitMs: Int(left)) { answer in
            guard answer.isGood else { return fail(answer.advice) }
            let task = answer.body["task"] ?? .null
            let said = (answer.body["events"]?.elements ?? []).filter { $0["type"]?.string == "chunk" }.compactMap {
                $0["data"]?["text"]?.string
            }
            if task["question"] ?? .null != .null {
                return TaskContent.load(task, .question) { passOn(question: $0, of: task) }
            }
            guard ["open", "claimed", "waiting"].contains(task["status"]?.string) else {
                return TaskContent.load(task, .result) { result(Self.outcome(of: task, $0)) }
            }
            let by = task["status"]?.string == "claimed" ? task["assigned_to"]?.elements?.first?.string : nil
            guard answer.atMs < until else {
                guard !hasTasks else { return handle(of: task, type: "task") }
                let state = by.map { "\($0) is working on it" } ?? "No agent has taken it yet"
                return succeed(
                    "\(state). Call delegate again with task_id \"\(id)\" to wait for the result.",
                    TaskProgress(id: id, status: "working"))
            }
            let message = said.isEmpty ? by.map { "\($0) is working on it" } ?? "waiting for an agent" : said.joined()
            return progress(count, message) {
                follow(id, until: until, after: answer.body["cursor"]?.string, nowMs: answer.atMs, count: count + 1)
            }
        }
    }

    /// The answer that an agent receives if the user dismisses its question.
    static let declined = "(the user has declined to answer)"

    /// The result of `delegate` for a task that has ended.
    static func outcome(of task: JSONValue, _ content: TaskContent) -> JSONValue {
        let (id, status) = (task["id"]?.plain ?? "", task["status"]?.plain ?? "")
        guard status == "completed" else { return failure("Task \(id) is \(status): \(task["reason"]?.string ?? "")") }
        let result = Excerpt(content.text, of: .result, id)
        let output = TaskProgress(
            id: id, status: status, result: result, metadata: abridged(task["result_metadata"], of: id))
        return success(
            result.text.isEmpty && content.files.isEmpty ? "Done, without a result." : result.shown, output,
            files: content.files)
    }

    /// Secondary fields of a task, or a reference to its resource if they are large.
    private static func abridged(_ fields: JSONValue?, of id: String) -> JSONValue? {
        guard let fields = fields?.removing() else { return nil }
        return fields.encoded().count <= 4_000
            ? fields : ["too_large_read_resource": .string("task://\(id.percentEncoded)")]
    }

    /// Passes an agent's question to the client's user if the client supports that, and otherwise to the model.
    private func passOn(question content: TaskContent, of task: JSONValue) -> ExchangeStep {
        let (id, by) = (task["id"]?.plain ?? "", task["assigned_to"]?.elements?.first?.string ?? "The agent")
        let (question, questionID) = (Excerpt(content.text, of: .question, id), SeenQuestion(ofTask: task)?.id ?? "")
        guard hasForms, isModern, content.files.isEmpty else {
            let text =
                "\(by) asks: \(question.shown)\nCall delegate again with task_id \"\(id)\", question_id \"\(questionID)\" and your answer."
            let progress = TaskProgress(id: id, status: "input_required", question: question, questionID: questionID)
            return succeed(text, progress, files: content.files)
        }
        let state: JSONValue = ["task": .string(id), "question": .string(questionID)]
        return result(
            [
                "inputRequests": ["answer": Self.form("\(by) asks: \(content.text)")],
                "requestState": .string(state.plain),
            ],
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
            guard let skill else { return ask(registration()) { _ in claim(waitMs: waitMs) } }
            // Add the skill, so that tasks which require it are assigned to this agent. That needs the existing ones.
            guard answer.isGood || answer.isAbsent else { return fail(answer.advice) }
            let capabilities = (answer.body["capabilities"]?.elements ?? []) + [.string(skill)]
            return ask(registration(["capabilities": .array(capabilities)])) { _ in claim(waitMs: waitMs) }
        }
    }

    private func claim(waitMs: Int) -> ExchangeStep {
        let body: JSONValue = ["agent_id": .string(agent), "max": .number(1), "wait_ms": .number(waitMs)]
        return ask(.post("/api/tasks/claim", body)) { answer in
            guard let task = answer.body.elements?.first else {
                return succeed("There is no task for you now. Call take_task again to wait for one.", TakenTask())
            }
            return TaskContent.load(task, .input) { show(taken: task, $0) }
        }
    }

    private func show(taken task: JSONValue, _ content: TaskContent) -> ExchangeStep {
        let id = task["id"]?.plain ?? ""
        let (input, deadline) = (Excerpt(content.text, of: .input, id), task["deadline_at"]?.plain ?? "")
        let description = task["description"].flatMap {
            [TaskPart](inputOf: task).input.plain.hasPrefix($0.plain) ? nil : $0
        }
        let details = JSONValue.members([
            "description": description, "conversation_id": task["conversation_id"], "metadata": task["metadata"],
            "checkpoint": task["checkpoint"] == .null ? nil : task["checkpoint"],
        ])
        let output = TakenTask(
            id: "\(id)#\(task["token"]?.plain ?? "")", input: input, deadline: deadline,
            details: Self.abridged(details, of: id))
        let lines = [
            "task_id: \(output.id ?? "")", "task: \(input.shown)", output.details.map { "details: \($0.plain)" },
            "Do it before \(deadline), then call finish_task with this task_id.",
        ]
        return succeed(lines.compactMap(\.self).joined(separator: "\n"), output, files: content.files)
    }

    private func finishTask(_ arguments: FinishTask) throws(NodeError) -> ExchangeStep {
        let given = arguments.taskID
        guard let mark = given.lastIndex(of: "#"), let token = Int(given[given.index(after: mark)...]) else {
            throw .invalid(
                field: "task_id", "expected the complete id that take_task returned, including the final # and number")
        }
        let id = String(given[..<mark])
        guard arguments.error == nil || arguments.result == nil else {
            throw .invalid(field: "error", "excludes result")
        }
        if let error = arguments.error {
            let body: JSONValue = [
                "agent_id": .string(agent), "token": .number(token), "reason": .string(error),
            ]
            return ask(.post("/api/tasks/\(id)/fail", body)) { _ in
                succeed("The failure is recorded. Another attempt may follow.", TaskProgress(id: id, status: "failed"))
            }
        }
        guard let result = arguments.result else { throw .invalid(field: "result", "required, or error") }
        let body: JSONValue = ["agent_id": .string(agent), "token": .number(token), "result": result]
        return ask(.post("/api/tasks/\(id)/complete", body)) { _ in
            succeed("Done. Call take_task for the next one.", TaskProgress(id: id, status: "completed"))
        }
    }

    // MARK: - Messages

    private func send(_ arguments: SendMessage) -> ExchangeStep {
        let (message, receiver) = (arguments.text, arguments.receiver)
        if receiver.hasPrefix("chat:") { return say(Say(chat: String(receiver.dropFirst(5)), content: message)) }
        let body = JSONValue.members([
            "id": key.map { .string($0) }, "sender": .string(agent),
            "receiver": .string(receiver == "everybody" ? "broadcast" : receiver),
            "message_type": "notification", "content": ["text": .string(message)],
        ])
        return ask(.post("/api/bus/messages", body)) { succeed("Sent.", SentMessage(id: $0.body["id"]?.plain ?? "")) }
    }

    static func text(of message: JSONValue) -> String {
        let content = message["content"] ?? .null
        return content.removing("text") == nil ? content["text"]?.string ?? content.plain : content.plain
    }

    // MARK: - Long texts

    private func readMore(_ arguments: ReadMore) throws(NodeError) -> ExchangeStep {
        let fields = arguments.cursor.split(separator: ":", maxSplits: 3).map(String.init)
        guard fields.count == 4, let source = Excerpt.Source(rawValue: fields[0]),
            let offset = UInt32(fields[1]).map(Int.init)
        else {
            throw .invalid(field: "cursor", "expected the cursor of a shortened text, unchanged")
        }
        let id = fields[3]
        @Sendable func respond(_ whole: String?) -> ExchangeStep {
            guard let whole, offset <= whole.utf8.count, Excerpt.digest(whole) == fields[2] else {
                return fail("the text has changed, or is no longer stored")
            }
            let excerpt = Excerpt(whole, of: source, id, from: offset)
            return succeed(excerpt.shown, excerpt)
        }
        switch source {
        case .result, .input, .question:
            return ask(.get("/api/tasks/\(id)")) { task in
                TaskContent.loadParts(of: task.body, source) { respond(TaskContent.text(of: $0)) }
            }
        case .value:
            let path = id.split(separator: "/").map { String(percentEncoded: $0.utf8) ?? "" }
            return askResolving(.get("/api/context/\(path.first ?? "")/\(path.last ?? "")")) {
                respond($0["value"]?.plain)
            }
        case .manifest: return ask(.get("/api/agents/\(id)")) { respond($0.body.plain) }
        case .message:
            return findMessage(stamped: id, in: "/api/bus/history?agent_id=\(agent)") { respond($0.map(Self.text)) }
        case .chat:
            let parts = id.split(separator: "/", maxSplits: 1).map(String.init)
            return .acting(as: agent) {
                findMessage(stamped: parts.first ?? "", in: "/api/chats/\(parts.last ?? "")/messages") {
                    respond($0?["content"]?.plain)
                }
            }
        }
    }

    /// Continues with a message from a history, or with nil if it is no longer stored.
    private func findMessage(
        stamped stamp: String, in history: URLText, then: @escaping @Sendable (JSONValue?) -> ExchangeStep
    ) -> ExchangeStep {
        // A stamp is `TIME-REPLICA`. No replica is 0, so this is just before it.
        let before = "\(stamp.prefix { $0 != "-" })-0000000000000000"
        return ask(.get(history.adding("after", before).adding("limit", "4"))) { response in
            guard let message = response.body.elements?.first(where: { $0["stamp"]?.string == stamp }) else {
                return then(nil)
            }
            return .resolve(message) { then($0) }
        }
    }

    // MARK: - Shared context

    private func remember(_ arguments: Remember) -> ExchangeStep {
        let body = JSONValue.members(["value": arguments.value, "write_id": key.map { .string($0) }])
        return ask(.put("/api/context/\(arguments.space)/\(arguments.key)", body)) { _ in
            succeed(
                "Stored as \(arguments.key) in \(arguments.space).",
                StoredKey(space: arguments.space, key: arguments.key))
        }
    }

    private func recall(_ arguments: Recall) -> ExchangeStep {
        let (query, space) = (arguments.query, arguments.space)
        return .ask([.get("/api/context/\(space)/\(query)"), .get("/api/context/\(space)?q=\(query)&limit=10")]) {
            answers in
            guard answers[0].isGood || answers[1].isGood else { return fail(answers[1].advice) }
            let found = answers[0].isGood ? [answers[0].body] : answers[1].body.elements ?? []
            return .resolve(.array(found)) { show(recalled: $0.elements ?? [], in: space) }
        }
    }

    private func show(recalled found: [JSONValue], in space: String) -> ExchangeStep {
        let entries = found.map { entry in
            let key = entry["key"]?.plain ?? ""
            let value = Excerpt(
                entry["value"]?.plain ?? "", of: .value, "\(space.percentEncoded)/\(key.percentEncoded)",
                atMost: Excerpt.maximumBytes / found.count)
            return Recalled.Entry(key: key, agent: entry["agent_id"]?.string, value: value)
        }
        let lines = entries.map { "\($0.key): \($0.value.shown)" + ($0.agent.map { " (from \($0))" } ?? "") }
        return succeed(
            lines.isEmpty ? "Nothing in \(space) has these words." : lines.joined(separator: "\n"),
            Recalled(entries: entries))
    }
}
