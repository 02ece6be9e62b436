import JSON
import PartFormats
import ServiceKit

/// Handles one A2A request by calling the routes of tasks.
struct A2ARequest: Sendable {
    /// The longest wait of a blocking message. Then the client gets the unfinished task, and can poll it.
    private static let timeoutMs: UInt64 = 600_000
    /// `ListTasks` filters and sorts this many tasks at a time.
    private static let listWindow = 1_000
    /// The fields of a task that may hold moved values.
    private static let outputFields = ["result", "result_parts", "question"], inputFields = ["input", "parts"]

    let request: RemoteCall
    /// The addressed agent; nil for the cluster.
    let target: String?
    /// The node's URL, for links to files.
    let base: String
    let atMs: UInt64
    let idempotencyKey: String?
    /// The id of the task for a message without an id.
    let uniqueID: String
    /// The agent that the client acts as.
    var agent = ""

    private var params: JSONValue { request.params }
    private var configuration: JSONValue { params.field("configuration") ?? [:] }
    private var version: A2AVersion { request.method.contains("/") ? .legacy : .current }
    private var historyLength: Int? {
        (configuration.field("historyLength") ?? params.field("historyLength"))?.wholeNumber
    }

    /// The status is 200, because the SDKs read no JSON-RPC error from other responses.
    func refuse(_ error: A2AError, _ message: String, code: JSONValue? = nil) -> ExchangeStep {
        .end(RemoteCall.error(request.id, error.rawValue, message, data: error.details(code: code)))
    }

    private func refuse(_ response: APIResponse, missing: A2AError = .taskNotFound, conflict: A2AError = .invalidParams)
        -> ExchangeStep
    {
        let error = [404: missing, 409: conflict, 400: .invalidParams, 413: .invalidParams, 422: .invalidParams][
            response.status]
        return refuse(error ?? .internal, response.message, code: response.body["code"])
    }

    func respond() -> ExchangeStep {
        do throws(NodeError) { return try dispatch() } catch { return refuse(.invalidParams, error.problem) }
    }

    private func dispatch() throws(NodeError) -> ExchangeStep {
        guard params.field("tenant") == nil else {
            throw .invalid(field: "tenant", "not supported; a token selects its tenant")
        }
        guard (configuration.field("historyLength") ?? params.field("historyLength")) == nil || historyLength ?? -1 >= 0
        else {
            throw .invalid(field: "historyLength", "expected a whole number from 0")
        }
        for name in ["returnImmediately", "blocking"]
        where ![nil, .bool(true), .bool(false)].contains(configuration.field(name)) {
            throw .invalid(field: name, "expected true or false")
        }
        let id = params["id"]?.string ?? ""
        let wantsPush =
            (configuration.field("taskPushNotificationConfig") ?? configuration.field("pushNotificationConfig")) != nil
        switch request.method {
        case let method where wantsPush || method.lowercased().contains("pushnotification"):
            return refuse(
                .pushNotificationNotSupported, "push notifications are not supported; subscribe to the task instead")
        case "SendMessage", "message/send": return try send(isStream: false)
        case "SendStreamingMessage", "message/stream": return try send(isStream: true)
        case "GetTask", "tasks/get":
            return find(id) { task, _ in end(with: task) { $0.json(historyLength: historyLength) } }
        case "ListTasks": return try list()
        case "CancelTask", "tasks/cancel":
            guard params["metadata"]?.removing() == nil else {
                throw .invalid(field: "metadata", "not supported in a cancellation; leave it out")
            }
            return cancel(id)
        case "SubscribeToTask", "tasks/resubscribe": return find(id, then: subscribe)
        case "GetExtendedAgentCard", "agent/getAuthenticatedExtendedCard":
            return refuse(.extendedAgentCardNotConfigured, "there is no extended card; the public one is complete")
        default: return refuse(.methodNotFound, "there is no method \(request.method.shown)")
        }
    }

    // MARK: - Blobs

    /// Loads the moved values in some fields of a task, and in its events.
    private func resolve(
        _ fields: [String], of task: A2ATask, within budget: Int = ExchangeStep.maximumEmbeddedBytes,
        then: @escaping @Sendable (A2ATask) -> ExchangeStep
    ) -> ExchangeStep {
        .resolve(fields + ["events"], of: task.task.overwritten(by: ["events": .array(task.events)]), within: budget) {
            then(A2ATask(version: version, task: $0, events: $0["events"]?.elements ?? []))
        }
    }

