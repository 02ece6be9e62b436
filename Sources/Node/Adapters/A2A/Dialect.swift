import JSON
import Kit

/// How one of the two generations of A2A writes things: 1.x as ProtoJSON, 0.3 with a `kind` for each object.
struct Dialect: Sendable {
    let isOld: Bool

    enum State: String {
        case submitted, working, inputRequired = "input-required", completed, failed, canceled

        /// Of a task as the node shows it.
        init(_ task: JSONValue) {
            switch task["status"]?.string {
            case "completed": self = .completed
            case "failed", "expired": self = .failed
            case "cancelled": self = .canceled
            case "claimed": self = task["question"] ?? .null == .null ? .working : .inputRequired
            case "waiting": self = .working
            default: self = .submitted
            }
        }

        /// Nothing more comes of it, or not before somebody answers.
        var isResting: Bool { self != .submitted && self != .working }
    }

    private func name(_ state: State) -> JSONValue {
        guard !isOld else { return .string(state.rawValue) }
        return .string("TASK_STATE_" + state.rawValue.uppercased().replacing("-", with: "_"))
    }

    private func marked(_ kind: String, _ members: KeyValuePairs<String, JSONValue?>) -> JSONValue {
        let all = members.compactMap { key, value in value.map { (key: key, value: $0) } }
        return .object((isOld ? [(key: "kind", value: .string(kind))] : []) + all)
    }

    // MARK: - Parts

    /// A text, or any other JSON, as a part.
    private func part(_ value: JSONValue) -> JSONValue {
        if let text = value.string { return marked("text", ["text": .string(text)]) }
        // Data of 0.3 are objects.
        guard isOld else { return ["data": value] }
        if case .object = value { return marked("data", ["data": value]) }
        return marked("text", ["text": .string(value.plain)])
    }

    /// What a message says: all texts, and what else there is as JSON; and the data if there are no texts.
    static func read(_ message: JSONValue) -> (text: String, data: JSONValue?) {
        let parts = message["parts"]?.elements ?? []
        let texts = parts.map { part -> String in
            if let text = part["text"]?.string { return text }
            if let data = part["data"] { return data.plain }
            return part["url"]?.string ?? part["file"]?["uri"]?.string ?? part["filename"]?.string ?? ""
        }
        let data = parts.compactMap { $0["data"] }
        let isOnlyData = data.count == parts.count && !data.isEmpty
        return (texts.joined(separator: "\n"), isOnlyData ? (data.count == 1 ? data[0] : .array(data)) : nil)
    }

    func message(_ value: JSONValue, id: String, of task: JSONValue, isUser: Bool = false) -> JSONValue {
        let role = isOld ? (isUser ? "user" : "agent") : isUser ? "ROLE_USER" : "ROLE_AGENT"
        return marked(
            "message",
            [
                "messageId": .string(id), "role": .string(role), "parts": [part(value)], "taskId": task["id"],
                "contextId": Self.context(task),
            ])
    }

    // MARK: - Tasks

    static func context(_ task: JSONValue) -> JSONValue {
        task["metadata"]?["context_id"]?.string.map { .string($0) } ?? task["id"] ?? .null
    }

    func status(_ task: JSONValue) -> JSONValue {
        let state = State(task)
        let said: JSONValue? =
            switch state {
            case .inputRequired: task["question"]
            case .failed: task["reason"].flatMap { $0 == .null ? nil : $0 } ?? "it was not done in time"
            default: nil
            }
        let id = "\(task["id"]?.plain ?? "")/\(state.rawValue)/\(task["updated_at"]?.plain ?? "")"
        return .members([
            "state": name(state), "timestamp": task["updated_at"],
            "message": said.map { message($0, id: id, of: task) },
        ])
    }

    func artifact(_ id: String, _ pieces: [JSONValue]) -> JSONValue {
        ["artifactId": .string(id), "parts": .array(pieces.map(part))]
    }

    /// The task, with what its agent has said (`output`) and what came out.
    func task(_ task: JSONValue, output: [JSONValue]) -> JSONValue {
        var artifacts: [JSONValue] = []
        if !output.isEmpty { artifacts.append(artifact("output", output)) }
        if let result = task["result"], result != .null, output != [result] {
            artifacts.append(artifact("result", [result]))
        }
        let first = message(task["description"] ?? "", id: "\(task["id"]?.plain ?? "")/request", of: task, isUser: true)
        return marked(
            "task",
            [
                "id": task["id"], "contextId": Self.context(task), "status": status(task),
                "artifacts": .array(artifacts), "history": [first],
            ])
    }

    // MARK: - Updates

    func update(_ task: JSONValue) -> JSONValue {
        let update = marked(
            "status-update",
            [
                "taskId": task["id"], "contextId": Self.context(task), "status": status(task),
                "final": isOld ? .bool(State(task).isResting) : nil,
            ])
        return isOld ? update : ["statusUpdate": update]
    }

    func update(_ task: JSONValue, _ artifact: JSONValue, isMore: Bool, isLast: Bool) -> JSONValue {
        let update = marked(
            "artifact-update",
            [
                "taskId": task["id"], "contextId": Self.context(task), "artifact": artifact, "append": .bool(isMore),
                "lastChunk": .bool(isLast),
            ])
        return isOld ? update : ["artifactUpdate": update]
    }

    /// The first thing on a stream, and the answer to a message.
    func first(_ task: JSONValue) -> JSONValue { isOld ? task : ["task": task] }
}
