import CRDT
import Engine
import JSON
import Kit

extension DocumentKind {
    /// Who may speak in a chat, by chat id.
    static let turn = DocumentKind(rawValue: "turn")
}

extension Engine {
    /// Whether an agent is a member of a chat.
    package func isMember(_ agent: String, of chat: String) -> Bool {
        let value = documents.value(of: Chat.memberPrefix + agent, in: DocumentKind.chat.name(chat))
        return isAgent(agent) && value.flatMap { Participant.Membership($0.span.bytes) }?.isIn ?? false
    }

    /// The members of a chat.
    package func members(of chat: String) -> [String] {
        documents.fields(of: DocumentKind.chat.name(chat), prefix: Chat.memberPrefix).map {
            $0.name.dropping(bytes: Chat.memberPrefix.utf8.count)
        }.filter { isMember($0, of: chat) }
    }

    /// Refuses a message out of turn, as far as this node has read. `token` is the one that the message names.
    func checkTurn(
        _ agent: String, _ role: ChatRole, in chat: String, token: Int?, nowMs: UInt64
    ) throws(NodeError) {
        let name = DocumentKind.turn.name(chat)
        // Without the queue, which may be long.
        var state = TurnState(documents.fields(of: name, prefix: TurnState.grantPrefix))
        if let rules = documents.value(of: TurnState.rulesField, in: name).flatMap({ try? JSONValue($0) }) {
            state.rules = TurnRules(rules)
        }
        if let proposal = state.proposal {
            throw NodeError(
                status: 503,
                message: "chat \(chat.shown) is strict, and no majority has stored the turn of \(proposal.agent.shown) "
                    + "yet; send the message again in a moment, or to a node of the larger side")
        }
        let holder = state.holder(at: nowMs)
        if let token {
            guard let given = FencingToken(rawValue: token), let highest = state.highest, given <= highest.token else {
                throw .conflict(
                    "unknown token \(token): as far as this node has read, no turn in chat \(chat.shown) was granted "
                        + "under it; send the Hypha-Clock of the answer that granted it along")
            }
            if given < highest.token {
                throw .staleToken(
                    given, highest.token, "the turn in chat \(chat.shown)", whose: TurnDecider.whose(highest))
            }
        }
        if let holder {
            guard holder.agent.isSame(as: agent) else { throw .notYourTurn(agent, in: chat, holder) }
            return
        }
        if token != nil {
            throw .conflict(
                "your turn in chat \(chat.shown) is over: \(TurnDecider.whose(state.highest)); ask for it again with "
                    + "POST /api/chats/{id}/speaker/request")
        }
        guard role == .guest || state.rules.required else { return }
        throw .conflict(
            "not your turn: nobody has the turn in chat \(chat.shown), where "
                + (state.rules.required ? "nobody speaks without it" : "guests speak only with it")
                + "; ask for it with POST /api/chats/{id}/speaker/request")
    }
}