    /// Gives the file parts of a response their bytes as far as they fit, and the others a URL.
    private func embedFiles(
        in json: JSONValue, within budget: Int = ExchangeStep.maximumEmbeddedBytes,
        then: @escaping @Sendable (JSONValue) -> ExchangeStep
    ) -> ExchangeStep {
        var files: ArraySlice<BlobReference> = []
        let linked = version.replacingFiles(in: json, base: base) { blob in
            files.append(blob)
            return nil
        }
        guard !files.isEmpty else { return then(json) }
        return .read(files, within: budget - linked.encoded().count) { contents, _ in
            var position = -1
            let embedded = version.replacingFiles(in: json, base: base) { _ in
                position += 1
                return contents[position]
            }
            return then(embedded)
        }
    }

    private func end(with result: JSONValue) -> ExchangeStep { embedFiles(in: result) { .end(request.result($0)) } }

    private func end(with task: A2ATask, _ result: @escaping @Sendable (A2ATask) -> JSONValue) -> ExchangeStep {
        resolve(Self.outputFields + Self.inputFields, of: task) { end(with: result($0)) }
    }

    // MARK: - Tasks

    private func task(in response: APIResponse) -> A2ATask {
        A2ATask(version: version, task: response.body["task"] ?? .null, events: response.body["events"]?.elements ?? [])
    }

    /// Reads a task with all its events, and the cursor after them.
    private func find(_ id: String, then: @escaping @Sendable (A2ATask, String?) -> ExchangeStep) -> ExchangeStep {
        guard !id.isEmpty else { return refuse(.invalidParams, "id: required, the id of a task") }
        return .find(task: id) { $0.isGood ? then(task(in: $0), $0.body["cursor"]?.string) : refuse($0) }
    }

    private func cancel(_ id: String) -> ExchangeStep {
        find(id) { known, _ in
            .ask(.delete("/api/tasks/\(id)")) { response in
                guard response.isGood else { return refuse(response, conflict: .taskNotCancelable) }
                return end(with: A2ATask(version: version, task: response.body, events: known.events)) {
                    $0.json(historyLength: nil)
                }
            }
        }
    }

    /// Lists tasks, the latest update first. A page token has the form `EARLIER:OFFSET:CURSOR`: the number of matches in
    /// earlier windows, the position in this window, and the API's cursor for it.
    private func list() throws(NodeError) -> ExchangeStep {
        let size = params.field("pageSize").map { $0.wholeNumber ?? 0 } ?? 50
        guard (1...100).contains(size) else {
            throw .invalid(field: "pageSize", "expected a whole number from 1 to 100")
        }
        let token = (params.field("pageToken")?.plain ?? "0:0:").split(separator: ":", omittingEmptySubsequences: false)
        guard token.count == 3, let earlier = UInt32(token[0]).map(Int.init),
            let offset = UInt32(token[1]).map(Int.init)
        else {
            throw .invalid(field: "pageToken", "expected the nextPageToken of an earlier response")
        }
        let status = params.field("status").flatMap { $0 == "TASK_STATE_UNSPECIFIED" ? nil : $0 }
        let state = A2AVersion.State(status)
        guard (state == nil) == (status == nil) else {
            throw .invalid(field: "status", "expected a state such as TASK_STATE_WORKING")
        }
        guard let sinceMs = params.field("statusTimestampAfter").map({ ISOTime.milliseconds($0.plain) }) ?? 0 else {
            throw .invalid(field: "statusTimestampAfter", "expected a time such as 2026-01-31T12:00:00Z")
        }
        let url = URLText("/api/tasks?limit=\(Self.listWindow)").adding(
            "cursor", token[2].isEmpty ? nil : String(token[2])
        )
        .adding("for", target).adding("conversation_id", params.field("contextId")?.plain)
        return .ask(.get(url)) { response in
            guard response.isGood else { return refuse(response) }
            let found = (response.body.elements ?? []).map { A2ATask(version: version, task: $0) }
                .map { (task: $0, atMs: ISOTime.milliseconds($0.task["updated_at"]?.plain ?? "") ?? 0) }
                .filter { $0.atMs >= sinceMs && $0.task.state == state ?? $0.task.state }.sorted { $0.atMs > $1.atMs }
            let hasArtifacts = params.field("includeArtifacts") == .bool(true)
            let page = found.dropFirst(offset).prefix(size).map(\.task.task)
            let next =
                offset + size < found.count
                ? "\(earlier):\(offset + size):\(token[2])" : response.cursor.map { "\(earlier + found.count):0:\($0)" }
            return .resolve(.array(page)) { page in
                let tasks = (page.elements ?? []).map {
                    A2ATask(version: version, task: $0).json(historyLength: historyLength, hasArtifacts: hasArtifacts)
                }
                return end(with: [
                    "tasks": .array(tasks), "nextPageToken": .string(next ?? ""), "pageSize": .number(size),
                    "totalSize": .number(earlier + found.count),
                ])
            }
        }
    }

