import CRDT
import Gossip
import JSON

/// The life cycle of sessions: connecting, subscribing and disconnecting. `Sessions` keeps their subscriptions, and
/// `Presence` reports them to the peers.
extension Engine {
    // MARK: - Connecting and disconnecting

    /// Registers a new connection to `/ws` or to an event stream, for the current caller.
    package mutating func opened(
        _ session: SessionID, _ form: Sessions.Form, agent: Name?, _ reaction: inout Reaction
    ) {
        let agent = agent ?? (kernel.currentRequest.caller.isOperator ? nil : kernel.currentRequest.caller.agent)
        sessions.open(session, form, agent: agent, by: kernel.currentRequest.caller, into: &reaction.effects)
        presence.open(session, agent: agent, isStream: form != .webSocket, nowMs: kernel.nowMs(reaction))
        kernel.notifications.occurrences.append(.opened(session, agent: agent))
    }

    /// Removes the session of a client that has disconnected. Does nothing if the session has already ended.
    package mutating func closed(_ session: SessionID, _ reaction: inout Reaction) {
        acks.remove(session)
        guard let state = sessions[session] else { return }
        kernel.notifications.occurrences.append(.closed(session, agent: state.agent))
        sessions.close(session, into: &reaction.effects)
        learning.endWatch(of: session)
        presence.close(session, now: reaction.now)
    }

    /// Cleans up after a request whose client has disconnected. If the request had just become a stream, that session
    /// is closed too.
    package mutating func abandoned(_ id: RequestID, _ reaction: inout Reaction) {
        clockWaits.remove(id)
        acks.remove(id)
        responses.forget(id)
        kernel.notifications.occurrences.append(.abandoned(id))
        closed(SessionID(id.rawValue), &reaction)
    }

    /// Continues sending to a session once all of its earlier output has left this process.
    package mutating func emptied(_ session: SessionID, _ reaction: inout Reaction) {
        guard sessions[session] != nil else { return }
        kernel.notifications.occurrences.append(.emptied(session))
        sessions.drained(session)
        learning.drained(session)
    }

    // MARK: - Ending sessions

    /// Disconnects a client that reads too slowly, after sending it the cursor to resume from.
    package mutating func overran(_ session: SessionID, mark: UInt64?, _ reaction: inout Reaction) {
        guard let state = sessions[session] else { return }
        kernel.notifications.occurrences.append(.overran(session))
        kernel.counters.overrun += 1
        guard state.form != .adapterStream else { return end(session, code: 1_006, "connect again", &reaction) }
        // Send a cursor only if it is reliable. It is not if the client has received nothing from its current channel,
        // because its progress is then unknown, or if retention has dropped the last position that it received.
        let isKnown = state.resume == nil && state.channel != nil && mark ?? 0 >= UInt64(kernel.cluster.log.start)
        let cursor = mark.map { isKnown ? delivery.cursorText(through: Int($0) - 1, kernel) : [] } ?? []
        sessions.overran(session, into: &reaction.effects)
        learning.endWatch(of: session)
        let farewell = Farewell.overrun(cursor: cursor)
        sessions.send(farewell.type, to: session, ref: nil, &reaction) { farewell.appendFields(to: &$0) }
        let hint = cursor.isEmpty || cursor.count > 64 ? "" : "; resume from \(String(decoding: cursor, as: UTF8.self))"
        reaction.effects.append(.close(session, code: 1_013, reason: "too slow\(hint)"))
    }

    /// Closes a session from the server side.
    package mutating func end(_ session: SessionID, code: UInt16, _ reason: String, _ reaction: inout Reaction) {
        reaction.effects.append(.close(session, code: code, reason: reason))
        closed(session, &reaction)
    }

    /// Disconnects all subscribers, because this node has merged a peer's state in place of entries that it cannot
    /// deliver. Those that resume from a cursor, here or elsewhere, are notified of any gaps.
    ///
    /// A cursor must not move past the gap, so those sessions end at once. The others end with this input, after the
    /// requests that the merge has postponed.
    mutating func disconnectReaders(_ reaction: inout Reaction) {
        for id in sessions.ids {
            guard let session = sessions[id] else { continue }
            if session.wantsCursors {
                end(id, code: 1_012, "\(Self.caughtUp); resume from the last cursor", &reaction)
            } else if session.channel != nil || session.resume != nil || learning.signals.feed.isWatching(id) {
                delivery.noteGap(of: id)
            }
        }
        kernel.note(.eventsSkipped)
    }

