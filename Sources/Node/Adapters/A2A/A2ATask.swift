import JSON
import PartFormats
import ServiceKit

/// A task of the cluster and its events, in the shapes of A2A.
struct A2ATask: Sendable {
    let version: A2AVersion
    /// The task as the API shows it.
    let task: JSONValue
    var events: [JSONValue] = []

    var id: String { task["id"]?.string ?? "" }
    var contextID: JSONValue { task["conversation_id"] ?? .string(id) }

    var state: A2AVersion.State {
        switch task["status"]?.string {
        case "completed": .completed
        case "failed", "expired": .failed
        case "cancelled": .canceled
        case _ where task["question"] ?? .null != .null: .inputRequired
        case "claimed": .working
        default: task["attempt"]?.wholeNumber ?? 0 > 0 ? .working : .submitted
        }
    }

    /// The client's metadata, and then the agent's.
    private var metadata: JSONValue? {
        (task["metadata"] ?? [:]).overwritten(by: task["result_metadata"]).removing(A2AVersion.metadataKey)
    }

    private var resultDetails: JSONValue? { task["result_metadata"]?[A2AVersion.metadataKey] }

    // MARK: - Messages

    private func message(_ parts: [TaskPart], id messageID: String, isFromUser: Bool = false, sent: JSONValue? = nil)
        -> JSONValue
    {
        let envelope = JSONValue.members(["messageId": .string(messageID)]).overwritten(by: sent)
        return version.message(
            parts.withNestedFiles, isFromUser: isFromUser,
            envelope.overwritten(by: ["taskId": .string(id), "contextId": contextID]))
    }

    /// A message that a client has sent as a task or as an answer.
    private func message(_ fields: JSONValue, id: String) -> JSONValue {
        message(
            [TaskPart](inputOf: fields), id: id, isFromUser: true,
            sent: fields["metadata"]?[A2AVersion.metadataKey]?["message"])
    }

    /// An agent's question is a text, an object with `parts`, or other data.
    private func message(question: JSONValue, id: String) -> JSONValue {
        let parts = TaskPart.all(in: question["parts"])
        return message(parts.isEmpty ? [TaskPart(question)] : parts, id: id)
    }

    /// The request, followed by the agent's questions and their answers.
    private var history: [JSONValue] {
        [message(task, id: "\(id)/request")]
            + events.compactMap { event in
                guard let data = event["data"], let id = event["id"]?.string else { return nil }
                if event["topic"]?.string?.hasSuffix(".input") == true {
                    return message(
                        .members([
                            "input": data["text"] ?? data["data"] ?? data, "parts": data["parts"],
                            "metadata": data["metadata"],
                        ]), id: id)
                }
                return event["type"] == "question" ? message(question: data["question"] ?? "", id: id) : nil
            }
    }

    /// Whether the task has received this answer already. Some clients reuse a message id, so the content counts too.
    func hasReceived(_ answer: JSONValue) -> Bool {
        func identity(_ fields: JSONValue?) -> [JSONValue] {
            [
                fields?["metadata"]?[A2AVersion.metadataKey]?["message"]?["messageId"], fields?["text"],
                fields?["data"], fields?["parts"],
            ].map { $0 ?? .null }
        }
        let wanted = identity(answer)
        return wanted[0] != .null && events.contains { identity($0["data"]) == wanted }
    }

    /// Whether an A2A client knows no earlier question that it might still answer. The protocol has no field that names
    /// a question, but the response to an answer shows the next one.
    var hasShownQuestion: Bool {
        guard let last = events.lastIndex(where: { $0["type"] == "question" }),
            let previous = events[..<last].lastIndex(where: { $0["type"] == "question" }),
            events[previous]["data"]?["question"] != events[last]["data"]?["question"]
        else { return true }
        return events[previous..<last].contains {
            $0["type"] == "answer" && $0["data"]?["metadata"]?[A2AVersion.metadataKey] != nil
        }
    }

    var lastQuestionID: String? { events.last { $0["type"] == "question" }?["id"]?.string }

    /// The result as a message without a task, if the agent has asked for that.
    var directReply: JSONValue? {
        guard state == .completed, resultDetails?["reply"] == "message", case let parts = [TaskPart](resultOf: task),
            !parts.isEmpty
        else { return nil }
        let envelope = JSONValue.members([
            "messageId": .string("\(id)/reply"), "contextId": contextID,
            "metadata": task["result_metadata"]?.removing(A2AVersion.metadataKey),
        ])
        let reply = version.message(parts.withNestedFiles, isFromUser: false, envelope)
        return version == .legacy ? reply : ["message": reply]
    }

