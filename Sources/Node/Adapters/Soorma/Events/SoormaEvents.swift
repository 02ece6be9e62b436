import CRDT
import Deciding
import Engine
import Gossip
import JSON
import Queues
import Soorma

/// Soorma's event service (docs/guides/soorma.md): publishing, and streams on which the clients of one agent name share
/// events.
///
/// A stream consumes one queue group for each of its topics. SDKs do not acknowledge events, so the service finds out
/// which events they are done with (`InFlightEvents`). `apply` and `notice` only collect what has happened; `advance`
/// does all the work, that of the queue groups included.
package struct SoormaEvents: Service {
    package typealias Request = SoormaEventsRequest

    /// The names of its queue groups begin so.
    package static let groupPrefix = "soorma/"
    /// A client is given no more events while it has not taken so many bytes.
    static let maximumOwedBytes = 1 << 20
    /// How often clients are told that their stream lives, in milliseconds.
    private static let heartbeatMs: UInt64 = 15_000
    /// How long a node that is to leave waits for clients that have events in flight, in milliseconds. What a handler
    /// publishes at a node that is gone is lost.
    private static let finishMs: UInt64 = 2_000

    struct Stream: Sendable {
        /// The agent name whose queue groups the client consumes.
        let name: String
        let topics: [SoormaTopic]
        /// The client's name for its connection.
        let connection: UUID
        var inFlight = InFlightEvents()
        /// Bytes sent since the last moment at which all had left this process.
        var owedBytes = 0
        /// The agent has deregistered, and will end the stream. It handles what it was sent.
        var isStopping = false
    }

    struct Counters: Sendable {
        var published = 0
        var delivered = 0
        /// Events that are done by evidence, and for lack of it.
        var proven = 0
        var presumed = 0
        /// Events that clients were not done with when they were lost.
        var returned = 0
        /// Queue groups that were deleted because they had no consumer.
        var idleGroups = 0
    }

    var streams: [SessionID: Stream] = [:]
    /// The streams of each agent name, by its bytes.
    var sessions: [[UInt8]: Set<SessionID>] = [:]
    /// Streams that were sent an event with this answer (`InFlightEvents.Event.answer`).
    var awaiting: [UInt64: Set<SessionID>] = [:]
    var requesters = Requesters()
    /// Finds the task that a correlation id belongs to.
    var taskContexts = DocumentIndex.taskContexts()
    /// The ids that were sent last in each group.
    var recentIDs: [String: RecentIDs] = [:]

    /// What happened since the last `advance`.
    var published: [Publication] = []
    private var noticed: [Occurrence] = []
    /// There are queue groups, of this or another service.
    private var areGroupsUsed = false
    private var seenDrops = 0
    /// No event is presumed to be done before this moment.
    private var presumeDue: Instant?
    private var heartbeatDue: Instant?
    /// The node is to leave: clients get no more events.
    private var isLeaving = false
    var counters = Counters()

    package init() {}

    package mutating func answer(
        _ request: SoormaEventsRequest, _ call: Call, _ body: RawSpan, _ queues: inout Queues, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        switch request {
        case .publish:
            let (event, given) = try Envelope.read(body)
            let (status, stored) = try engine.postEvent(event.span.bytes, &reaction)
            counters.published += 1
            let id = given ?? EventView(reaction.bytes.span.bytes.extracting(stored))?.id.text ?? ""
            reaction.reply(
                call.id,
                .object([
                    ("success", .bool(true)), ("event_id", .string(id)),
                    ("message", .string(status == 201 ? "published" : "published before")),
                ]))
        case .stream(let patterns, let agentID, let agentName):
            try engine.checkOpen()
            // SDKs do not repeat what their handlers publish here, so it must not be refused.
            try engine.checkWritable()
            let stream = Stream(
                name: agentName ?? agentID, topics: SoormaTopic.matching(patterns), connection: engine.newID())
            try open(stream, &queues, &engine, &reaction)
            let session = SessionID(call.id.rawValue)
            reaction.effects.append(.stream(call.id))
            engine.opened(session, .soormaStream, agent: agentID, &reaction)
            streams[session] = stream
            sessions[Array(stream.name.utf8), default: []].insert(session)
            join(session, stream, &queues, &engine, &reaction)
            send("connected", to: session, &reaction, [("topics", .texts(patterns)), ("agent_id", .string(agentID))])
            heartbeatDue = heartbeatDue ?? reaction.now.advanced(milliseconds: Self.heartbeatMs)
        }
    }

    // MARK: - Queue groups

    /// The queue group of an agent name and a topic. Names that cannot stand in one are hashed.
    static func group(_ name: String, _ topic: SoormaTopic) -> String {
        let plain = "\(groupPrefix)\(name)/\(topic.rawValue)"
        if GroupName.isValid(plain), !name.hasPrefix("~") { return plain }
        var hash: [UInt8] = []
        hash.append(hex: XXH64.hash(Array(name.utf8).span.bytes), digits: 16)
        return "\(groupPrefix)~\(String(decoding: hash, as: UTF8.self))/\(topic.rawValue)"
    }

    private static func options(_ topic: SoormaTopic) -> GroupOptions.Overrides {
        var options = GroupOptions.Overrides()
        // The service acknowledges events long before.
        options.ackDeadlineMs = 3_600_000
        options.deadLetterTopic = "dead-letter.soorma"
        options.maxInFlight = 1_000
        // Any stream may get a request. Other events belong to what the agent did before.
        options.sharing = topic == .actionRequests ? .even : .sticky
        return options
    }

    /// Finds or creates the groups of a stream. All grants are checked first, so a refused stream creates no group.
    private func open(
        _ stream: Stream, _ queues: inout Queues, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        for topic in stream.topics {
            try engine.check([.write(.group, Self.group(stream.name, topic)), .read(.topic, topic.rawValue)])
        }
        for topic in stream.topics {
            let filter = try Filter(scope: nil, topic: topic.rawValue)
            try queues.open(Self.group(stream.name, topic), filter, Self.options(topic), &engine, &reaction)
        }
    }

    private func join(
        _ session: SessionID, _ stream: Stream, _ queues: inout Queues, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) {
        for topic in stream.topics {
            queues.join(session, Self.group(stream.name, topic), Self.options(topic), .byAdapter, &engine, &reaction)
        }
    }

    /// Makes groups again that were deleted while a stream consumed them.
    private mutating func rejoin(_ queues: inout Queues, _ engine: inout Engine, _ reaction: inout Reaction) {
        for (session, stream) in streams.sorted(by: { $0.key < $1.key }) {
            guard let joined = engine.presence.mine[session]?.groups.count, joined < stream.topics.count else {
                continue
            }
            do throws(NodeError) {
                let caller = engine.sessions[session]?.caller ?? .nobody
                try engine.acting(as: caller) { (engine) throws(NodeError) in
                    try open(stream, &queues, &engine, &reaction)
                }
                join(session, stream, &queues, &engine, &reaction)
            } catch {
                engine.end(session, code: 1_006, "connect again", &reaction)
            }
        }
    }

    // MARK: - Following

    package var followedEvents: EventKinds { areGroupsUsed ? .bus : [] }

    package mutating func apply(_ change: Change, _ engine: borrowing Engine) {
        // Without groups, the index is not kept up to date.
        taskContexts.follow(areGroupsUsed ? change : .everything)
        switch change {
        case .event(let event) where event.isLive:
            if !streams.isEmpty, !engine.isCatchingUp { taskContexts.refresh(engine.documents) }
            if let publication = publication(event, engine) { published.append(publication) }
        case .document(.agent, let key) where !streams.isEmpty:
            let agent = String(decoding: key, as: UTF8.self)
            for session in engine.sessions.ids(of: agent)
            where engine.sessions[session]?.agent?.isSame(as: agent) ?? false {
                streams[session]?.isStopping = !engine.isAgent(agent)
            }
        case .event, .document, .everything: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        if !streams.isEmpty { noticed.append(occurrence) }
    }

    /// Does what has become due, and lets the queue groups do so: their events for SDKs are sent here.
    package mutating func advance(_ queues: inout Queues, _ engine: inout Engine, _ reaction: inout Reaction) {
        areGroupsUsed = queues.count > 0
        if areGroupsUsed, !engine.isCatchingUp { taskContexts.refresh(engine.documents) }
        for publication in published { follow(publication, &queues, &reaction) }
        published.removeAll(keepingCapacity: true)
        for occurrence in noticed { follow(occurrence, &queues, &engine, &reaction) }
        noticed.removeAll(keepingCapacity: true)
        if let due = heartbeatDue, due <= reaction.now {
            for session in streams.keys.sorted() { send("heartbeat", to: session, &reaction) }
            heartbeatDue = streams.isEmpty ? nil : reaction.now.advanced(milliseconds: Self.heartbeatMs)
        }
        if let due = presumeDue, due <= reaction.now { presume(&queues, engine, &reaction) }
        queues.advance(&self, &engine, &reaction)
        if seenDrops != queues.dropCount {
            seenDrops = queues.dropCount
            counters.idleGroups = queues.expiredCount
            recentIDs = recentIDs.filter { queues.exists($0.key) }
            rejoin(&queues, &engine, &reaction)
            queues.advance(&self, &engine, &reaction)
        }
        if isLeaving, !hasEventsInFlight { engine.postponeLeaving(to: reaction.now, reaction) }
    }

    private var hasEventsInFlight: Bool { streams.values.contains { $0.inFlight.count > 0 } }

    private mutating func follow(
        _ occurrence: Occurrence, _ queues: inout Queues, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        switch occurrence {
        case .closed(let session, _): close(session, &queues, engine, &reaction)
        case .emptied(let session): emptied(session, &queues, engine, &reaction)
        case .leaving:
            // A second request does not wait.
            guard !isLeaving else { return }
            isLeaving = true
            for session in streams.keys.sorted() { queues.setFull(session, true, engine, &reaction) }
            let end = reaction.now.advanced(milliseconds: Self.finishMs)
            if hasEventsInFlight { engine.postponeLeaving(to: end, reaction) }
        case .stopping:
            for session in streams.keys.sorted() where engine.sessions[session] != nil {
                send("disconnected", to: session, &reaction, [("reason", .string("this node is leaving the cluster"))])
                close(session, &queues, engine, &reaction)
                // An SDK whose stream ends properly connects again at once, for ever. After a lost connection it waits.
                engine.end(session, code: 1_006, "connect again", &reaction)
            }
            isLeaving = false
        default: break
        }
    }

    /// A stream has ended. Events that its client is not done with go to other clients.
    private mutating func close(
        _ session: SessionID, _ queues: inout Queues, _ engine: borrowing Engine, _ reaction: inout Reaction
    ) {
        guard let stream = streams.removeValue(forKey: session) else { return }
        let name = Array(stream.name.utf8)
        sessions[name]?.remove(session)
        if sessions[name]?.isEmpty ?? false { sessions[name] = nil }
        let done = stream.isStopping ? stream.inFlight.delivered : []
        counters.returned += stream.inFlight.count - done.count
        for event in stream.inFlight.all { forget(event, of: session) }
        finish(done, of: session, &queues, &reaction)
        for event in stream.inFlight.all.dropFirst(done.count) {
            let copy = recentIDs[event.group]?.giveBack(event.key)
            guard let copy, streams[copy.session] != nil else {
                recentIDs[event.group]?.forget(copy?.key ?? event.key)
                continue
            }
            if deliver(copy, engine, &reaction) == .isFull { queues.setFull(copy.session, true, engine, &reaction) }
        }
    }

    /// All that a client was sent before the last `notify` has left this process.
    private mutating func emptied(
        _ session: SessionID, _ queues: inout Queues, _ engine: borrowing Engine, _ reaction: inout Reaction
    ) {
        guard let (done, notifiesAgain) = streams[session]?.inFlight.emptied() else { return }
        if let due = streams[session]?.inFlight.wake { presumeDue = min(presumeDue ?? due, due) }
        counters.presumed += done.count
        finish(done, of: session, &queues, &reaction)
        guard !notifiesAgain else { return reaction.effects.append(.notify(session)) }
        let wasFull = streams[session]?.owedBytes ?? 0 > Self.maximumOwedBytes
        streams[session]?.owedBytes = 0
        if wasFull, !isLeaving { queues.setFull(session, false, engine, &reaction) }
    }

    /// Takes events for done for which there was no evidence for too long.
    private mutating func presume(_ queues: inout Queues, _ engine: borrowing Engine, _ reaction: inout Reaction) {
        presumeDue = nil
        for session in streams.keys.sorted() {
            streams[session]?.inFlight.listeningSince = engine.awakeSince
            let done = streams[session]?.inFlight.expire(now: reaction.now) ?? []
            if let due = streams[session]?.inFlight.wake { presumeDue = min(presumeDue ?? due, due) }
            counters.presumed += done.count
            finish(done, of: session, &queues, &reaction)
        }
    }

    /// A client is done with events.
    mutating func finish(
        _ events: [InFlightEvents.Event], of session: SessionID, _ queues: inout Queues, _ reaction: inout Reaction
    ) {
        for event in events {
            forget(event, of: session)
            queues.ack(event.key, of: event.group, by: session, &reaction)
            guard let copy = recentIDs[event.group]?.copies.removeValue(forKey: event.key) else { continue }
            queues.ack(copy.key, of: event.group, by: copy.session, &reaction)
        }
    }

    private mutating func forget(_ event: InFlightEvents.Event, of session: SessionID) {
        guard let answer = event.answer else { return }
        awaiting[answer]?.remove(session)
        if awaiting[answer]?.isEmpty ?? false { awaiting[answer] = nil }
    }

    /// Sends a frame about the stream itself.
    private func send(
        _ event: StaticString, to session: SessionID, _ reaction: inout Reaction,
        _ members: [(key: String, value: JSONValue)] = []
    ) {
        guard let stream = streams[session] else { return }
        let start = reaction.bytes.count
        reaction.bytes.append(constant: "event: ")
        reaction.bytes.append(constant: event)
        reaction.bytes.append(constant: "\ndata: ")
        reaction.bytes += JSONValue.object([("connection_id", .string(stream.connection.text))] + members).encoded()
        EventFrame.escapeSeparators(from: start, into: &reaction.bytes)
        reaction.bytes.append(constant: "\n\n")
        reaction.effects.append(.send(session, start..<reaction.bytes.count))
    }

    /// When `advance` is due.
    package var wake: Instant? {
        published.isEmpty ? .earliest(heartbeatDue, presumeDue) : Instant(microseconds: 0)
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("soorma_streams", "Open event streams of Soorma SDKs.", streams.count)
        let inFlight = streams.values.reduce(0) { $0 + $1.inFlight.count }
        out.gauge("soorma_under_way", "Events sent to Soorma SDKs that they may not be done with.", inFlight)
        out.gauge("soorma_requests", "Requests of which it is remembered who made them.", requesters.count)
        out.counter("soorma_published_total", "Events published through Soorma's event service.", counters.published)
        out.counter("soorma_delivered_total", "Events sent to Soorma SDKs.", counters.delivered)
        out.counter(
            "soorma_signed_total", "Events that an SDK is done with, by what it did afterwards.", counters.proven)
        out.counter(
            "soorma_presumed_total", "Events that an SDK is taken to be done with, without a sign.", counters.presumed)
        out.counter(
            "soorma_returned_total", "Events that an SDK was not done with when it was lost.", counters.returned)
        out.counter(
            "soorma_idle_groups_total", "Queue groups of Soorma SDKs deleted because nobody consumed them.",
            counters.idleGroups)
    }
}
