import CRDT
import Engine
import Gossip
import JSON

/// Request and reply over the bus. A client publishes an event and waits for the first event that carries its correlation id
/// on the topic that it names for replies, whichever node accepts that event.
package struct Replies: Service {
    package typealias Request = RepliesRequest

    private var waits = ReplyWaits()
    /// Requests whose reply was read, with the JSON of that reply.
    private var answered: [(wait: ReplyWaits.Wait, reply: [UInt8])] = []
    /// Requests refused because too many waited.
    private var refused = 0

    package init() {}

    package var followedEvents: EventKinds { waits.isEmpty ? [] : .bus }
    package var wake: Instant? { waits.wake }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("reply_waiting", "Requests that wait for their reply.", waits.count)
        out.counter("reply_waits_total", "Requests that waited for their reply.", waits.added)
        out.counter("reply_timeouts_total", "Of them, those in vain.", waits.timeouts)
        out.counter("reply_refused_total", "Requests refused as too many waited.", refused)
    }

    // MARK: - Asking

    package mutating func answer(
        _ request: RepliesRequest, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        switch request {
        case .request(let timeoutMs): try ask(.request(call.id), body, timeoutMs: timeoutMs, &engine, &reaction)
        }
    }

    /// Answers the command `request` on `/ws`.
    package mutating func perform(
        _ command: String, of session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        try message.checkMembers(["event", "timeout_ms"], bytes)
        guard let event = message.value("event", bytes) else {
            throw .invalid(field: "event", "required, the event to publish")
        }
        let timeoutMs = try message.number("timeout_ms", 1...ReplyWaits.maximumTimeoutMs, bytes)
        let client = ReplyWaits.Client.session(session, ref: message.ref)
        try ask(client, bytes.extracting(event.range), timeoutMs: timeoutMs, &engine, &reaction)
    }

    /// Publishes an event, and lets the client wait for its reply.
    private mutating func ask(
        _ client: ReplyWaits.Client, _ body: RawSpan, timeoutMs: Int?, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        guard waits.hasRoom else {
            refused += 1
            throw NodeError(
                status: 503,
                message: "\(waits.count) requests wait for their reply here already, and nothing was published; retry "
                    + "later or at another node")
        }
        let timeoutMs = timeoutMs ?? ReplyWaits.defaultTimeoutMs
        guard (1...ReplyWaits.maximumTimeoutMs).contains(timeoutMs) else {
            throw .badQuery("timeout_ms", "expected a whole number from 1 to \(ReplyWaits.maximumTimeoutMs)")
        }
        let id = try BusDraft(body).id ?? engine.newID()
        let event = Self.addressed(body, id)
        // A reply that comes to an address of its own is for the caller alone.
        if let topic = event["response_topic"]?.string, topic != Self.ownTopic(id) {
            try engine.checkMayRead(all: try Filter(scope: nil, topic: topic))
        }
        let (status, _) = try engine.postEvent(event.encoded().span.bytes, &reaction)
        func text(_ member: String) -> [UInt8]? { event[member]?.string.map { JSONText.canonical($0) } }
        let wait = ReplyWaits.Wait(
            client: client,
            key: ReplyWaits.Key(topic: text("response_topic") ?? [], correlation: text("correlation_id") ?? []),
            type: text("response_event"), event: id, timeoutMs: timeoutMs,
            deadline: reaction.now.advanced(milliseconds: UInt64(timeoutMs)))
        // If the client asks again under the same id, the reply may have come already.
        if status == 200, let reply = Self.find(wait, engine) { return Self.answer(wait, reply, &engine, &reaction) }
        waits.add(wait)
    }

    private static func ownTopic(_ event: UUID) -> String { "reply.\(event.text)" }

    /// The event with an id and with the address of its reply, where the client left these out.
    private static func addressed(_ body: RawSpan, _ id: UUID) -> JSONValue {
        guard case .object(var members)? = try? JSONValue(body) else { return .null }
        for (key, text) in [("id", id.text), ("correlation_id", id.text), ("response_topic", ownTopic(id))] {
            members.removeAll { $0.key == key && $0.value == .null }
            if !members.contains(where: { $0.key == key }) { members.append((key, .string(text))) }
        }
        return .object(members)
    }

    /// The first reply that is in the log.
    private static func find(_ wait: ReplyWaits.Wait, _ engine: borrowing Engine) -> [UInt8]? {
        let found = engine.index.candidates(trace: wait.key.correlation.span.bytes).filter { position in
            engine.readEvent(at: position, for: .node) { json in EventView(json).map { wait.isAnswered(by: $0, json) } }
                ?? false
        }
        let first = found.min { engine.cluster.log.stamp(at: $0) < engine.cluster.log.stamp(at: $1) }
        return first.flatMap { engine.readEvent(at: $0, for: .node) { $0.array } }
    }

    // MARK: - Answering

    package mutating func apply(_ change: Change, _ engine: borrowing Engine) {
        guard case .event(let event) = change, !event.view.correlation.isEmpty else { return }
        answered +=
            engine.readEvent(at: event.position, for: .node) { json in
                waits.takeAnswered(by: event.view, json).map { ($0, json.array) }
            } ?? []
    }

    package mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        for (wait, reply) in answered { Self.answer(wait, reply, &engine, &reaction) }
        answered.removeAll()
        for wait in waits.takeLate(reaction.now) {
            Self.giveUp(
                wait, status: 504,
                "no reply within \(wait.timeoutMs) ms; the request stays published, and a later reply comes on "
                    + "response_topic", &engine, &reaction)
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        switch occurrence {
        case .abandoned(let id): waits.forget { $0 == .request(id) }
        case .closed(let session, _): waits.forget { if case .session(session, _) = $0 { true } else { false } }
        case .stopping(let why):
            for wait in waits.takeAll() {
                Self.giveUp(
                    wait, status: 503,
                    "\(why) before a reply came; the request stays published: wait for its reply at another node, with "
                        + "the same id, or on response_topic", &engine, &reaction)
            }
        default: break
        }
    }

    private static func answer(
        _ wait: ReplyWaits.Wait, _ reply: [UInt8], _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        switch wait.client {
        case .request(let id):
            reaction.reply(id) { $0 += reply }
            engine.complete(id, isWritten: false, &reaction)
        case .session(let session, let ref):
            engine.send("reply", to: session, ref: ref, &reaction) { out in
                out.append(key: "data")
                out += reply
            }
        }
    }

    /// Tells a client that no reply came. The event that it published stays.
    private static func giveUp(
        _ wait: ReplyWaits.Wait, status: UInt16, _ message: String, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        var members: [UInt8] = []
        members.append(constant: "\"message\":")
        members.append(json: message)
        members.append(member: "id", canonical: Array(wait.event.text.utf8))
        members.append(member: "correlation_id", canonical: wait.key.correlation)
        members.append(member: "response_topic", canonical: wait.key.topic)
        switch wait.client {
        case .request(let id):
            reaction.reply(id, Reply(status: status)) { $0 += [UInt8(ascii: "{")] + members + [UInt8(ascii: "}")] }
            engine.completeRefusal(id, &reaction)
        case .session(let session, let ref):
            engine.send("error", to: session, ref: ref, &reaction) { $0 += [UInt8(ascii: ",")] + members }
        }
    }
}
