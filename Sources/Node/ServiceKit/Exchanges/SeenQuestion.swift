import JSON

/// The question that an adapter has shown to its client, so that the answer counts for no other.
package struct SeenQuestion: Sendable {
    private let step: String
    private let digest: String

    /// The oldest pending question of a task; nil if it has none.
    package init?(ofTask task: JSONValue) { self.init(task["question_step"], task["question_digest"]) }

    /// The question of an event `question`. An event from release 0.4.0 has no digest, and gives nil.
    package init?(ofEvent event: JSONValue) { self.init(event["data"]?["step"], event["data"]?["question_digest"]) }

    /// Reads an `id`.
    package init?(id: String) {
        let parts = id.split(separator: "/", maxSplits: 1)
        guard parts.count == 2 else { return nil }
        (digest, step) = (String(parts[0]), String(parts[1]))
    }

    private init?(_ step: JSONValue?, _ digest: JSONValue?) {
        guard let step = step?.string, let digest = digest?.string else { return nil }
        (self.step, self.digest) = (step, digest)
    }

    /// One text that the client can send back.
    package var id: String { "\(digest)/\(step)" }

    /// Adds a question to the body of `POST /api/tasks/{id}/input`. Without one, the node decides whether the answer
    /// can only mean the pending question.
    package static func naming(_ question: Self?, in answer: JSONValue) -> JSONValue {
        guard let question else { return answer }
        return answer.overwritten(by: ["step": .string(question.step), "question_digest": .string(question.digest)])
    }
}
