import JSON
import Kit

/// A tool was called without what it needs.
private struct BadArgument: Error {
    let message: String
}

/// The arguments of a tool.
private struct Arguments {
    let value: JSONValue

    subscript(_ name: String) -> JSONValue? { value[name].flatMap { $0 == .null ? nil : $0 } }

    /// A text; nil if there is none.
    func text(_ name: String) throws(BadArgument) -> String? {
        guard let found = self[name] else { return nil }
        guard let text = found.string else { throw BadArgument(message: "\(name): expected a text") }
        return text.isEmpty ? nil : text
    }

    func required(_ name: String) throws(BadArgument) -> String {
        guard let text = try text(name) else { throw BadArgument(message: "\(name): required, a text") }
        return text
    }

    func number(_ name: String, _ range: ClosedRange<Double>) throws(BadArgument) -> Double? {
        guard let found = self[name] else { return nil }
        guard let number = found.double ?? found.string.flatMap({ Double($0) }), range.contains(number) else {
            throw BadArgument(message: "\(name): expected a number from \(range.lowerBound) to \(range.upperBound)")
        }
        return number
    }

    /// How long to wait, in milliseconds. Many clients give up after 30 seconds, so that is not reached unless asked for.
    func waitMs(_ standard: Double) throws(BadArgument) -> UInt64 {
        UInt64((try number("wait_s", 0...600) ?? standard) * 1_000)
    }
}

extension MCP.Client {
    func callTool() -> ExchangeStep {
        let name = request.params["name"]?.string ?? ""
        let arguments = Arguments(value: request.params["arguments"] ?? .null)
        do throws(BadArgument) {
            switch name {
            case "overview": return overview(about: try arguments.text("about")?.lowercased())
            case "delegate": return try delegate(arguments)
            case "take_task":
                return takeTask(skill: try arguments.text("skill"), waitMs: try arguments.waitMs(25))
            case "finish_task": return try finishTask(arguments)
            case "send_message": return send(try arguments.required("text"), to: try arguments.required("to"))
            case "check_inbox": return checkInbox(waitMs: try arguments.waitMs(0))
            case "remember":
                guard let value = arguments["value"] else { throw BadArgument(message: "value: required") }
                return remember(
                    value, as: try arguments.required("key"), in: try arguments.text("space") ?? "global")
            case "recall":
                return recall(try arguments.required("query"), in: try arguments.text("space") ?? "global")
            case "emit_signal": return try emit(arguments)
            default: return refuse(-32_602, "\(name.prefix(64)): there is no such tool; tools/list has them all")
            }
        } catch {
            return text(error.message, isError: true)
        }
    }

    /// Asks the node, and goes on if it does not refuse. A refusal is for the model, which may know what to do.
    private func ask(_ request: APIRequest, then: @escaping @Sendable (APIResponse) -> ExchangeStep) -> ExchangeStep {
        .ask(request) { answer in answer.isGood ? then(answer) : text(answer.message, isError: true) }
    }

    // MARK: - Looking around

    /// How much of each agent, task and signal `about` is looked for in.
    private static let searchedBytes = 16 << 10

