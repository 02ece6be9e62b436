import CRDT
import Gossip
import JSON

/// Live delivery of events from the log to subscribers.
extension Engine {
    /// Sends a newly applied event to the matching subscribers. Events of private kinds are delivered by services.
    mutating func deliver(_ event: AppliedEvent, _ reaction: inout Reaction) {
        guard fanOut.stoppedAt == nil, holds(event.position) else { return }
        var channels: [ChannelID] = []
        swap(&channels, &fanOut.channels)
        let (steps, isReview) = findChannels(for: event, into: &channels)
        let bytes = Int(cluster.log.record(at: event.position).length)
        if fanOut.admit(eventAt: event.position, bytes: bytes, channels: channels.count, matchingSteps: steps),
            !channels.isEmpty
        {
            if isReview {
                send(review: event, on: channels, &reaction)
            } else {
                broadcast(event.position, on: channels, &reaction)
            }
        }
        channels.removeAll(keepingCapacity: true)
        swap(&channels, &fanOut.channels)
    }

    /// Finds the channels that match an event and may read it, and returns the cost in steps. Within a mutating method,
    /// the compiler would copy `sessions` for each event.
    ///
    /// For a `ChatReview`, it finds all channels that match, because the sessions of one channel act as different agents.
    @inline(never) private func findChannels(
        for event: AppliedEvent, into channels: inout [ChannelID]
    ) -> (steps: Int, isReview: Bool) {
        readEvent(at: event.position) { json in
            var steps = sessions.channels(for: event.view, json, into: &channels)
            if !channels.isEmpty, event.view.isChatReview(json) { return (steps + sessions.count / 16, true) }
            guard sessions.restrictedChannels > 0 else { return (steps, false) }
            channels.removeAll { channel in
                guard let grants = sessions.subscription(of: channel).grants else { return false }
                steps += 2 + grants.all.count / 8
                return !mayRead(event.view, json, with: grants)
            }
            return (steps, false)
        }
    }

    private mutating func broadcast(_ position: Int, on channels: [ChannelID], _ reaction: inout Reaction) {
        var frames = readEvent(at: position) { BroadcastFrames($0, into: &reaction.bytes) }
        for channel in channels {
            let subscription = sessions.subscription(of: channel)
            let frame = frames.frame(
                subscription.form, wantsCursors: subscription.wantsCursors,
                cursor: cursorText(through: position), into: &reaction.bytes)
            reaction.effects.append(.broadcast(channel, frame, mark: UInt64(position) + 1))
        }
        counters.delivered += channels.count
    }

    /// Sends a `ChatReview` to those sessions of the channels that may read it.
    private mutating func send(review event: AppliedEvent, on channels: [ChannelID], _ reaction: inout Reaction) {
        let readers = readEvent(at: event.position) { json in
            let reviewers = ChatReview.reviewers(of: json)
            return sessions.ids(on: Set(channels)) { caller in
                // The first test spares parsing the event for most sessions.
                caller.grants?.allowsActing(asAnyOf: reviewers) ?? true && mayRead(event.view, json, for: caller)
            }
        }
        var frames = readEvent(at: event.position) { BroadcastFrames($0, into: &reaction.bytes) }
        for id in readers {
            guard let session = sessions[id] else { continue }
            let frame = frames.frame(
                session.form, wantsCursors: session.wantsCursors, cursor: cursorText(through: event.position),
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
    mutating func cursorText(through position: Int) -> [UInt8] { cursors.text(through: position, in: cluster.log) }

    /// The cursor of a session: the position of live delivery, or for a resuming session the last event sent to it.
    mutating func cursorText(of session: SessionID) -> [UInt8] {
        if let resume = sessions[session]?.resume { return resume.cursorText(cluster.log) }
        return cursorText(through: (fanOut.stoppedAt ?? cluster.log.end) - 1)
    }
}
