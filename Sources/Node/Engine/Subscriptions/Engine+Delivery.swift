import CRDT
import Gossip
import JSON

/// Live delivery of events from the log to subscribers.
extension Engine {
    /// Sends a newly applied event to the matching subscribers. Events of private kinds are delivered by services.
    mutating func deliver(_ event: EventView, _ json: RawSpan, at position: Int, _ reaction: inout Reaction) {
        guard fanOut.stoppedAt == nil else { return }
        var channels = exchange(&fanOut.channels, with: [])
        let (steps, isReview) = findChannels(for: event, json, at: position, into: &channels)
        if fanOut.admit(eventAt: position, bytes: json.byteCount, channels: channels.count, matchingSteps: steps),
            !channels.isEmpty
        {
            if isReview {
                send(review: event, json, at: position, on: channels, &reaction)
            } else {
                broadcast(json, at: position, on: channels, &reaction)
            }
        }
        // For the usual one or two elements, this is much faster than `removeAll`.
        while !channels.isEmpty { channels.removeLast() }
        fanOut.channels = channels
    }

    /// Finds the channels that match an event and may read it, and returns the cost in steps. Within a mutating method,
    /// the compiler would copy `sessions` and `index` for each event.
    ///
    /// For a `ChatReview`, it finds all channels that match, because the sessions of one channel act as different agents.
    @inline(never) private func findChannels(
        for event: EventView, _ json: RawSpan, at position: Int, into channels: inout [ChannelID]
    ) -> (steps: Int, isReview: Bool) {
        guard !index.isDeleted(position) else { return (0, false) }
        var steps = sessions.channels(for: event, json, into: &channels)
        if !channels.isEmpty, event.isChatReview(json) { return (steps + sessions.count / 16, true) }
        guard sessions.restrictedChannels > 0 else { return (steps, false) }
        channels.removeAll { channel in
            guard let grants = sessions.grants(of: channel) else { return false }
            steps += 2 + grants.all.count / 8
            return !mayRead(event, json, with: grants)
        }
        return (steps, false)
    }

    @inline(__always) private mutating func broadcast(
        _ json: RawSpan, at position: Int, on channels: [ChannelID], _ reaction: inout Reaction
    ) {
        var frames = BroadcastFrames()
        for channel in channels {
            let (form, wantsCursors) = sessions.framing(of: channel)
            let frame = frames.frame(
                of: json, form, wantsCursors: wantsCursors, cursor: cursorText(through: position), into: &reaction.bytes
            )
            reaction.effects.append(.broadcast(channel, frame, mark: UInt64(position) + 1))
        }
        counters.delivered += channels.count
    }

    /// Sends a `ChatReview` to those sessions of the channels that may read it.
    private mutating func send(
        review event: EventView, _ json: RawSpan, at position: Int, on channels: [ChannelID], _ reaction: inout Reaction
    ) {
        let reviewers = ChatReview.reviewers(of: json)
        let readers = sessions.ids(on: Set(channels)) { caller in
            // The first test spares parsing the event for most sessions.
            caller.grants?.allowsActing(asAnyOf: reviewers) ?? true && mayRead(event, json, for: caller)
        }
        var frames = BroadcastFrames()
        for id in readers {
            guard let session = sessions[id] else { continue }
            let frame = frames.frame(
                of: json, session.form, wantsCursors: session.wantsCursors, cursor: cursorText(through: position),
                into: &reaction.bytes)
            reaction.effects.append(.send(id, frame))
        }
        counters.delivered += readers.count
    }

    /// Ends the delivery of an input. If it has stopped, the subscribers become resuming clients.
    mutating func finishDelivery(_ reaction: inout Reaction) {
        guard let position = fanOut.finishInput() else { return }
        counters.deferredDeliveries += 1
        sessions.leaveChannels(
            resuming: Resume(at: position, in: cluster.log, now: reaction.now), into: &reaction.effects)
    }

    /// The cursor that covers all entries up to and including a position.
    @inline(never) mutating func cursorText(through position: Int) -> [UInt8] {
        cursors.text(through: position, in: cluster.log)
    }

    /// The cursor of a session: the position of live delivery, or for a resuming session the last event sent to it.
    mutating func cursorText(of session: SessionID) -> [UInt8] {
        if let resume = sessions[session]?.resume { return resume.cursorText(cluster.log) }
        return cursorText(through: (fanOut.stoppedAt ?? cluster.log.end) - 1)
    }
}