    private func overview(about: String?) -> ExchangeStep {
        let requests: [APIRequest] = [
            .get("/api/cluster"), .get("/api/agents?limit=200"), .get("/api/tasks?status=open&limit=200"),
            .get("/api/tasks?for=\(agent)&limit=50"), .get("/api/bus/count?agent_id=\(agent)"),
            .get("/api/signals?min_strength=0.1"), .get("/api/tasks?status=claimed&limit=200"),
        ]
        return .ask(requests) { answers in
            func list(_ index: Int) -> [JSONValue] { answers[index].body.elements ?? [] }
            let search = about.map { ByteSearch(Array($0.utf8)) }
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
                    let skills =
                        (agent["capabilities"]?.elements ?? []) + (agent["available_resources"]?.elements ?? [])
                    let names = skills.map(\.skillName).joined(separator: ", ")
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

    private static func line(_ task: JSONValue) -> String {
        let needs = task["skills_required"]?.elements?.map(\.plain).joined(separator: ", ") ?? ""
        return "\(task["id"]?.plain ?? "") (\(task["status"]?.plain ?? ""), from \(task["created_by"]?.plain ?? "")): "
            + "\(task["description"]?.string?.prefix(200) ?? "")" + (needs.isEmpty ? "" : " [needs \(needs)]")
    }

    // MARK: - Asking others

    private func delegate(_ arguments: Arguments) throws(BadArgument) -> ExchangeStep {
        let until = atMs + (try arguments.waitMs(25))
        // A client that was asked for an answer sends the whole request again, with that.
        let state = request.params["requestState"]?.string
        let known = try arguments.text("task_id")
        if let id = state ?? known {
            var answer = try arguments.text("answer")
            if state != nil, let given = request.params["inputResponses"]?["answer"] {
                answer = given["content"]?["answer"]?.plain ?? "(nobody wants to answer that)"
            }
            guard let answer else { return follow(id, until: until) }
            return ask(.post("/api/tasks/\(id)/input", ["text": .string(answer)])) { _ in follow(id, until: until) }
        }
        let task = try arguments.required("task")
        let (to, skill) = (try arguments.text("to"), try arguments.text("skill"))
        let body = JSONValue.members([
            "id": key.map { .string("mcp-\($0)") }, "created_by": .string(agent), "description": .string(task),
            "assigned_to": to.map { .texts([$0]) }, "skills_required": skill.map { .texts([$0]) },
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
                follow(
                    id, until: until, after: answer.body["cursor"]?.string, nowMs: answer.atMs, count: count + 1)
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

    private func takeTask(skill: String?, waitMs: UInt64) -> ExchangeStep {
        .ask(.get("/api/agents/\(agent)")) { answer in
            let known =
                (answer.body["capabilities"]?.elements ?? []) + (answer.body["available_resources"]?.elements ?? [])
            guard answer.isGood, skill.map({ known.map(\.skillName).contains($0) }) ?? true else {
                // Others have to know what this agent can do.
                let capabilities = (answer.body["capabilities"]?.elements ?? []) + (skill.map { [.string($0)] } ?? [])
                let draft: JSONValue = ["capabilities": .array(capabilities)]
                let request: APIRequest =
                    answer.isGood ? .patch("/api/agents/\(agent)", draft) : .put("/api/agents/\(agent)", draft)
                return ask(request) { _ in claim(waitMs: waitMs) }
            }
            return claim(waitMs: waitMs)
        }
    }

    private func claim(waitMs: UInt64) -> ExchangeStep {
        let body: JSONValue = ["agent_id": .string(agent), "max": .number(1), "wait_ms": .number(Int(waitMs))]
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

    private func finishTask(_ arguments: Arguments) throws(BadArgument) -> ExchangeStep {
        let given = try arguments.required("task_id")
        guard let mark = given.lastIndex(of: "#"), let token = Int(given[given.index(after: mark)...]) else {
            throw BadArgument(
                message: "task_id: expected the whole text that take_task gave, with # and a number at its end")
        }
        let id = String(given[..<mark])
        if let error = try arguments.text("error") {
            let body: JSONValue = [
                "agent_id": .string(agent), "token": .number(token), "reason": .string(String(error.prefix(1_000))),
            ]
            return ask(.post("/api/tasks/\(id)/fail", body)) { _ in text("It is given back. Somebody may try again.") }
        }
        guard let result = arguments["result"] else { throw BadArgument(message: "result: required, or error") }
        let body: JSONValue = ["agent_id": .string(agent), "token": .number(token), "result": result]
        return ask(.post("/api/tasks/\(id)/complete", body)) { _ in text("Done. Call take_task for the next one.") }
    }

    // MARK: - Talking

    private func send(_ message: String, to receiver: String) -> ExchangeStep {
        if receiver.hasPrefix("chat:") {
            let chat = String(receiver.dropFirst(5))
            return ask(
                .post(
                    "/api/chats/\(chat)/messages",
                    .members(["id": key.map { .string($0) }, "content": .string(message)]))
            ) {
                _ in text("Sent.")
            }
        }
        let body = JSONValue.members([
            "id": key.map { .string($0) }, "sender": .string(agent),
            "receiver": .string(receiver == "everybody" ? "broadcast" : receiver),
            "message_type": "notification", "content": ["text": .string(message)],
        ])
        return ask(.post("/api/bus/messages", body)) { _ in text("Sent.") }
    }

    private func checkInbox(waitMs: UInt64) -> ExchangeStep {
        ask(.post("/api/bus/mailbox/\(agent)/take?wait_ms=\(Int(waitMs))")) { taken in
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

    private func remember(_ value: JSONValue, as key: String, in space: String) -> ExchangeStep {
        ask(.put("/api/context/\(space)/\(key)", ["value": value])) { _ in text("Kept as \(key) in \(space).") }
    }

    private func recall(_ query: String, in space: String) -> ExchangeStep {
        .ask([.get("/api/context/\(space)/\(query)"), .get("/api/context/\(space)?q=\(query)&limit=10")]) { answers in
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

    private func emit(_ arguments: Arguments) throws(BadArgument) -> ExchangeStep {
        let (scope, pattern) = (try arguments.required("scope"), try arguments.required("pattern"))
        let (value, why) = (try arguments.number("value", -1...1), try arguments.text("why"))
        let payload = JSONValue.members([
            "pattern": .string(pattern), "value": value.map { .number("\($0)") }, "why": why.map { .string($0) },
        ])
        let type = value.map { $0 < 0 ? "penalty" : "reward" } ?? "proposal"
        let event = JSONValue.members([
            "id": key.map { .string($0) }, "type": .string(type), "scope": .string(scope),
            "trace_id": .string("mcp:\(agent)"),
            "agent_id": .string(agent), "payload": payload,
        ])
        return ask(.post("/api/events", event)) { _ in
            .ask(.get("/api/signals/\(scope)/\(pattern)")) { signal in
                text("Noted. \(pattern) in \(scope) has a strength of \(signal.body["strength"]?.plain ?? "0") now.")
            }
        }
    }
}