    // MARK: - Messages

    /// The metadata of a task or an answer: the client's own fields, and the rest of the request under `a2a`.
    private func metadata(of message: JSONValue) throws(NodeError) -> JSONValue {
        let (outer, inner) = (params.field("metadata"), message.field("metadata"))
        for case let given? in [outer, inner] {
            guard case .object = given else { throw .invalid(field: "metadata", "expected an object") }
        }
        let envelope = JSONValue.members([
            "messageId": message.field("messageId"), "metadata": inner, "extensions": message.field("extensions"),
            "referenceTaskIds": message.field("referenceTaskIds"),
        ])
        let details = JSONValue.members([
            "message": envelope, "request_metadata": outer,
            "accepted_output_modes": configuration.field("acceptedOutputModes"),
        ])
        return (outer ?? [:]).overwritten(by: inner).overwritten(by: .object([(A2AVersion.metadataKey, details)]))
    }

    private func send(isStream: Bool) throws(NodeError) -> ExchangeStep {
        let message = params["message"] ?? .null
        let (parts, metadata) = (try A2AVersion.parts(of: message), try metadata(of: message))
        guard !parts.isEmpty else { throw .invalid(field: "message.parts", "required, at least one part") }
        guard parts.count <= TaskPart.maximumCount else {
            throw .invalid(field: "message.parts", "expected at most \(TaskPart.maximumCount) parts")
        }
        guard [nil, "user", "ROLE_USER"].contains(message.field("role")?.plain) else {
            throw .invalid(field: "message.role", "a client sends messages as the user")
        }
        return .storeFiles(in: parts, refuse: { refuse($0) }, then: { send(message, $0, metadata, isStream: isStream) })
    }

    private func send(_ message: JSONValue, _ parts: [TaskPart], _ metadata: JSONValue, isStream: Bool) -> ExchangeStep
    {
        if let id = message.field("taskId") {
            let answer = JSONValue.members([
                parts.input.string == nil ? "data" : "text": parts.input, "parts": parts.taskFields["parts"],
                "metadata": metadata,
            ])
            return .awaitQuestion(ofTask: id.plain) {
                find(id.plain) {
                    self.answer($0, with: answer, in: message.field("contextId"), isStream: isStream, after: $1)
                }
            }
        }
        let newTaskID = taskID(for: message, parts, skill: metadata["skill"])
        let fields = JSONValue.members([
            "id": .string(newTaskID), "created_by": .string(agent), "assigned_to": target.map { .texts([$0]) },

            "conversation_id": message.field("contextId") ?? .string(newTaskID), "metadata": metadata,
        ])
        @Sendable func post(skill: JSONValue?) -> ExchangeStep {
            let body = fields.overwritten(by: parts.taskFields).overwritten(
                by: .members(["skills_required": skill.map { [$0] }]))
            return .ask(.post("/api/tasks", body)) { response in
                // A repeated message may come with other options, or after the agent's skills have changed.
                if response.status == 200 || response.status == 409 && idempotencyKey == nil {
                    return find(newTaskID) { task, cursor in
                        task.task["created_by"] == .string(agent)
                            ? proceed(task, isStream: isStream, after: cursor) : refuse(response)
                    }
                }
                guard response.status != 409 else {
                    return refuse(
                        .invalidParams,
                        "Idempotency-Key: already used for different content; use a new key for each message",
                        code: response.body["code"])
                }
                guard response.isGood else { return refuse(response, missing: .invalidParams) }
                return proceed(A2ATask(version: version, task: response.body), isStream: isStream, after: nil)
            }
        }
        guard let target, let skill = metadata["skill"] else { return post(skill: metadata["skill"]) }
        // For a named agent, a value that is none of its skills is only metadata.
        return .ask(.get("/api/agents/\(target)")) { manifest in
            let hasSkill = manifest.body["capabilities"]?.elements?.contains { .string($0.skillName) == skill } == true
            return post(skill: hasSkill ? skill : nil)
        }
    }

    /// The id of a message's task. Every node derives the same one, so `POST /api/tasks` recognizes a repetition.
    ///
    /// Some clients reuse a `messageId`, so the content counts too. The request's own metadata does not, because a retry
    /// may have a new trace id there.
    private func taskID(for message: JSONValue, _ parts: [TaskPart], skill: JSONValue?) -> String {
        let scope = ["a2a", agent, target ?? ""]
        if let idempotencyKey { return UUID(named: scope + [idempotencyKey]).text }
        guard let id = message.field("messageId") else { return uniqueID }
        let envelope = ["contextId", "metadata", "extensions", "referenceTaskIds"].map { message.field($0) ?? .null }
        let content = JSONValue.array(envelope + [parts.json, skill ?? .null])
        return UUID(named: scope + [id.plain, content.withSortedFields.plain]).text
    }

