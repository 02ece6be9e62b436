import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Request and reply over the bus. A client publishes an event and waits for the first event that carries its correlation id
/// on the topic that it names for replies, whichever node accepts that event.
package struct Replies: Service {
    package typealias Request = RepliesRequest

    private var waits = ReplyWaits()
    /// Events that may be replies. `advance` matches them, after the grants of waiting clients were checked again.
    private var arrived: [AppliedEvent] = []
    /// Requests whose reply was found but not sent yet, with the JSON of that reply.
    private var answered: [(wait: ReplyWaits.Wait, reply: [UInt8])] = []
    /// Requests refused because too many waited.
    private var refused = 0

    package init() {}

    package var followedEvents: EventKinds { waits.isEmpty ? [] : .bus }
    package var wake: Instant? { answered.isEmpty ? waits.wake : Instant(microseconds: 0) }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("reply_waiting", "Requests that wait for their reply.", waits.count)
        out.counter("reply_waits_total", "Requests that waited for their reply.", waits.added)
        out.counter("reply_timeouts_total", "Of them, those in vain.", waits.timeouts)
        out.counter("reply_refused_total", "Requests refused as too many waited.", refused)
    }

    // MARK: - Asking

    package mutating func answer(
        _ request: RepliesRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .request(let timeoutMs): try ask(.request(call.id), body, timeoutMs: timeoutMs, &tx)
        }
    }

    /// Answers the command `request` on `/ws`.
    package mutating func perform(
        _ command: String, of session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try message.checkMembers(["event", "timeout_ms"], bytes)
        guard let event = message.value("event", bytes) else {
            throw .invalid(field: "event", "required, the event to publish")
        }
        let timeoutMs = try message.number("timeout_ms", 1...ReplyWaits.maximumTimeoutMs, bytes)
        let client = ReplyWaits.Client.session(session, ref: message.ref)
        try ask(client, bytes.extracting(event.range), timeoutMs: timeoutMs, &tx)
    }

    /// Publishes an event, and lets the client wait for its reply.
    private mutating func ask(
        _ client: ReplyWaits.Client, _ body: RawSpan, timeoutMs: Int?, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        guard waits.count + answered.count < ReplyWaits.maximum else {
            refused += 1
            throw NodeError(
                status: 503,
                message:
                    "\(ReplyWaits.maximum) requests wait for their reply here already, and nothing was published; retry "
                    + "later or at another node")
        }
        let timeoutMs = timeoutMs ?? ReplyWaits.defaultTimeoutMs
        guard (1...ReplyWaits.maximumTimeoutMs).contains(timeoutMs) else {
            throw .badQuery("timeout_ms", "expected a whole number from 1 to \(ReplyWaits.maximumTimeoutMs)")
        }
        let id = try BusDraft(body).id ?? tx.newID()
        let event = Self.addressed(body, id)
        func text(_ member: String) -> [UInt8]? { event[member]?.string.map { JSONText.canonical($0) } }
        let key = ReplyWaits.Key(topic: text("response_topic") ?? [], correlation: text("correlation_id") ?? [])
        let topic = event["response_topic"]?.string ?? ""
        var hasOwnTopic = false
        if !tx.caller.isOperator {
            do throws(NodeError) { try tx.events.checkMayRead(all: try Filter(scope: nil, topic: topic)) } catch {
                guard topic == Self.ownTopic(id), !Self.isUsed(key, before: id, tx) else { throw error }
                hasOwnTopic = true
            }
        }
        let (status, _) = try tx.posting.post(event.encoded().span.bytes)
        let wait = ReplyWaits.Wait(
            client: client, key: key, type: text("response_event"), event: id, timeoutMs: timeoutMs,
            deadline: tx.now.advanced(milliseconds: UInt64(timeoutMs)), hasOwnTopic: hasOwnTopic)
        // If the client asks again under the same id, the reply may have come already.
        if status == 200, let reply = try Self.find(wait, tx) {
            return Self.answer(wait, reply, &tx)
        }
        waits.add(wait)
    }

    private static func ownTopic(_ event: UUID) -> String { "reply.\(event.text)" }

    /// Whether an event that precedes a request has the same reply topic and correlation id. The client chooses the id of
    /// its request, so it could otherwise claim the topic on which another client waits.
    private static func isUsed(_ key: ReplyWaits.Key, before request: UUID, _ tx: borrowing Transaction) -> Bool {
        var since: HybridTimestamp?
        if let position = tx.events.position(of: request) {
            // Without the stored request, a repetition cannot be told from the request of another client.
            guard tx.events.holds(position) else { return true }
            since = tx.events.stamp(at: position)
        }
        for position in tx.events.index.candidates(trace: key.correlation.span.bytes) {
            if let since, tx.events.stamp(at: position) >= since { continue }
            // An unfinished search proves nothing.
            guard !tx.meter.isExhausted else { return true }
            let isMatch: Bool? = tx.events.read(at: position, for: .node) { json in
                guard let view = EventView(json), view.id != request, let fields = try? BusFields(json, isStored: true)
                else { return false }
                if json.extracting(view.address).isEqual(to: key.topic) { return true }
                guard let topic = fields[.responseTopic], topic.kind == .string else { return false }
                return JSONText.canonical(topic, json) == key.topic
            }
            if isMatch == true { return true }
        }
        return false
    }

    /// The event with an id and with the address of its reply, where the client left these out.
    private static func addressed(_ body: RawSpan, _ id: UUID) -> JSONValue {
        guard case .object(var members)? = try? JSONValue(body) else { return .null }
        for (key, text) in [("id", id.text), ("correlation_id", id.text), ("response_topic", ownTopic(id))] {
            members.removeAll { $0.key == key && $0.value == .null }
            if !members.contains(where: { $0.key == key }) { members.append((key, .string(text))) }
        }
        return .object(members)
    }

    /// The first reply in the log that the engine's caller may read.
    private static func find(_ wait: ReplyWaits.Wait, _ tx: borrowing Transaction) throws(NodeError) -> [UInt8]? {
        let reader = wait.hasOwnTopic ? Caller.node : tx.caller
        var found: [Int] = []
        for position in tx.events.index.candidates(trace: wait.key.correlation.span.bytes) {
            try tx.meter.require(for: "searching the events with this correlation_id for a reply")
            let isReply = tx.events.read(at: position, for: reader) { json in
                EventView(json).map { wait.isAnswered(by: $0, json) }
            }
            if isReply == true { found.append(position) }
        }
        let first = found.min { tx.events.stamp(at: $0) < tx.events.stamp(at: $1) }
        return first.flatMap { tx.events.read(at: $0, for: reader) { $0.array } }
    }

    // MARK: - Answering

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        guard case .event(let event) = change, !event.view.correlation.isEmpty else { return }
        arrived.append(event)
    }

    /// Takes out the requests that an event answers, each with the JSON of the event.
    private mutating func takeAnswered(
        by event: AppliedEvent, _ tx: borrowing Transaction
    ) -> [(wait: ReplyWaits.Wait, reply: [UInt8])] {
        var answered: [(wait: ReplyWaits.Wait, reply: [UInt8])] = []
        tx.events.read(at: event.position, for: .node) { json in
            let found = waits.takeAnswered(by: event.view, json) { wait in
                if wait.hasOwnTopic { return true }
                return tx.events.mayRead(event.view, json, for: Self.caller(of: wait.client, tx))
            }
            // All requests share one copy.
            let reply = found.isEmpty ? [] : json.array
            for wait in found { answered.append((wait, reply)) }
            return ()
        }
        return answered
    }

    private static func caller(of client: ReplyWaits.Client, _ tx: borrowing Transaction) -> Caller {
        switch client {
        case .request(let id): return tx.caller(of: id)
        case .session(let session, _): return tx.clients.caller(of: session)
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        let events = arrived
        arrived = []
        for event in events {
            let found = takeAnswered(by: event, tx)
            answered += found
        }
        let slice = tx.meter.slice(steps: Meter.stepsPerUnit / 2)
        var done = 0
        while done < answered.count, !tx.meter.isOver(slice) {
            Self.answer(answered[done].wait, answered[done].reply, &tx)
            done += 1
        }
        answered.removeFirst(done)
        for wait in waits.takeLate(tx.now) {
            Self.giveUp(
                wait, status: 504,
                "no reply within \(wait.timeoutMs) ms; the request stays published, and a later reply comes on "
                    + "response_topic", &tx)
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .abandoned(let id): forget { $0 == .request(id) }
        case .closed(let session, _): forget { if case .session(session, _) = $0 { true } else { false } }
        case .stopping(let why):
            let all = answered.map { $0.wait } + waits.takeAll()
            answered = []
            for wait in all {
                Self.giveUp(
                    wait, status: 503,
                    "\(why) before a reply came; the request stays published: wait for its reply at another node, with "
                        + "the same id, or on response_topic", &tx)
            }
        default: break
        }
    }

    private mutating func forget(where isGone: (ReplyWaits.Client) -> Bool) {
        waits.forget(where: isGone)
        answered.removeAll { isGone($0.wait.client) }
    }

    private static func answer(
        _ wait: ReplyWaits.Wait, _ reply: [UInt8], _ tx: inout Transaction
    ) {
        tx.meter.charge(steps: 10, bytes: 2 * reply.count)
        switch wait.client {
        case .request(let id):
            reaction.reply(id) { $0 += reply }
            tx.complete(id, isWritten: false)
        case .session(let session, let ref):
            tx.clients.send("reply", to: session, ref: ref) { out in
                out.append(key: "data")
                out += reply
            }
        }
    }

    /// Tells a client that no reply came. The event that it published stays.
    private static func giveUp(
        _ wait: ReplyWaits.Wait, status: UInt16, _ message: String, _ tx: inout Transaction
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
            tx.completeRefusal(id)
        case .session(let session, let ref):
            tx.clients.send("error", to: session, ref: ref) { $0 += [UInt8(ascii: ",")] + members }
        }
    }
}
