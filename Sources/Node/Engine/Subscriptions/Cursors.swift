import CRDT
import Gossip

/// Encodes the cursors of subscribers, and sends them to idle ones as heartbeats.
///
/// A cursor is the version vector of the entries up to a log position, so a client can resume with it at any node
/// (`Resume`). Most clients are fully caught up and need the same cursor, which is therefore cached.
struct Cursors: Sendable {
    /// How often an idle client is sent its cursor. Otherwise a client whose filter rarely matches would fall behind
    /// retention, and proxies would close the silent connection.
    static let heartbeatMs: UInt64 = 15_000

    /// The cursor that covers all entries, and the log digest that it was made for.
    private var cached: (digest: UInt64, text: [UInt8]) = (0, [])
    /// Nil while no client needs heartbeats.
    private(set) var heartbeatDue: Instant?

    /// The cursor that covers all entries up to and including a position.
    mutating func text(through position: Int, in log: borrowing ReplicatedLog) -> [UInt8] {
        guard position + 1 < log.end else { return latest(in: log) }
        var text: [UInt8] = []
        CompactVector.encode(log.seen(through: position), into: &text)
        return text
    }

    /// The cursor that covers all entries.
    private mutating func latest(in log: borrowing ReplicatedLog) -> [UInt8] {
        let digest = log.digest
        if cached.digest != digest || cached.text.isEmpty {
            cached.digest = digest
            cached.text.removeAll(keepingCapacity: true)
            CompactVector.encode(log.seen(through: log.end - 1), into: &cached.text)
        }
        return cached.text
    }

    /// Whether heartbeats are to be sent now. If so, it schedules the next ones. The timer runs only while `areNeeded`.
    mutating func takeHeartbeat(now: Instant, areNeeded: Bool) -> Bool {
        guard areNeeded else {
            heartbeatDue = nil
            return false
        }
        if let heartbeatDue, now < heartbeatDue { return false }
        // The first call only starts the timer.
        return exchange(&heartbeatDue, with: now.advanced(milliseconds: Self.heartbeatMs)) != nil
    }

    /// Sends all clients that want cursors their current one. `mark` is one past the last position that was delivered.
    mutating func sendHeartbeats(
        to sessions: borrowing Sessions, _ log: borrowing ReplicatedLog, mark: UInt64, _ reaction: inout Reaction
    ) {
        let cursor = latest(in: log)
        var frames: [Sessions.Form: Range<Int>] = [:]
        for channel in sessions.channelsWithCursors {
            let form = sessions.subscription(of: channel).form
            let frame = frames[form] ?? EventFrame.append(cursor: cursor, form, into: &reaction.bytes)
            frames[form] = frame
            reaction.effects.append(.broadcast(channel, frame, mark: mark))
        }
        // Resuming sessions are on no channel and need their own heartbeat. They can stay in that state for long if
        // their cursor is ahead of this node.
        for id in sessions.resuming.sorted() {
            guard let session = sessions[id], session.wantsCursors, let resume = session.resume, !resume.isWaiting
            else { continue }
            let frame = EventFrame.append(cursor: resume.cursorText(log), session.form, into: &reaction.bytes)
            reaction.effects.append(.send(id, frame))
        }
    }
}
