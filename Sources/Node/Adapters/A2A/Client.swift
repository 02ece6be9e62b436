import JSON
import Kit

extension A2A {
    /// One request, and what is known of the client.
    struct Client: Sendable {
        /// How long a client waits for a task that it does not want as a stream, in milliseconds.
        private static let timeoutMs: UInt64 = 600_000

        let request: RemoteCall
        /// The agent that is asked; nil for the cluster.
        let target: String?
        let atMs: UInt64
        /// In whose name the node is asked.
        var agent = ""
        /// The same for a request that is sent again.
        var key: String?

        private var params: JSONValue { request.params }
        private var dialect: Dialect { Dialect(isOld: request.method.contains("/")) }

        // The transport of the SDKs reads errors only from answers that went well.
        func refuse(_ code: Int, _ message: String) -> ExchangeStep {
            .end(RemoteCall.error(request.id, code, message))
        }

        /// `conflict` is the error code for status 409.
        private func refuse(_ answer: APIResponse, conflict: Int = -32_603) -> ExchangeStep {
            switch answer.status {
            case 409: refuse(conflict, answer.message)
            case 404: refuse(-32_001, answer.message)
            case 400, 413, 422: refuse(-32_602, answer.message)
            default: refuse(-32_603, answer.message)
            }
        }

        func answer() -> ExchangeStep {
            let id = params["id"]?.string ?? ""
            switch request.method {
            case "SendMessage", "message/send": return send(isStream: false)
            case "SendStreamingMessage", "message/stream": return send(isStream: true)
            case "GetTask", "tasks/get": return find(id) { .end(request.result(shown($0))) }
            case "ListTasks": return list()
            case "CancelTask", "tasks/cancel": return cancel(id)
            case "SubscribeToTask", "tasks/resubscribe": return find(id, then: stream)
            case "GetExtendedAgentCard", "agent/getAuthenticatedExtendedCard":
                return refuse(-32_007, "the card at .well-known/agent-card.json has everything")
            case let method where method.lowercased().contains("pushnotification"):
                return refuse(-32_003, "push notifications are not sent; follow the task with a stream")
            default: return refuse(-32_601, "\(request.method.prefix(64)): there is no such method here")
            }
        }

        // MARK: - Tasks

        private static func output(_ answer: APIResponse) -> [JSONValue] {
            (answer.body["events"]?.elements ?? []).filter { $0["type"]?.string == "chunk" }.flatMap { event in
                event["data"]?["text"].map { [$0] } ?? event["data"]?["data"]?.elements ?? []
            }
        }

        private func shown(_ answer: APIResponse) -> JSONValue {
            dialect.task(answer.body["task"] ?? .null, output: Self.joined(Self.output(answer)))
        }

        /// Texts that follow each other are one.
        private static func joined(_ pieces: [JSONValue]) -> [JSONValue] {
            var all: [JSONValue] = []
            var texts: [String] = []
            func endText() {
                if !texts.isEmpty { all.append(.string(texts.joined())) }
                texts = []
            }
            for piece in pieces {
                if let text = piece.string {
                    texts.append(text)
                } else {
                    endText()
                    all.append(piece)
                }
            }
            endText()
            return all
        }

        private func find(_ id: String, then: @escaping @Sendable (APIResponse) -> ExchangeStep) -> ExchangeStep {
            guard !id.isEmpty else { return refuse(-32_602, "params.id: required, the id of a task") }
            return .find(task: id) { $0.isGood ? then($0) : refuse($0) }
        }

        private func cancel(_ id: String) -> ExchangeStep {
            find(id) { _ in
                .ask(.delete("/api/tasks/\(id)")) { answer in
                    guard answer.isGood else { return refuse(answer, conflict: -32_002) }
                    return .end(request.result(dialect.task(answer.body, output: [])))
                }
            }
        }

        private func list() -> ExchangeStep {
            let size = min(max(params["pageSize"]?.wholeNumber ?? 50, 1), 100)
            let token = params["pageToken"]?.string.flatMap { $0.isEmpty ? nil : $0 }
            let url = URLText("/api/tasks?limit=\(size)").adding("cursor", token).adding("for", target)
            return .ask(.get(url)) { answer in
                guard answer.isGood else { return refuse(answer) }
                let found = answer.body.elements ?? []
                let context = params["contextId"]?.string ?? ""
                let tasks = found.filter { context.isEmpty || Dialect.context($0).string == context }
                return .end(
                    request.result([
                        "tasks": .array(tasks.map { dialect.task($0, output: []) }),
                        "nextPageToken": .string(answer.cursor ?? ""),
                        "pageSize": .number(size), "totalSize": .number(tasks.count),
                    ]))
            }
        }

