import CRDT
import Engine
import JSON

/// The HTTP requests that wait for a turn at this node. Each has a session in `Presence`, like a long poll for tasks, so
/// its agent is present at every node that this one can reach.
struct TurnPolls: Sendable {
    private var sessions: [RequestID: Set<SessionID>] = [:]
    private var last: SessionID?

    /// Opens a session for the current request. Nil for a command, which has its socket.
    mutating func open(for agent: Name, _ tx: inout Transaction) -> SessionID? {
        guard let request = tx.call.request else { return nil }
        let (session, nowMs) = (SessionID.poll(after: last, &tx), tx.nowMs)
        last = session
        sessions[request, default: []].insert(session)
        tx.clients.presence.open(session, agent: agent, isStream: true, nowMs: nowMs)
        return session
    }

    /// Closes a session of the current request.
    mutating func close(_ session: SessionID?, _ tx: inout Transaction) {
        if let session, let request = tx.call.request { close(session, of: request, &tx) }
    }

    mutating func abandon(_ request: RequestID, _ tx: inout Transaction) {
        for session in (sessions[request] ?? []).sorted() { close(session, of: request, &tx) }
    }

    private mutating func close(_ session: SessionID, of request: RequestID, _ tx: inout Transaction) {
        sessions[request]?.remove(session)
        if sessions[request]?.isEmpty == true { sessions[request] = nil }
        let now = tx.now
        tx.clients.presence.close(session, now: now)
    }
}
