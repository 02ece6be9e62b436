import CRDT
import Engine
import JSON
import ServiceKit

/// The settings of an agent that consists of a model and a prompt.
package struct Prompt: JSONRecord {
    package static let stored = Stored(.prompt, "settings", jsonType)

    static let needsGateway = "its agent is a prompt agent and needs a gateway: start one with hypha llm"

    package var model: Name = "gpt-4o-mini"
    package var system: String?, temperature: Double?, maximumTokens: Int?
    /// The defaults for steps that name this agent.
    package var timeoutMs: Int?, retries: Int?
    /// An object with the creator's own fields.
    package var metadata: JSONValue?

    package static let systemType = JSONType<String>.text(bytes: 0...65_536)
    package static let temperatureType = JSONType<Double>.number(0...2)
    package static let tokensType = JSONType<Int>.integer(1...1 << 31)
    package static let timeoutType = JSONType<Int>.integer(1...86_400_000)
    package static let retriesType = JSONType<Int>.integer(0...100)

    package static let fields: [JSONField<Self>] = [
        .required("model", \.model, .name, "A model of a gateway, or `PROVIDER/MODEL`."),
        .ifSet("system_prompt", \.system, systemType), .ifSet("temperature", \.temperature, temperatureType),
        .ifSet("max_tokens", \.maximumTokens, tokensType, "The length limit of a response."),
        .ifSet("timeout_ms", \.timeoutMs, timeoutType, "The default time limit of a step's attempt."),
        .ifSet("max_retries", \.retries, retriesType, "The default number of a step's retries."),
        .ifSet("metadata", \.metadata, .object, "Free-form data."),
    ]

    package init() {}

    package static func exists(_ agent: Name, _ tx: borrowing Transaction) -> Bool {
        tx.exists(.prompt, agent)
    }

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

extension TaskState {
    /// A human-readable reason; nil unless it waits for a gateway.
    func reasonToWaitForGateway(_ workers: Workers, _ tx: borrowing Transaction) -> String? {
        guard status == .open, !workers.hasGateway, terms.reservedFor.count == 1, let agent = terms.reservedFor.first,
            !workers.isConnected(agent), Prompt.exists(agent, tx)
        else { return nil }
        return Prompt.needsGateway
    }

    /// The agent that a report or a model call is for: its sender, or the prompt agent whose attempt the sender was given
    /// as a gateway. Claims name the prompt agent, so that steps, events, metrics and costs do too.
    func agent(representedBy sender: Name, token: Int?) -> Name {
        guard !terms.reservedFor.isEmpty, terms.reservedFor != [sender] else { return sender }
        // `attempts` merges the claims to which two sides of a partition have given the same token.
        let all = record.claims.map { TaskAttempt($0) } + record.attempts
        return all.last { $0.gateway == sender && $0.includes(token) }?.agent ?? sender
    }
}

extension TaskAttempt {
    /// Whether a fencing token belongs to this attempt. Nil matches every attempt.
    func includes(_ given: Int?) -> Bool { given.map { token.rawValue <= $0 && $0 <= lastToken.rawValue } ?? true }
}

extension Caller {
    /// Its `not use model` grants, which also apply to the prompt agents that work for it.
    package var modelDenials: [Grant] { grants?.all.filter { $0.isDenial && $0.kind == .model } ?? [] }
}