    private func answer(
        _ task: A2ATask, with answer: JSONValue, in context: JSONValue?, isStream: Bool, after cursor: String?
    ) -> ExchangeStep {
        guard context ?? task.contextID == task.contextID else {
            return refuse(
                .invalidParams, "message.contextId: the task belongs to the context \(task.contextID.plain.shown)")
        }
        // A client that retries its answer must not answer the next question with it.
        if task.hasReceived(answer) {
            return proceed(task, isStream: isStream, after: cursor)
        }
        // Most agents read input only after they have asked for it.
        guard task.state == .inputRequired else {
            return refuse(
                .unsupportedOperation,
                "the task is \(task.state.rawValue) and is not waiting for input; send the message without taskId")
        }
        let named = answer["metadata"]?["question_id"]?.string
        guard named.map({ $0 == task.lastQuestionID }) ?? task.hasShownQuestion else {
            return refuse(
                .invalidParams,
                "the task has moved on to another question, which this answer may not be meant for; read it with "
                    + "GetTask, and send the messageId of its status as question_id in the answer's metadata")
        }
        let body = SeenQuestion.naming(SeenQuestion(ofTask: task.task), in: answer)
        return .ask(.post("/api/tasks/\(task.id)/input", body)) { response in
            guard response.isGood else { return refuse(response, conflict: .unsupportedOperation) }
            return proceed(
                A2ATask(version: version, task: response.body, events: task.events), isStream: isStream, after: cursor)
        }
    }

    /// Responds to a message that has created or resumed a task.
    private func proceed(_ task: A2ATask, isStream: Bool, after cursor: String?) -> ExchangeStep {
        guard !isStream else { return stream(task, after: cursor, endsAtQuestion: true) }
        let isBlocking =
            configuration.field("returnImmediately") != .bool(true) && configuration["blocking"] != .bool(false)
        return wait(for: task.id, nowMs: isBlocking ? atMs : atMs + Self.timeoutMs)
    }

    private func wait(for id: String, nowMs: UInt64) -> ExchangeStep {
        let waitMs = min(atMs + Self.timeoutMs - min(nowMs, atMs + Self.timeoutMs), 60_000)
        return .ask(.get("/api/tasks/\(id)?wait_ms=\(waitMs)")) { response in
            guard response.isGood else { return refuse(response) }
            guard waitMs == 0 || A2ATask(version: version, task: response.body).state.isResting else {
                return wait(for: id, nowMs: response.atMs)
            }
            return find(id) { task, _ in
                end(with: task) { $0.directReply ?? $0.response(historyLength: historyLength) }
            }
        }
    }

    // MARK: - Streams

    @Sendable private func subscribe(_ task: A2ATask, after cursor: String?) -> ExchangeStep {
        guard version == .legacy || !task.state.isTerminal else {
            return refuse(.unsupportedOperation, "the task is \(task.state.rawValue); read it with GetTask")
        }
        return stream(task, after: cursor, endsAtQuestion: version == .legacy)
    }

    /// Sends a task, and then its updates until it is over.
    private func stream(_ task: A2ATask, after cursor: String?, endsAtQuestion: Bool) -> ExchangeStep {
        let isLast = task.state.isTerminal || endsAtQuestion && task.state.isResting
        // The history must leave space for the result in the stream's buffer.
        let budget = isLast ? ExchangeStep.maximumEmbeddedBytes : 512 << 10
        return resolve(Self.outputFields + Self.inputFields, of: task, within: budget) { task in
            embedFiles(in: task.response(historyLength: historyLength), within: budget) { first in
                .send(request.result(first)) {
                    isLast
                        ? .end(nil)
                        : follow(task.id, after: cursor, task.state, task.output, endsAtQuestion: endsAtQuestion)
                }
            }
        }
    }

    private func follow(
        _ id: String, after cursor: String?, _ state: A2AVersion.State, _ sent: A2ATask.Output, endsAtQuestion: Bool
    ) -> ExchangeStep {
        .events(ofTask: id, after: cursor, waitMs: 60_000) { response in
            guard response.isGood else { return refuse(response) }
            return resolve(Self.outputFields, of: task(in: response)) { task in
                let (updates, all) = task.updates(since: state, sent)
                return embedFiles(in: .array(updates)) { updates in
                    .send(each: (updates.elements ?? []).map(request.result)[...]) {
                        guard !task.state.isTerminal, !(endsAtQuestion && task.state.isResting) else {
                            return .end(nil)
                        }
                        return follow(
                            id, after: response.body["cursor"]?.string, task.state, all, endsAtQuestion: endsAtQuestion)
                    }
                }
            }
        }
    }
}
