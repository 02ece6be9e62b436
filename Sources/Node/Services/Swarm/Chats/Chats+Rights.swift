import Engine
import JSON

/// Permission checks. An error message names the members that have the permission.
extension Chats {
    /// The number of the chat that an agent, by default the caller, means by an id. Throws like `identity(of:_:)`.
    func chat(_ id: Name, for agent: Name? = nil, _ tx: borrowing Transaction) throws(NodeError) -> Int {
        let identity = try ChatIdentity.resolving(id, for: agent ?? tx.caller.participant, tx)
        guard let chat = identity.flatMap({ index.chat(key: $0.key) }) else { throw .unknownChat(id) }
        return chat
    }

    /// Returns an agent's membership in a chat, or nil for an operator (`agent` is nil). Throws for a non-member.
    func member(_ chat: Int, _ agent: Name?, _ tx: borrowing Transaction) throws(NodeError) -> Member? {
        guard let agent else { return nil }
        guard !agent.isEmpty else {
            throw .forbidden(
                "the caller may not act as any agent, so it cannot be a member of a chat; an operator can grant `act "
                    + "agent NAME`")
        }
        try tx.agents.check(agent)
        guard let member = index[chat].member(agent) else {
            throw index[chat].notAMember(agent, id: index.id(of: chat))
        }
        return member
    }

    /// Refuses an action that the agent's role does not allow.
    @discardableResult
    func check(
        _ action: ChatAction, _ chat: Int, _ agent: Name?, _ tx: borrowing Transaction
    ) throws(NodeError) -> Member? {
        guard let agent, let member = try member(chat, agent, tx) else { return nil }
        guard member.role.may(action, join: index[chat].join) else {
            throw .forbidden(
                "\(agent.shown) has the role \(member.role.rawValue) in chat \(index.id(of: chat).shown) and may not "
                    + "\(action.rawValue); ask \(index[chat].membersAllowed(action))"
            )
        }
        return member
    }

    /// Throws if the chat is not visible to the caller.
    func checkMaySee(_ chat: Int, _ tx: borrowing Transaction) throws(NodeError) {
        if !maySee(chat, tx.caller.participant, tx) { _ = try member(chat, tx.caller.participant, tx) }
    }

    /// Whether a chat is visible to an agent. Members see their chats, and all agents see open group chats.
    func maySee(_ chat: Int, _ agent: Name?, _ tx: borrowing Transaction) -> Bool {
        guard tx.may(.read, .chat, index.id(of: chat)) else { return false }
        guard let agent else { return true }
        return index[chat].type == .group && index[chat].join == .open || index[chat].role(of: agent) != nil
    }
}

extension Chat {
    /// The error for an agent that is not a member of this chat, which has the given id.
    func notAMember(_ agent: Name, id: Name) -> NodeError {
        let problem = "\(agent.shown) is not a member of chat \(id.shown)"
        guard type == .group else {
            return .forbidden("\(problem), which is a private chat of two other agents").because(.chatClosed)
        }
        let wasRemoved = hasRemoved(agent)
        guard wasRemoved || join == .invite else {
            return .forbidden(problem)
                .because(.notAMember, advice: "join it with PUT /api/chats/{id}/members/{agent_id}")
        }
        return .forbidden(problem)
            .because(.chatClosed, advice: "ask \(membersAllowed(wasRemoved ? .remove : .invite)) to add it")
    }

    /// Names up to three members that may perform an action, for error messages.
    func membersAllowed(_ action: ChatAction) -> String {
        let able = members.lazy.filter { role(of: $0)?.may(action, join: join) ?? false }
        let names = able.prefix(3).map { name(of: $0).shown }
        return names.isEmpty ? "an operator" : names.joined(separator: " or ")
    }
}

extension NodeError {
    package static func unknownChat(_ id: Name) -> NodeError {
        .notFound("unknown chat \(id.shown)").because(
            .chatNotFound,
            advice: "create it with POST /api/chats; if it was created at another node, send the Hypha-Clock of that "
                + "response")
    }
}