    private mutating func disconnectReadersWithGaps(_ reaction: inout Reaction) {
        let reason = "\(Self.caughtUp), so you may have missed events; list them, and subscribe again"
        for id in delivery.takeReadersWithGaps() where sessions[id] != nil {
            end(id, code: 1_012, reason, &reaction)
        }
    }

    private static let caughtUp = "this node has caught up from a snapshot"

    mutating func endSessions(code: UInt16, reason: String, _ reaction: inout Reaction) {
        for session in sessions.ids {
            // Close an adapter's stream as a lost connection (code 1006). Client SDKs wait before reconnecting after
            // that, but reconnect in a tight loop after a clean end.
            let isSDK = sessions[session]?.form == .adapterStream
            end(session, code: isSDK ? 1_006 : code, reason, &reaction)
        }
    }

    /// Serves resuming clients round-robin, within the budget of this event loop iteration. Clients that subscribe to
    /// private events are left to the service that delivers those, which calls `nextMissed`.
    private mutating func advanceResumes(_ reaction: inout Reaction) {
        let slice = delivery.sliceForResumes(now: reaction.now, kernel.meter)
        for _ in 0..<sessions.readyToResume.count {
            guard !kernel.meter.isOver(slice) else {
                return delivery.continueSoon(now: reaction.now)
            }
            guard let session = sessions.nextToResume(), let state = sessions[session],
                let resume = state.resume, !resume.isWaiting
            else { continue }
            guard state.filters?.contains(where: \.kind.isForMembers) ?? false else {
                _ = nextMissed(session, &reaction)
                continue
            }
            // Charge the work budget with an estimate now, because the chat service performs this replay only after the
            // loop has ended.
            let events = kernel.index.end - resume.next
            kernel.meter.charge(steps: min(Meter.backgroundStepsPerTurn, events * (64 + (state.filters?.count ?? 0))))
            kernel.notifications.occurrences.append(.resuming(session))
        }
    }

    /// See `Replays.nextStep`.
    mutating func nextMissed(_ session: SessionID, _ reaction: inout Reaction) -> ResumeStep {
        if let step = Replays.nextStep(session, delivery, &sessions, retained, &history, &kernel, &reaction) {
            return step
        }
        let reason =
            "this cursor needs entries of an absent member; resume at another node, or run `hypha member remove`"
        end(session, code: 1_012, reason, &reaction)
        return .done
    }

    private mutating func sendSignals(_ reaction: inout Reaction) {
        while let slow = learning.sendSignals(to: sessions, kernel, &reaction) { overran(slow, mark: nil, &reaction) }
        if learning.signals.feed.hasWork { delivery.continueSoon(now: reaction.now) }
    }

    /// Changes the rights of a session. Returns false if the session has to end instead: a queue group selects the
    /// events for a consumer when it joins, so a consumer must reconnect if its grants change.
    package mutating func change(_ session: SessionID, to caller: Caller, _ reaction: inout Reaction) -> Bool {
        let isConsumer = presence.mine[session]?.groups.isEmpty == false
        guard !isConsumer || sessions[session]?.caller.grants == caller.grants else {
            end(session, code: 1_012, "your grants have changed; connect again", &reaction)
            return false
        }
        sessions.setCaller(session, caller, into: &reaction.effects)
        return true
    }

    /// Resumes lagging sessions, and sends signal updates and heartbeats. All applied events must have been delivered
    /// before this call.
    package mutating func advanceSessions(_ reaction: inout Reaction) {
        delivery.beginRound()
        if !delivery.fanOut.readersWithGaps.isEmpty { disconnectReadersWithGaps(&reaction) }
        if delivery.fanOut.steps > 0 { delivery.finishDelivery(&sessions, &kernel, &reaction) }
        if !sessions.readyToResume.isEmpty { advanceResumes(&reaction) }
        if learning.signals.feed.hasWork { sendSignals(&reaction) }
        delivery.sendHeartbeats(to: sessions, kernel, &reaction)
    }
}
