import CRDT
import Engine
import JSON
import ServiceKit

/// A chat's admins can add any agent, grant it the turn and remove it, all without its consent. So these events affect
/// an agent's reputation only if it has taken part.
extension Chats {
    /// Whether a merit counts that an agent has not brought about by asking for the turn. It does if the agent has
    /// written in the chat since it joined, and since it last got this merit there. One message therefore exposes its
    /// sender to one penalty of each kind at most.
    mutating func counts(
        _ merit: Merit, of agent: Name, in key: Name, _ tx: borrowing Transaction
    ) throws(NodeError) -> Bool {
        refresh(tx)
        guard let chat = index.chat(key: key), let number = index[chat].participant(agent) else { return false }
        let participant = index[chat][number]
        guard participant.lastMessage > participant.changed.time else { return false }
        let writtenMs = tx.documents.leads.wallMs(atStampMs: participant.lastMessage >> 16)
        return try !Reputation.reasons(of: agent, tx).contains {
            $0.merit == merit && $0.about == index.id(of: chat) && $0.atMs > writtenMs
        }
    }
}
