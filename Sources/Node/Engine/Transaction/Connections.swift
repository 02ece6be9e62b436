import CRDT
import Gossip
import JSON

/// A service's access to the clients that are connected to `/ws` or to an event stream.
package struct Connections: ~Copyable, EngineView {
    let scope: Transaction.Scope

    // MARK: - Sessions

    /// The sessions at this node, and their subscriptions.
    package var sessions: Sessions { _read { yield engine.sessions } }

    /// The sessions at all nodes, and the groups that they consume. Changes are sent to the peers.
    package var presence: Presence {
        _read { yield engine.presence }
        _modify { yield &engine.presence }
    }

    /// The caller of a session with its current rights; `Caller.nobody` if the session has ended.
    package func caller(of session: SessionID) -> Caller { engine.sessions.currentCaller(of: session) }

    /// Sets the agent of a session. The caller's right to act as that agent is not checked here.
    package mutating func identify(_ session: SessionID, as agent: Name) {
        engine.sessions.identify(session, agent)
        engine.presence.identify(session, agent)
        // Choose the session's delivery channel again, because the chat messages that it may see depend on its agent.
        engine.sessions.setChannel(session, into: &reaction.effects)
        engine.kernel.notifications.occurrences.append(.opened(session, agent: agent))
    }

    /// Replaces the rights of a session. A consumer of a queue group is disconnected instead if its grants change.
    package mutating func change(_ session: SessionID, to caller: Caller) {
        _ = engine.change(session, to: caller, &reaction)
    }

    /// Ends a session with a WebSocket close code (RFC 6455, section 7.4.1).
    package mutating func end(_ session: SessionID, code: UInt16, _ reason: String) {
        engine.end(session, code: code, reason, &reaction)
    }

    /// Closes a connection that is not among `sessions`.
    package mutating func disconnect(_ session: SessionID, code: UInt16, _ reason: String) {
        reaction.effects.append(.close(session, code: code, reason: reason))
    }

    /// The last entry that this node has written; nil if there is none.
    package var lastWrite: EntryName? { engine.kernel.lastOwnEntry }

    /// Holds back the message that was just sent until a peer has this node's entries up to `entry`, or without one all
    /// that this node has applied.
    package mutating func holdConfirmation(
        to session: SessionID, of entry: EntryName? = nil, else failure: AckWaits.Confirmation.Failure
    ) { engine.acks.holdConfirmation(to: session, of: entry, else: failure, &engine.blobs, &engine.kernel, &reaction) }

    // MARK: - Opening and leaving

    /// Refuses new streams while the node leaves. `openStream` does so too; this is for a handler that writes first.
    package func checkOpen() throws(NodeError) {
        guard case .staying = engine.kernel.departure else {
            throw NodeError(.unavailable, "this node is leaving the cluster; connect to another node")
        }
    }

    /// Responds to the request with an event stream, and returns its session. The caller subscribes it.
    ///
    /// - Throws: 503 while the node leaves.
    package mutating func openStream(
        _ request: RequestID, _ form: Sessions.Form = .eventStream, agent: Name?
    ) throws(NodeError) -> SessionID {
        try checkOpen()
        let session = SessionID(request.rawValue)
        reaction.effects.append(.stream(request))
        engine.opened(session, form, agent: agent, &reaction)
        return session
    }

    /// Responds with a stream of the events that match a filter, starting now or at a cursor.
    package mutating func openStream(
        _ request: RequestID, of filter: Filter, cursor: String?, agent: Name?
    ) throws(NodeError) {
        try checkOpen()
        try Sessions.checkChatSubscription([filter], agent)
        var resume: Resume?
        if let cursor, case .seen(let seen) = try CursorRequest(cursor) {
            resume = try Replays.begin(seen, now: reaction.now, engine.history, &engine.kernel)
        }
        let session = try openStream(request, agent: agent)
        try engine.sessions.subscribe(session, [filter], wantsCursors: true, resume: resume, into: &reaction.effects)
        guard resume == nil else { return Replays.sendResumed(session, engine.sessions, &reaction) }
        // With this cursor the client can resume even if no event follows.
        let frame = EventFrame.append(
            cursor: engine.delivery.cursorText(of: session, engine.sessions, engine.kernel), .eventStream,
            into: &reaction.bytes)
        reaction.effects.append(.send(session, frame))
    }

    /// After `Occurrence.leaving`, keeps the clients connected until a time, within the engine's own limit. The node
    /// leaves when the times of all services have passed.
    package mutating func postponeLeaving(to due: Instant, for service: any ~Copyable.Type) {
        engine.kernel.departure.postpone(to: due, for: service)
    }

    // MARK: - Subscriptions

    /// Adds filters to a session, and sends `subscribed` if there is a `ref` or a cursor.
    package mutating func subscribe(
        _ session: SessionID, to filters: [Filter], cursor: CursorRequest, ref: [UInt8]?
    ) throws(NodeError) {
        try engine.delivery.subscribe(
            session, filters, cursor, ref: ref, &engine.sessions, engine.history, &engine.kernel, &reaction)
    }

    /// Ends the subscription to all SEMP events that a session has until it first subscribes.
    package mutating func endDefaultSubscription(of session: SessionID) throws(NodeError) {
        try engine.sessions.subscribe(session, [], wantsCursors: false, resume: nil, into: &reaction.effects)
    }

    /// Removes one filter of a session, or all of them.
    package mutating func unsubscribe(_ session: SessionID, from filter: Filter?) {
        engine.sessions.unsubscribe(session, filter, into: &reaction.effects)
    }

    // MARK: - Sending

    /// Sends `{"type": type, "ref": ref, …}`. `fields` appends further fields, each with a leading comma. On an event
    /// stream, the event name is `name`, or `type` by default.
    package mutating func send(
        _ type: StaticString, to session: SessionID, ref: [UInt8]? = nil, name: StaticString? = nil,
        _ fields: (inout [UInt8]) -> Void = { _ in }
    ) { engine.sessions.send(type, to: session, ref: ref, name: name, &reaction, fields) }

    /// Sends `{"type":"event",…,"data":…}` with an event, which the session must be allowed to read.
    /// `fields` appends further fields, each with a leading comma.
    package mutating func send(_ event: FoundEvent, to session: SessionID, _ fields: (inout [UInt8]) -> Void) {
        engine.sessions.send("event", to: session, ref: nil, name: "message", &reaction) { out in
            fields(&out)
            out.append(constant: ",\"data\":")
            _ = LogReader(scope: scope).read(event, for: engine.sessions.currentCaller(of: session)) {
                out.append(copying: $0)
            }
        }
    }

    /// A message in the output buffer. It is encoded once and can be sent to any number of clients.
    package struct Frame {
        let range: Range<Int>

        package var byteCount: Int { range.count }
    }

    /// Builds a frame in the output buffer. `build` may only append to it.
    package mutating func frame(_ build: (inout [UInt8], borrowing LogReader) -> Void) -> Frame {
        let start = reaction.bytes.count
        build(&reaction.bytes, LogReader(scope: scope))
        return Frame(range: start..<reaction.bytes.count)
    }

    package mutating func send(_ frame: Frame, to session: SessionID) {
        reaction.effects.append(.send(session, frame.range))
    }

    /// Sends a message for the subscription that the client knows by this number. See `Effect.message`.
    package mutating func send(_ frame: Frame, to session: SessionID, subscription: UInt32) {
        reaction.effects.append(.message(session, subscription: subscription, frame.range))
    }

    /// Sends the frame of the event at a position to all sessions of a channel.
    package mutating func broadcast(_ frame: Frame, on channel: ChannelID, position: Int) {
        reaction.effects.append(.broadcast(channel, frame.range, mark: UInt64(position) + 1))
    }

    /// Requests `Occurrence.emptied` for when all output for a session has left this process.
    package mutating func notifyWhenEmptied(_ session: SessionID) { reaction.effects.append(.notify(session)) }

    // MARK: - Private events, live (`Service.deliver`) and on `Occurrence.resuming`

    /// Whether live delivery in this input has stopped at or before a position. Clients then get the event by resuming.
    package func isDeliveryStopped(at position: Int) -> Bool {
        engine.delivery.fanOut.stoppedAt.map { $0 <= position } ?? false
    }

    /// Sends the JSON of the event at a position on some channels. Channels with the same form share a frame.
    package mutating func broadcast(privateEvent json: [UInt8], at position: Int, on channels: [ChannelID]) {
        var frames: [(form: Sessions.Form, wantsCursors: Bool, frame: Frame)] = []
        for channel in channels.sorted() {
            let subscription = engine.sessions.subscription(of: channel)
            let (form, wantsCursors) = (subscription.form, subscription.wantsCursors)
            if let known = frames.first(where: { $0.form == form && $0.wantsCursors == wantsCursors }) {
                broadcast(known.frame, on: channel, position: position)
                continue
            }
            let cursor =
                form != .webSocket || wantsCursors ? engine.delivery.cursorText(through: position, engine.kernel) : nil
            let new = frame { out, _ in
                let start = out.count
                EventFrame.open(form, cursor ?? [], into: &out)
                out += json
                EventFrame.close(form, from: start, cursor: cursor, into: &out)
            }
            frames.append((form, wantsCursors, new))
            broadcast(new, on: channel, position: position)
        }
    }

    /// Sends a resuming client more of the events that it has missed, until a private one needs the service.
    package mutating func nextMissed(_ session: SessionID) -> ResumeStep {
        engine.nextMissed(session, &reaction)
    }

    /// Adds the positions of private events to a client's replay.
    package mutating func add(missed positions: [Int], to session: SessionID) {
        guard !positions.isEmpty, var resume = engine.sessions[session]?.resume else { return }
        resume.positions = (resume.positions + positions).sorted()
        engine.sessions.setResume(session, resume)
    }

    /// Sends a private event to a resuming client. `event` appends its JSON.
    package mutating func sendMissed(to session: SessionID, _ event: (inout [UInt8]) -> Void) {
        guard let state = engine.sessions[session], var resume = state.resume else { return }
        let cursor = resume.cursorText(logs)
        let start = reaction.bytes.count
        EventFrame.open(state.form, cursor, into: &reaction.bytes)
        event(&reaction.bytes)
        EventFrame.close(state.form, from: start, cursor: state.wantsCursors ? cursor : nil, into: &reaction.bytes)
        engine.kernel.counters.replayed += 1
        resume.sentBytes += reaction.bytes.count - start
        engine.sessions.setResume(session, resume)
        reaction.effects.append(.send(session, start..<reaction.bytes.count))
    }

    /// Whether the cursor of a resuming client covers a position. True for a client that is not resuming.
    package func hasSeen(_ position: Int, _ session: SessionID) -> Bool {
        engine.sessions[session]?.resume?.covers(position, logs) ?? true
    }

    /// Whether a resuming client has seen another copy of an event, or was just sent one.
    package func hasSeenCopy(ofEventAt position: Int, _ session: SessionID) -> Bool {
        engine.sessions[session]?.resume.map { Replays.hasSeenCopy(ofEventAt: position, $0, engine.kernel) } ?? true
    }

    // MARK: - Waiting requests

    /// The requests that wait for their responses, in order.
    package var waitingCallers: [(id: RequestID, caller: Caller)] {
        engine.responses.deferrals.map { ($0.key, $0.value.caller) }.sorted { $0.id.rawValue < $1.id.rawValue }
    }

    /// Refuses a waiting request.
    package mutating func dismiss(_ id: RequestID, _ error: NodeError) {
        engine.kernel.refuse(id, error, &reaction)
        engine.responses.completeRefusal(id, &reaction)
        engine.kernel.notifications.occurrences.append(.abandoned(id))
    }
}

