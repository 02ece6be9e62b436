import Engine
import JSON
import ServiceKit

extension A2A {
    private static let tag = Tag("Other protocols", label: "a2a", readsAgentQuery: true)
    private static let cardPath = "/.well-known/agent-card.json"

    private struct Addressee: JSONRecord {
        var agent: Name = ""
        static let fields: [JSONField<Self>] = [.required("agent_id", \.agent, .name, "The agent's name.")]
    }

    /// An agent card. The A2A specification defines its other fields.
    private struct Card: JSONView {
        let name: Name
        static let fields: [JSONField<Self>] = [.computed("name", \.name, .anyName)]
    }

    private struct Cards: JSONView {
        let agents: [Card]
        static let fields: [JSONField<Self>] = [
            .computed("agents", \.agents, .record, "The cluster's card is the first.")
        ]
    }

    package static let exchanges = [
        ExchangeRoute(Operation(.get, "/a2a", "The cards of all agents", tag: tag, output: Cards.self)) { call, _ in
            Exchange(call.agent, AgentCard(call).list())
        },
        ExchangeRoute(
            endpoint(
                "/a2a", "Agent2Agent, to any agent with a skill", about: "`metadata.skill` names the skill.",
                input: NoInput.self), headers: headers
        ) { call, _ in begin(call, to: nil) },
        ExchangeRoute(
            endpoint(
                "/a2a/{agent_id}", "Agent2Agent, to one agent",
                about: "Versions 1.x and 0.3. The agent receives an ordinary task, so it does not need to support A2A.",
                input: Addressee.self), headers: headers
        ) { begin($0, to: $1.path["agent_id"]) },
        card("/a2a/{agent_id}" + cardPath, "An agent's card", Addressee.self, [404: "There is no such agent."]),
        card(
            "/a2a/1.0/{agent_id}" + cardPath, "An agent's card without the fields of 0.3", Addressee.self,
            [404: "There is no such agent."]),
        card(cardPath, "The cluster's card", NoInput.self),
        card("/a2a" + cardPath, "The cluster's card, below its endpoint", NoInput.self),
    ]

    private static func endpoint(_ path: String, _ summary: String, about: String, input: (some JSONRecord).Type)
        -> Operation
    {
        var operation = RemoteCall.operation(path, summary, about: about, tag: tag, input: input)
        operation.maximumBodyBytes = maximumBodyBytes
        return operation
    }

    private struct Conditional<Input: JSONRecord>: JSONRecord {
        var input = Input(), tags = ""

        static var fields: [JSONField<Self>] {
            [.inline(\.input), .field("If-None-Match", \.tags, .text, "The `ETag` of a cached card.").inHeader]
        }
    }

    private static func card<Input: JSONRecord>(
        _ path: String, _ summary: String, _ input: Input.Type, _ statuses: KeyValuePairs<Int, String> = [:]
    ) -> ExchangeRoute {
        var operation = Operation(
            .get, path, summary, tag: tag, statuses: statuses, input: Conditional<Input>.self, output: Card.self)
        operation.statuses.append(.empty(304, "The card has not changed."))
        return ExchangeRoute(operation, headers: ["a2a-version", "if-none-match"]) { call, parameters in
            Exchange(
                call.agent,
                AgentCard(call, isStrict: path.hasPrefix("/a2a/1.0/")).respond(for: parameters.path["agent_id"]))
        }
    }
}
