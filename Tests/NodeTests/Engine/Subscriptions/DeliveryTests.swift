import CRDT
import Testing

@testable import Engine
@testable import Gossip
@testable import JSON

/// A log with this number of entries.
private func log(of count: Int) -> ReplicatedLog {
    var log = ReplicatedLog(me: ReplicaID(1), retention: .init(entries: 100))
    for number in 0..<count { _ = log.write(.busEvent, time: UInt64(number + 1) << 16, body: RawSpan()) }
    return log
}

private func text(_ bytes: some Collection<UInt8>) -> String { String(decoding: bytes, as: UTF8.self) }
private func at(_ milliseconds: UInt64) -> Instant { Instant(milliseconds: milliseconds) }

@Suite("The budget for delivery")
struct FanOutTests {
    @Test("stops at the first event beyond it, until the input ends")
    func stopping() {
        var fanOut = FanOut()
        let admitted = (5...8).map {
            fanOut.admit(eventAt: $0, bytes: 100, channels: 1, matchingSteps: FanOut.stepsPerInput / 2)
        }
        let (stoppedAt, again) = (fanOut.finishInput(), fanOut.finishInput())
        #expect(admitted == [true, true, false, false] && stoppedAt == 7 && again == nil && fanOut.steps == 0)
    }

    @Test("counts only the copies of an event after the first")
    func copies() {
        var fanOut = FanOut()
        _ = fanOut.admit(eventAt: 0, bytes: 1_280, channels: 1, matchingSteps: 0)
        #expect(fanOut.steps == 0)
        _ = fanOut.admit(eventAt: 1, bytes: 1_280, channels: 3, matchingSteps: 0)
        #expect(fanOut.steps == 24)
    }

    @Test("does not withdraw a subscriber's patterns from the peers, so that it keeps getting live events")
    func interests() throws {
        var (sessions, effects) = (Sessions(), [Effect]())
        sessions.open(SessionID(1), .webSocket, agent: nil, by: .node, into: &effects)
        try sessions.subscribe(
            SessionID(1), [Filter(scope: nil, topic: "tokens.>")], wantsCursors: false, resume: nil, into: &effects)
        #expect(sessions.takeInterestChanges().count == 1)
        sessions.leaveChannels(resuming: Resume(at: 2, in: log(of: 3), now: at(0)), into: &effects)
        #expect(!sessions.topicInterests.hasChanges && !sessions.replaying.isEmpty)
        sessions.close(SessionID(1), into: &effects)
        #expect(sessions.topicInterests.count == 0 && sessions.replaying.isEmpty)
    }

    @Test("turns the subscribers into resuming clients, and leaves other sessions alone")
    func resuming() {
        var (sessions, effects) = (Sessions(), [Effect]())
        sessions.open(SessionID(1), .webSocket, agent: nil, by: .node, into: &effects)
        sessions.open(SessionID(2), .eventStream, agent: nil, by: .node, into: &effects)
        let entries = log(of: 3)
        let resume = Resume(at: 2, in: entries, now: at(0))
        sessions.leaveChannels(resuming: resume, into: &effects)
        sessions.checkInvariants()
        #expect(sessions.resuming == [SessionID(1)] && sessions.isSilent)
        #expect(resume.covers(1, entries) && !resume.covers(2, entries))
    }
}

@Suite("The cursors of subscribers")
struct CursorTextTests {
    @Test("cover the entries through a position, also after the log has grown")
    func positions() {
        var cursors = Cursors()
        let before = cursors.text(through: 1, in: log(of: 2))
        let (earlier, latest) = (cursors.text(through: 1, in: log(of: 3)), cursors.text(through: 2, in: log(of: 3)))
        #expect(earlier == before && latest != before)
    }

    @Test("are due as heartbeats every 15 s, while a client needs them")
    func timer() {
        var cursors = Cursors()
        let due = [0, 14_999, 15_000, 15_001, 30_000].map { cursors.takeHeartbeat(now: at($0), areNeeded: true) }
        #expect(due == [false, false, true, false, true] && cursors.heartbeatDue == at(45_000))
        let isDue = cursors.takeHeartbeat(now: at(45_000), areNeeded: false)
        #expect(!isDue && cursors.heartbeatDue == nil)
    }

    @Test("are sent as heartbeats only to the channels that want them")
    func heartbeats() throws {
        var (sessions, cursors, output) = (Sessions(), Cursors(), Effects())
        var setup: [Effect] = []
        for number: UInt64 in [1, 2] {
            sessions.open(SessionID(number), .webSocket, agent: nil, by: .node, into: &setup)
        }
        try sessions.subscribe(SessionID(2), [.everySEMPEvent], wantsCursors: true, resume: nil, into: &setup)
        var reaction = Reaction(now: at(0), taking: &output)
        cursors.sendHeartbeats(to: sessions, log(of: 2), mark: 2, &reaction)
        reaction.finish(into: &output)
        guard output.list.count == 1, case .broadcast(let channel, let frame, mark: 2) = output.list[0] else {
            Issue.record("expected one broadcast: \(output.list)")
            return
        }
        let cursor = text(cursors.text(through: 1, in: log(of: 2)))
        #expect(channel == sessions[SessionID(2)]?.channel)
        #expect(text(output.bytes[frame]) == #"{"type":"cursor","cursor":"\#(cursor)"}"#)
    }
}

@Suite("Frames for subscribers")
struct SubscriberFrameTests {
    @Test("An event is framed once for each kind of channel")
    func broadcast() {
        var (out, cursors) = ([UInt8](), 0)
        func cursor() -> [UInt8] {
            cursors += 1
            return Array("c".utf8)
        }
        let event = Array(#"{"a":1}"#.utf8)
        var frames = BroadcastFrames()
        let kinds: [(Sessions.Form, Bool)] = [(.webSocket, false), (.webSocket, true), (.eventStream, true)]
        let ranges = (kinds + kinds).map {
            frames.frame(of: event.span.bytes, $0, wantsCursors: $1, cursor: cursor(), into: &out)
        }
        #expect(ranges[..<3] == ranges[3...] && cursors == 2)
        let expected = [
            #"{"type":"event","data":{"a":1}}"#, #"{"type":"event","data":{"a":1},"cursor":"c"}"#,
            "id: c\nevent: message\ndata: {\"a\":1}\n\n",
        ]
        #expect(ranges[..<3].map { text(out[$0]) } == expected)
    }

    @Test("A farewell names the cursor and the other nodes, in the form of its session")
    func farewell() {
        func frame(_ farewell: Farewell, _ form: Sessions.Form) -> String {
            var out: [UInt8] = []
            _ = EventFrame.append(message: farewell.type, form, ref: nil, name: nil, into: &out, farewell.appendFields)
            return text(out)
        }
        let drain = Farewell.drain(cursor: Array("c".utf8), nodes: ["a", "b"], hasOthers: true)
        let json = #"{"type":"drain","nodes":["a","b"],"cursor":"c"}"#
        #expect(frame(drain, .webSocket) == json)
        #expect(frame(drain, .eventStream) == "event: drain\ndata: \(json)\n\n")
        #expect(frame(.drain(cursor: [], nodes: [], hasOthers: true), .webSocket).contains("only on loopback"))
        #expect(frame(.overrun(cursor: []), .webSocket).hasPrefix(#"{"type":"overrun","message":"too slow"#))
    }
}