/// A long poll appears in presence as a session. Its id has the top bit set, then 23 random bits that differ for each
/// run of the node, and a counter. So a claim for a poll that has ended is never sent to a later one.
extension SessionID {
    package var run: UInt64 { rawValue >> 40 }

    /// The id for a service's next long poll, given that of its last one.
    package static func poll(after last: SessionID?, _ tx: inout Transaction) -> SessionID {
        if let last { return SessionID(last.rawValue + 1) }
        let random = Array(tx.newID().text.utf8)
        return SessionID((XXH64.hash(random.span.bytes) | 1 << 63) & ~(1 << 40 - 1))
    }
}

extension Connections {
    /// Counts a subscriber that a service serves itself, or with -1 its end. The service gets `Occurrence.liveEvent`.
    package func countSubscriber(to pattern: AddressPattern, times: Int) {
        engine.sessions.countSubscriber(to: pattern, times: times)
    }
}

extension Connections {
    /// Responds to a request whose handler has returned `.sent` without a response.
    package mutating func relay(_ id: RequestID, status: Int, headers: [(name: String, value: String)], body: [UInt8]) {
        engine.responses.forget(id)
        emit(id.rawValue, .response(status: UInt16(clamping: status), headers: headers), body)
    }

    /// Begins a chunked response to such a request. It is still dismissed if its caller's rights change.
    package mutating func beginRelay(_ id: RequestID, headers: [(name: String, value: String)]) {
        emit(id.rawValue, .head(headers))
    }

    package mutating func relay(_ id: RequestID, chunk: [UInt8]) { emit(id.rawValue, .chunk, chunk) }

    package mutating func endRelay(_ id: RequestID, isComplete: Bool) {
        engine.responses.forget(id)
        emit(id.rawValue, .end(isComplete: isComplete))
    }

    package mutating func send(binary message: [UInt8], to session: SessionID, waitsForDisk: Bool) {
        emit(session.rawValue, .message(waitsForDisk: waitsForDisk), message)
    }

    private func emit(_ connection: UInt64, _ kind: Relayed.Kind, _ bytes: [UInt8] = []) {
        reaction.effects.append(.relay(Relayed(connection: connection, kind: kind, bytes: bytes)))
    }
}
