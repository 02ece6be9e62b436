import CRDT
import Gossip
import JSON

extension Delivery {
    mutating func subscribe(
        _ session: SessionID, _ filters: [Filter], _ cursor: CursorRequest, ref: [UInt8]?, _ sessions: inout Sessions,
        _ history: History, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) throws(NodeError) {
        try Sessions.checkChatSubscription(filters, sessions[session]?.agent)
        // Refuse cursors while this node catches up. Events that arrive as part of a snapshot are not delivered to
        // subscribers, so the client's cursor would silently skip them.
        guard cursor == .none || kernel.allows(.read) else { throw .catchingUp }
        var resume: Resume?
        if case .seen(let seen) = cursor {
            try sessions.checkMayResume(session)
            resume = try Replays.begin(seen, now: reaction.now, history, &kernel)
        }
        kernel.meter.charge(steps: sessions.steps(toSubscribe: session, to: filters))
        try sessions.subscribe(
            session, filters, wantsCursors: cursor != .none, resume: resume, into: &reaction.effects)
        // Send `resumed` first. It lists the events that can no longer be replayed, and the client must learn of them
        // before it receives a cursor that skips them.
        if resume != nil { Replays.sendResumed(session, sessions, &reaction) }
        guard ref != nil || cursor != .none else { return }
        let text = cursor == .none ? [] : cursorText(of: session, sessions, kernel)
        sessions.send("subscribed", to: session, ref: ref, &reaction) { out in
            if !text.isEmpty { EventFrame.append(cursorField: text, into: &out) }
        }
    }

    /// Sends every client its cursor and the addresses of other nodes, before this node leaves.
    mutating func sendFarewells(to sessions: Sessions, _ kernel: borrowing Kernel, _ reaction: inout Reaction) {
        let others = kernel.cluster.membership.members.filter {
            $0.state == .alive && $0.replica != kernel.settings.replica
        }
        let (nodes, hasOthers) = (others.compactMap(\.url), !others.isEmpty)
        for session in sessions.ids {
            // A subscription may still be on its way, with an older cursor that the client must keep.
            let cursor = sessions[session]?.filters?.isEmpty == false ? cursorText(of: session, sessions, kernel) : []
            let farewell = Farewell.drain(cursor: cursor, nodes: nodes, hasOthers: hasOthers)
            // Take the session off its broadcast channel first. Otherwise the `drain` message could overtake events
            // that are still queued there, although its cursor already covers them.
            reaction.effects.append(.setChannel(session, nil))
            sessions.send(farewell.type, to: session, ref: nil, &reaction) { farewell.appendFields(to: &$0) }
        }
    }
}
