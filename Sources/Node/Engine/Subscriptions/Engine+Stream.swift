import CRDT
import Gossip
import JSON

/// `GET /api/stream`: events as Server-Sent Events.
extension Engine {
    /// Answers with a stream of the events that a filter wants: from now on, or from `cursor` on.
    package mutating func openStream(
        _ request: RequestID, _ filter: Filter, cursor: String?, agent: Name?, _ reaction: inout Reaction
    ) throws(NodeError) {
        try checkOpen()
        try checkMayListen([filter], agent)
        var resume: Resume?
        if let cursor, case .seen(let seen) = try CursorRequest(cursor) {
            resume = try begin(seen, now: reaction.now)
        }
        let session = SessionID(request.rawValue)
        reaction.effects.append(.stream(request))
        opened(session, .eventStream, agent: agent, &reaction)
        try sessions.subscribe(
            session, [filter], wantsCursors: true, resume: resume, into: &reaction.effects)
        guard resume == nil else { return sendResumed(session, &reaction) }
        // From here on the client can resume, even if nothing comes.
        let frame = EventFrame.append(cursor: cursorText(of: session), .eventStream, into: &reaction.bytes)
        reaction.effects.append(.send(session, frame))
    }

    /// Refuses streams while the node leaves.
    package func checkOpen() throws(NodeError) {
        guard !isLeaving, leaveDue == nil else {
            throw NodeError(status: 503, message: "this node is leaving the cluster; connect to another node")
        }
    }
}
