import CRDT
import Gossip
import JSON

extension EventIntake {
    /// Refuses a client's event that poses as the request of a `ChatReview`, or replies to one without being a reviewer.
    ///
    /// The node that waits for the reply cannot check this, because the log does not record who is an operator.
    func checkIsNoForgedReview(_ draft: BusDraft, _ bytes: RawSpan, _ kernel: borrowing Kernel) throws(NodeError) {
        let id = JSONText.withCanonical(draft.topic, bytes) { ChatReview.request(ofReplyTopic: $0) }
        guard id != nil || ChatReview.isRequest(responseTopic: draft.responseTopic, bytes) else { return }
        let caller = kernel.currentRequest.caller
        if caller.isOperator, !caller.isNode { return }
        guard let id else {
            throw .invalid(
                field: "response_topic", "this topic is for the replies of a chat's processor; choose another")
        }
        guard let reviewers = reviewers(ofRequest: id, kernel) else {
            throw .conflict(
                "this node has no chat message \(id.text) to review; reply at the node from which you have received it")
        }
        guard reviewers.contains(JSONText.canonical(draft.source, bytes)) else {
            throw .forbidden(
                "\(JSONText.text(draft.source, bytes).shown) is not the processor of this chat; the chat's owner can "
                    + "name it in processor.agent_id")
        }
    }

    /// Nil if this node has no such request in memory.
    private func reviewers(ofRequest id: UUID, _ kernel: borrowing Kernel) -> [[UInt8]]? {
        for position in kernel.index.positions(withID: id) where kernel.holds(position) {
            let reviewers = kernel.readEvent(at: position) { json -> [[UInt8]]? in
                guard let view = EventView(json), ChatReview.isRequest(view, json) else { return nil }
                return ChatReview.reviewers(of: json)
            }
            if let reviewers { return reviewers }
        }
        return nil
    }
}
