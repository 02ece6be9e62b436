import CRDT
import Gossip
import JSON

/// Sends new events to the subscribers that are up to date, and keeps their cursors.
struct Delivery: Sendable {
    private(set) var cursors = Cursors()

    private(set) var fanOut = FanOut()

    /// Sends a newly applied event to the matching subscribers. Events of private kinds are delivered by services.
    mutating func deliver(
        _ event: EventView, _ json: RawSpan, at position: Int, _ sessions: Sessions, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) {
        guard fanOut.stoppedAt == nil else { return }
        var channels = exchange(&fanOut.channels, with: [])
        let (steps, isReview) = findChannels(for: event, json, at: position, into: &channels, sessions, kernel)
        if fanOut.admit(eventAt: position, bytes: json.byteCount, channels: channels.count, matchingSteps: steps),
            !channels.isEmpty
        {
            if isReview {
                send(review: event, json, at: position, on: channels, sessions, &kernel, &reaction)
            } else {
                broadcast(json, at: position, on: channels, sessions, &kernel, &reaction)
            }
        }
        // For the usual one or two elements, this is much faster than `removeAll`.
        while !channels.isEmpty { channels.removeLast() }
        fanOut.channels = channels
    }

    /// Delivers an event of a live topic that this node has accepted, and sends it to the peers that have a subscriber.
    mutating func pass(
        live event: EventView, _ json: RawSpan, mayRepeat: Bool, _ sessions: inout Sessions, _ live: inout LiveTopics,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard live.accept(event, json, mayRepeat: mayRepeat) else { return }
        deliver(live: event, json, isOwn: true, &sessions, &live, &kernel, &reaction)
        live.send(event, json, &kernel, &reaction)
    }

    mutating func receive(
        liveEvent bytes: RawSpan, from peer: ReplicaID, _ sessions: inout Sessions, _ live: inout LiveTopics,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    )
        throws(DecodeError)
    {
        var cursor = ByteCursor(bytes)
        let number = try cursor.varint(bytes)
        let json = bytes.extracting(last: cursor.remaining)
        guard let event = EventView(json), event.kind == .bus else { throw .badValue(field: "event") }
        kernel.trafficBytes &+= json.byteCount
        guard live.receive(EventKey(event, json), number: number, from: peer) else { return }
        deliver(live: event, json, isOwn: false, &sessions, &live, &kernel, &reaction)
    }

    /// Its frames have the cursor of the last stored event that the channels have got.
    private mutating func deliver(
        live event: EventView, _ json: RawSpan, isOwn: Bool, _ sessions: inout Sessions, _ live: inout LiveTopics,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        if kernel.notifications.followed.contains(.bus) {
            kernel.note(.liveEvent(json.array, id: event.id, isOwn: isOwn))
        }
        if !sessions.replaying.isEmpty {
            deliverToReplayingSessions(live: event, json, &sessions, &live, &kernel, &reaction)
        }
        var channels: [ChannelID] = []
        let (steps, isReview) = findChannels(for: event, json, at: nil, into: &channels, sessions, kernel)
        guard !channels.isEmpty, !isReview else { return }
        guard fanOut.admitLiveEvent(bytes: json.byteCount, channels: channels.count, matchingSteps: steps) else {
            return live.countDropped(channels.count)
        }
        broadcast(json, at: (fanOut.stoppedAt ?? kernel.index.end) - 1, on: channels, sessions, &kernel, &reaction)
    }

    private mutating func deliverToReplayingSessions(
        live event: EventView, _ json: RawSpan, _ sessions: inout Sessions, _ live: inout LiveTopics,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        let (ids, steps) = sessions.replaying.sessions(for: event, json)
        guard !ids.isEmpty else { return }
        guard fanOut.admitLiveEvent(bytes: json.byteCount, channels: ids.count, matchingSteps: steps) else {
            return live.countDropped(ids.count)
        }
        for id in ids {
            guard let session = sessions[id], let resume = session.resume,
                kernel.mayRead(event, json, for: session.caller)
            else { continue }
            guard resume.sentBytes < LiveTopics.maximumUnreadBytes else {
                live.countDropped(1)
                continue
            }
            // Each session has a cursor of its own, so they share no frame.
            var frames = BroadcastFrames()
            let frame = frames.frame(
                of: json, session.form, wantsCursors: session.wantsCursors,
                cursor: resume.cursorText(kernel.cluster.log),
                into: &reaction.bytes)
            reaction.effects.append(.send(id, frame))
            sessions.noteSent(bytes: frame.count, to: id)
            kernel.counters.delivered += 1
        }
    }

