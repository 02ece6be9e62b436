import CRDT
import Engine
import Gossip
import JSON
import Kit

/// A request about the turns of a chat that its coordinator decides. The request's body travels beside it.
///
/// | on the wire | bytes |
/// |---|---|
/// | action | 1: 1 set rules, 2 ask, 3 grant, 4 release, 5 revoke |
/// | chat | the length of its id as a varint, and the id as UTF-8 |
package struct TurnCommand: ForwardableCommand {
    package static let frame = Frame.FrameType(rawValue: 19)

    enum Action: UInt8, Sendable { case setRules = 1, ask, grant, release, revoke }

    let action: Action
    let chat: String

    init(_ action: Action, _ chat: String) { (self.action, self.chat) = (action, chat) }

    package var subject: String { "the turns of chat \(chat.shown)" }

    package func encode(into out: inout [UInt8]) {
        out.append(action.rawValue)
        out.append(text: chat)
    }

    package init?(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let number = try cursor.u8(bytes)
        chat = try cursor.text(bytes, limit: DocumentMap.maximumNameBytes)
        guard let action = Action(rawValue: number) else { return nil }
        self.action = action
    }

    /// Reads the request's body: what the decider is to do. `rules` are those that the body may change; `node` stands
    /// for an operator in events.
    func read(
        _ bytes: RawSpan, by caller: Caller, _ rules: TurnRules, at node: String
    ) throws(NodeError) -> TurnDecider.Input {
        let body = try RequestBody(bytes, mayBeEmpty: true)
        let named = try body.text("agent_id")
        let by = caller.agent.flatMap { $0.isEmpty ? nil : $0 } ?? node
        switch action {
        case .setRules:
            _ = try caller.agent(or: named, "agent_id")
            return .setRules(try TurnRules(rules, changedBy: body), by: by)
        case .ask:
            let priority = try body.number("priority", TurnState.priorities) ?? TurnState.defaultPriority
            guard let agent = try caller.agent(or: named, "agent_id") else {
                throw .invalid(field: "agent_id", "required, the agent that wants to speak")
            }
            return .ask(agent, priority: priority)
        case .grant: return .grant(named, by: by)
        case .release:
            let token = try body.number("token", 1...(1 << 53 - 1)).flatMap { FencingToken(rawValue: $0) }
            return .release(try caller.agent(or: named, "agent_id"), token)
        case .revoke: return .revoke(by: by)
        }
    }
}
