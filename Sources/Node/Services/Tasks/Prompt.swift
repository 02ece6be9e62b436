import CRDT
import Engine
import JSON
import Kit

extension DocumentKind {
    /// An agent that consists of a model and a prompt, by its name. A gateway does its work.
    package static let prompt = DocumentKind(rawValue: "prompt")
}

/// The settings of an agent that consists of a model and a prompt.
package struct Prompt: JSONRecord {
    package static let stored = Stored(.prompt, "settings", jsonType)

    package var model: Name = "gpt-4o-mini"
    package var system: String?, temperature: Double?, maximumTokens: Int?
    /// The defaults for steps that name this agent.
    package var timeoutMs: Int?, retries: Int?
    /// An object with the creator's own fields.
    package var metadata: JSONValue?

    package static let fields: [JSONField<Self>] = [
        .required("model", \.model, .anyName), .ifSet("system_prompt", \.system, .text),
        .ifSet("temperature", \.temperature, .number), .ifSet("max_tokens", \.maximumTokens, .count),
        .ifSet("timeout_ms", \.timeoutMs, .count), .ifSet("max_retries", \.retries, .count),
        .ifSet("metadata", \.metadata, .json),
    ]

    package init() {}

    /// Nil unless the agent is a prompt.
    package init?(of agent: Name, _ tx: borrowing Transaction) {
        do throws(NodeError) {
            guard let found = try Self.stored.value(of: agent, tx) else { return nil }
            self = found
        } catch {
            tx.report(error, while: "reading the prompt of \(agent.shown)")
            return nil
        }
    }
}
