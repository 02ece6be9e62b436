import CRDT
import Gossip
import JSON

/// Delivery of new events to subscribers.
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

    /// Delivers an event of a live topic that this node has accepted, and sends it to the peers that have a subscriber.
    mutating func pass(live event: EventView, _ json: RawSpan, mayRepeat: Bool, _ reaction: inout Reaction) {
        live.counters.accepted += 1
        // Only a client that has chosen the id can send the event again.
        guard !mayRepeat || live.isFirstCopy(EventKey(event, json)) else { return }
        deliver(live: event, json, isOwn: true, &reaction)
        var peers: [ReplicaID] = []
        let steps = live.interests.peers(for: json.extracting(event.address), into: &peers)
        meter.charge(steps: steps, bytes: json.byteCount * (1 + peers.count))
        if !peers.isEmpty { pace.noteTraffic(bytes: json.byteCount) }
        let number = live.nextNumber()
        for peer in peers {
            let isSent =
                cluster.unsentBytes(to: peer) < LiveTopics.maximumUnsentBytes
                && send(.liveEvent, to: peer, &reaction) { out in
                    out.append(varint: number)
                    out.append(copying: json)
                }
            if isSent { live.counters.sent += 1 } else { live.counters.dropped += 1 }
        }
    }

    mutating func receive(liveEvent bytes: RawSpan, from peer: ReplicaID, _ reaction: inout Reaction)
        throws(DecodeError)
    {
        var cursor = ByteCursor(bytes)
        let number = try cursor.varint(bytes)
        let json = bytes.extracting(last: cursor.remaining)
        guard let event = EventView(json), event.kind == .bus else { throw .badValue(field: "event") }
        live.counters.received += 1
        pace.noteTraffic(bytes: json.byteCount)
        guard live.isInOrder(number, from: peer), live.isFirstCopy(EventKey(event, json)) else { return }
        deliver(live: event, json, isOwn: false, &reaction)
    }

    /// Its frames have the cursor of the last stored event that the channels have got.
    private mutating func deliver(live event: EventView, _ json: RawSpan, isOwn: Bool, _ reaction: inout Reaction) {
        if notifications.followed.contains(.bus) { note(.liveEvent(json.array, id: event.id, isOwn: isOwn)) }
        if !sessions.replaying.isEmpty { deliverToReplayingSessions(live: event, json, &reaction) }
        var channels: [ChannelID] = []
        let (steps, isReview) = findChannels(for: event, json, at: nil, into: &channels)
        guard !channels.isEmpty, !isReview else { return }
        guard fanOut.admitLiveEvent(bytes: json.byteCount, channels: channels.count, matchingSteps: steps) else {
            return live.counters.dropped += channels.count
        }
        broadcast(json, at: (fanOut.stoppedAt ?? index.end) - 1, on: channels, &reaction)
    }

    private mutating func deliverToReplayingSessions(live event: EventView, _ json: RawSpan, _ reaction: inout Reaction)
    {
        let (ids, steps) = sessions.replaying.sessions(for: event, json)
        guard !ids.isEmpty else { return }
        guard fanOut.admitLiveEvent(bytes: json.byteCount, channels: ids.count, matchingSteps: steps) else {
            return live.counters.dropped += ids.count
        }
        for id in ids {
            guard let session = sessions[id], let resume = session.resume, mayRead(event, json, for: session.caller)
            else { continue }
            guard resume.sentBytes < LiveTopics.maximumUnreadBytes else {
                live.counters.dropped += 1
                continue
            }
            // Each session has a cursor of its own, so they share no frame.
            var frames = BroadcastFrames()
            let frame = frames.frame(
                of: json, session.form, wantsCursors: session.wantsCursors, cursor: resume.cursorText(cluster.log),
                into: &reaction.bytes)
            reaction.effects.append(.send(id, frame))
            sessions.noteSent(bytes: frame.count, to: id)
            counters.delivered += 1
        }
    }

    /// Finds the channels that match an event and may read it, and returns the cost in steps. Within a mutating method,
    /// the compiler would copy `sessions` and `index` for each event.
    ///
    /// For a `ChatReview`, it finds all channels that match, because the sessions of one channel act as different agents.
    @inline(never) private func findChannels(
        for event: EventView, _ json: RawSpan, at position: Int?, into channels: inout [ChannelID]
    ) -> (steps: Int, isReview: Bool) {
        if let position, index.isDeleted(position) { return (0, false) }
        var steps = sessions.channels(for: event, json, into: &channels)
        if !channels.isEmpty, event.isChatReview(json) { return (steps + sessions.count / 16, true) }
        guard sessions.restrictedChannels > 0 else { return (steps, false) }
        channels.removeAll { channel in
            guard let grants = sessions.grants(of: channel) else { return false }
            steps += 2 + grants.all.count / 8
            return !mayRead(event, json, with: grants, as: sessions.subscription(of: channel).names)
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
            reaction.effects.append(.broadcast(channel, frame, mark: UInt64(position + 1)))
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