    var status: JSONValue {
        let explanation: JSONValue? =
            switch state {
            case .inputRequired: message(question: task["question"] ?? "", id: lastQuestionID ?? "\(id)/question")
            case .failed:
                message([TaskPart(.string(task["reason"]?.string ?? "the deadline has passed"))], id: "\(id)/failure")
            default: nil
            }
        return .members(["state": version.name(state), "timestamp": task["updated_at"], "message": explanation])
    }

    // MARK: - Artifacts

    /// The output that an agent has streamed during one attempt.
    struct Output: Sendable {
        /// The fencing token of the attempt.
        var token: JSONValue?
        var parts: [TaskPart] = []

        /// Adds a piece, and joins it with the previous one if both are texts.
        mutating func add(_ piece: JSONValue) {
            if let text = piece.string, parts.last?.text != nil {
                parts[parts.count - 1].text? += text
            } else {
                parts.append(TaskPart(piece))
            }
        }
    }

    /// The output in `events`. A new attempt replaces that of earlier ones.
    var output: Output {
        var output = Output()
        for data in events.filter({ $0["type"] == "chunk" }).compactMap({ $0["data"] }) {
            if data["token"] != output.token { output = Output(token: data["token"]) }
            for piece in data["text"].map({ [$0] }) ?? data["data"]?.elements ?? [] { output.add(piece) }
        }
        return output
    }

    func artifact(_ id: String, _ parts: some Sequence<TaskPart>) -> JSONValue {
        ["artifactId": .string(id), "parts": version.json(Array(parts).withNestedFiles)]
    }

    /// The artifacts of the result, unless it only repeats the streamed output. An agent can divide its parts into several
    /// artifacts by listing them, each with its `part_count`.
    func resultArtifacts(after output: [TaskPart]) -> [JSONValue] {
        var parts = [TaskPart](resultOf: task)[...]
        guard !parts.isEmpty, !parts.elementsEqual(output) else { return [] }
        let listed = resultDetails?["artifacts"]?.elements ?? []
        let counts = listed.map { min(max($0["part_count"]?.wholeNumber ?? 0, 0), 1_000) }
        guard counts.reduce(0, +) == parts.count else { return [artifact("result", parts)] }
        return zip(listed, counts).enumerated().map { index, entry in
            defer { parts = parts.dropFirst(entry.1) }
            return artifact("result-\(index)", parts.prefix(entry.1)).overwritten(
                by: entry.0.removing("part_count", "parts"))
        }
    }

    // MARK: - Responses

    /// The task. `historyLength` is nil for the whole history.
    func json(historyLength: Int?, hasArtifacts: Bool = true) -> JSONValue {
        let streamed = output.parts
        let artifacts = (streamed.isEmpty ? [] : [artifact("output", streamed)]) + resultArtifacts(after: streamed)
        return version.object(
            "task",
            [
                "id": .string(id), "contextId": contextID, "status": status,
                "artifacts": hasArtifacts ? .array(artifacts) : nil,
                "history": historyLength == 0 ? nil : .array(history.suffix(historyLength ?? .max)),
                "metadata": metadata,
            ])
    }

    /// The task as the result of a message, or as the first event of a stream.
    func response(historyLength: Int?) -> JSONValue {
        version == .legacy ? json(historyLength: historyLength) : ["task": json(historyLength: historyLength)]
    }

    /// The next events of a stream that has shown `earlier` and `sent`, and the output that it has shown after them.
    func updates(since earlier: A2AVersion.State, _ sent: Output) -> ([JSONValue], Output) {
        var (updates, all, new) = ([JSONValue](), sent, output)
        if !new.parts.isEmpty {
            updates.append(artifactUpdate(artifact("output", new.parts), isAppended: new.token == sent.token))
            if new.token != sent.token { all = Output(token: new.token) }
            for part in new.parts { all.add(part.data ?? part.blob?.json ?? .optional(part.text)) }
        }
        updates += resultArtifacts(after: all.parts).map { artifactUpdate($0, isAppended: false) }
        if state != earlier || state == .inputRequired && lastQuestionID != nil {
            updates.insert(statusUpdate, at: state.isResting ? updates.count : 0)
        }
        return (updates, all)
    }

    private var statusUpdate: JSONValue {
        let update = version.object(
            "status-update",
            [
                "taskId": .string(id), "contextId": contextID, "status": status,
                "final": version == .legacy ? .bool(state.isResting) : nil,
                "metadata": task["result_metadata"]?.removing(A2AVersion.metadataKey),
            ])
        return version == .legacy ? update : ["statusUpdate": update]
    }

    private func artifactUpdate(_ artifact: JSONValue, isAppended: Bool) -> JSONValue {
        let update = version.object(
            "artifact-update",
            [
                "taskId": .string(id), "contextId": contextID, "artifact": artifact, "append": .bool(isAppended),
                "lastChunk": .bool(state.isTerminal),
            ])
        return version == .legacy ? update : ["artifactUpdate": update]
    }
}
