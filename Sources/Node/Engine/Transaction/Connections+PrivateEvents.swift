import Gossip
import JSON

/// For services that decide who sees an event of a private kind, live (`Service.deliver`) and on `Occurrence.resuming`.
extension Connections {
    /// Whether live delivery in this input has stopped at or before a position. Clients then get the event by resuming.
    package func isDeliveryStopped(at position: Int) -> Bool { engine.isDeliveryStopped(at: position) }

    /// Sends the JSON of the event at a position on some channels. Channels with the same form share a frame.
    package mutating func broadcast(privateEvent json: [UInt8], at position: Int, on channels: [ChannelID]) {
        var frames: [Sessions.Subscription: Frame] = [:]
        for channel in channels.sorted() {
            var form = engine.sessions.subscription(of: channel)
            (form.filters, form.agent, form.grants) = ([], nil, nil)
            if frames[form] == nil {
                let cursor = form.form != .webSocket || form.wantsCursors ? engine.cursorText(through: position) : nil
                frames[form] = frame { out, _ in
                    let start = out.count
                    EventFrame.open(form.form, cursor ?? [], into: &out)
                    out += json
                    EventFrame.close(form.form, from: start, cursor: cursor, into: &out)
                }
            }
            if let frame = frames[form] { broadcast(frame, on: channel, position: position) }
        }
    }

    /// Sends a resuming client more of the events that it has missed, until a private one needs the service.
    package mutating func nextMissed(_ session: SessionID) -> Engine.ResumeStep {
        engine.nextMissed(session, &reaction)
    }

    /// Adds private events to those that a resuming client is offered next.
    package mutating func add(missed positions: [Int], to session: SessionID) {
        engine.add(missed: positions, to: session)
    }

    /// Sends a private event to a resuming client. `event` appends its JSON.
    package mutating func sendMissed(to session: SessionID, _ event: (inout [UInt8]) -> Void) {
        engine.sendMissed(to: session, &reaction, event)
    }

    /// Whether the cursor of a resuming client covers a position. True for a client that is not resuming.
    package func hasSeen(_ position: Int, _ session: SessionID) -> Bool {
        engine.sessions[session]?.resume?.covers(position, engine.cluster.log) ?? true
    }

    /// Whether a resuming client has seen another copy of an event, or was just sent one.
    package func hasSeen(copyOf id: UUID, besides position: Int, _ session: SessionID) -> Bool {
        engine.sessions[session]?.resume.map { engine.isKnown(id, besides: position, $0) } ?? true
    }
}