        // MARK: - Messages

        private func send(isStream: Bool) -> ExchangeStep {
            let message = params["message"] ?? .null
            let (text, data) = Dialect.read(message)
            guard !text.isEmpty else {
                return refuse(-32_602, "params.message.parts: required, with something in them")
            }
            if let id = message["taskId"]?.string, !id.isEmpty {
                let told: JSONValue = data.map { ["data": $0] } ?? ["text": .string(text)]
                return .ask(.post("/api/tasks/\(id)/input", told)) { answer in
                    answer.isGood ? go(on: id, isStream: isStream) : refuse(answer, conflict: -32_004)
                }
            }
            let context = message["contextId"]?.string.flatMap { $0.isEmpty ? nil : $0 }
            let skill = params["metadata"]?["skill"]?.string ?? message["metadata"]?["skill"]?.string
            let body = JSONValue.members([
                "id": key.map { .string("a2a-\($0)") }, "created_by": .string(agent), "description": .string(text),
                "input": data, "assigned_to": target.map { .texts([$0]) },
                "skills_required": skill.map { .texts([$0]) },
                "metadata": context.map { ["context_id": .string($0)] },
            ])
            return .ask(.post("/api/tasks", body)) { answer in
                answer.isGood ? go(on: answer.body["id"]?.string ?? "", isStream: isStream) : refuse(answer)
            }
        }

        /// Answers a message with what becomes of its task.
        private func go(on id: String, isStream: Bool) -> ExchangeStep {
            guard !isStream else { return find(id, then: stream) }
            let settings = params["configuration"]
            let isPatient = settings?["returnImmediately"] != .bool(true) && settings?["blocking"] != .bool(false)
            return wait(for: id, nowMs: isPatient ? atMs : atMs + Self.timeoutMs)
        }

        private func wait(for id: String, nowMs: UInt64) -> ExchangeStep {
            let left = Int(min(atMs + Self.timeoutMs - min(nowMs, atMs + Self.timeoutMs), 60_000))
            return .ask(.get("/api/tasks/\(id)?wait_ms=\(left)")) { answer in
                guard answer.isGood else { return refuse(answer) }
                guard left == 0 || Dialect.State(answer.body).isResting else {
                    return wait(for: id, nowMs: answer.atMs)
                }
                return find(id) { answer in .end(request.result(dialect.first(shown(answer)))) }
            }
        }

        // MARK: - Streams

        /// Shows a task as it is, and what happens to it until it is over or waits for an answer.
        private func stream(_ answer: APIResponse) -> ExchangeStep {
            let task = answer.body["task"] ?? .null
            let first = request.result(dialect.first(shown(answer)))
            let (state, cursor) = (Dialect.State(task), answer.body["cursor"]?.string)
            guard !state.isResting else { return .end(first) }
            return .send(first) { follow(task["id"]?.string ?? "", cursor, state, said: Self.output(answer)) }
        }

        private func follow(_ id: String, _ cursor: String?, _ state: Dialect.State, said: [JSONValue]) -> ExchangeStep
        {
            .events(ofTask: id, after: cursor, waitMs: 60_000) { answer in
                guard answer.isGood else { return refuse(answer) }
                let task = answer.body["task"] ?? .null
                let (new, pieces) = (Dialect.State(task), Self.joined(Self.output(answer)))
                let all = Self.joined(said + pieces)
                var updates: [JSONValue] = []
                if !pieces.isEmpty {
                    let artifact = dialect.artifact("output", pieces)
                    updates.append(dialect.update(task, artifact, isMore: !said.isEmpty, isLast: new.isResting))
                }
                if new == .completed, let result = task["result"], result != .null, all != [result] {
                    updates.append(
                        dialect.update(task, dialect.artifact("result", [result]), isMore: false, isLast: true))
                }
                if new != state { updates.append(dialect.update(task)) }
                let messages = updates.map { request.result($0) }
                if new.isResting, let last = messages.last { return .send(each: messages.dropLast()) { .end(last) } }
                return .send(each: messages[...]) { follow(id, answer.body["cursor"]?.string, new, said: all) }
            }
        }
    }
}