    /// Finds the channels that match an event and may read it, and returns the cost in steps. Within a mutating method,
    /// the compiler would copy `sessions` and `index` for each event.
    ///
    /// For a `ChatReview`, it finds all channels that match, because the sessions of one channel act as different agents.
    @inline(never) private func findChannels(
        for event: EventView, _ json: RawSpan, at position: Int?, into channels: inout [ChannelID],
        _ sessions: Sessions, _ kernel: borrowing Kernel
    ) -> (steps: Int, isReview: Bool) {
        if let position, kernel.index.isDeleted(position) { return (0, false) }
        var steps = sessions.channels(for: event, json, into: &channels)
        if !channels.isEmpty, event.isChatReview(json) { return (steps + sessions.count / 16, true) }
        guard sessions.restrictedChannels > 0 else { return (steps, false) }
        channels.removeAll { channel in
            guard let grants = sessions.grants(of: channel) else { return false }
            steps += 2 + grants.all.count / 8
            return !kernel.mayRead(event, json, with: grants, as: sessions.subscription(of: channel).names)
        }
        return (steps, false)
    }

    @inline(__always) private mutating func broadcast(
        _ json: RawSpan, at position: Int, on channels: [ChannelID], _ sessions: Sessions, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) {
        var frames = BroadcastFrames()
        for channel in channels {
            let (form, wantsCursors) = sessions.framing(of: channel)
            let frame = frames.frame(
                of: json, form, wantsCursors: wantsCursors, cursor: cursorText(through: position, kernel),
                into: &reaction.bytes
            )
            reaction.effects.append(.broadcast(channel, frame, mark: UInt64(position + 1)))
        }
        kernel.counters.delivered += channels.count
    }

    /// Sends a `ChatReview` to those sessions of the channels that may read it.
    private mutating func send(
        review event: EventView, _ json: RawSpan, at position: Int, on channels: [ChannelID], _ sessions: Sessions,
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        let reviewers = ChatReview.reviewers(of: json)
        let readers = sessions.ids(on: Set(channels)) { caller in
            // The first test spares parsing the event for most sessions.
            caller.grants?.allowsActing(asAnyOf: reviewers) ?? true && kernel.mayRead(event, json, for: caller)
        }
        var frames = BroadcastFrames()
        for id in readers {
            guard let session = sessions[id] else { continue }
            let frame = frames.frame(
                of: json, session.form, wantsCursors: session.wantsCursors,
                cursor: cursorText(through: position, kernel),
                into: &reaction.bytes)
            reaction.effects.append(.send(id, frame))
        }
        kernel.counters.delivered += readers.count
    }

    /// Ends the delivery of an input. If it has stopped, the subscribers become resuming clients.
    mutating func finishDelivery(_ sessions: inout Sessions, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        guard let position = fanOut.finishInput() else { return }
        kernel.counters.deferredDeliveries += 1
        sessions.leaveChannels(
            resuming: Resume(at: position, in: kernel.cluster.log, now: reaction.now), into: &reaction.effects)
    }

    /// The cursor that covers all entries up to and including a position.
    @inline(never) mutating func cursorText(through position: Int, _ kernel: borrowing Kernel) -> [UInt8] {
        cursors.text(through: position, in: kernel.cluster.log)
    }

    /// The cursor of a session: the position of live delivery, or for a resuming session the last event sent to it.
    mutating func cursorText(of session: SessionID, _ sessions: Sessions, _ kernel: borrowing Kernel) -> [UInt8] {
        if let resume = sessions[session]?.resume { return resume.cursorText(kernel.cluster.log) }
        return cursorText(through: (fanOut.stoppedAt ?? kernel.cluster.log.end) - 1, kernel)
    }

    // MARK: - Pacing

    /// Begins the work on sessions that follows each input.
    mutating func beginRound() { fanOut.wake = nil }

    /// Asks for another round, because the budget of this event loop iteration is used up.
    mutating func continueSoon(now: Instant) { fanOut.wake = now.advanced(milliseconds: 1) }

    /// The budget for resuming clients, which all inputs of an event loop iteration share.
    mutating func sliceForResumes(now: Instant, _ meter: Meter) -> Meter.Slice {
        if fanOut.resuming.turn != now { fanOut.resuming = (now, meter.slice()) }
        return fanOut.resuming.slice
    }

    mutating func noteGap(of session: SessionID) { fanOut.readersWithGaps.append(session) }

    mutating func takeReadersWithGaps() -> [SessionID] { exchange(&fanOut.readersWithGaps, with: []) }

    /// Sends the sessions their cursors, if that is due.
    mutating func sendHeartbeats(to sessions: Sessions, _ kernel: borrowing Kernel, _ reaction: inout Reaction) {
        guard cursors.takeHeartbeat(now: reaction.now, areNeeded: sessions.needsHeartbeat) else { return }
        cursors.sendHeartbeats(to: sessions, kernel.cluster.log, mark: UInt64(kernel.index.end), &reaction)
    }
}
