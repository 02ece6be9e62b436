import CRDT
import Engine
import Gossip
import JSON
import Queues
import ServiceKit
import Soorma
import Work

/// Soorma's event service (docs/compatibility/soorma.md): publishing, and streams on which the clients of one agent
/// name share events.
///
/// A stream consumes one queue group for each of its topics. SDKs do not acknowledge events, so the service infers
/// which events they have finished (`InFlightEvents`). `apply` and `notice` only collect changes; `background` does
/// all the work.
package struct SoormaEvents: Service, ~Copyable {
    static let groupPrefix = "soorma/"
    /// Delivery to a client pauses while it has this many unread bytes.
    static let maximumOwedBytes = 1 << 20
    private static let heartbeatMs: UInt64 = 15_000
    /// How long a leaving node waits for clients with events in flight. SDKs do not retry a failed publish.
    private static let finishMs: UInt64 = 2_000

    struct Stream: Sendable {
        /// The agent name whose queue groups the client consumes.
        let name: Name
        let topics: [SoormaTopic]
        /// The client's id. Agents register under it; clients that only make requests do not.
        let agent: Name
        let scope: TenantScope
        /// The time of the hybrid logical clock at which the stream was opened.
        let openedAt: UInt64
        /// The `connection_id` that is reported to the client.
        let connection: UUID
        var inFlight = InFlightEvents()
        /// Assigned events that are not sent yet, because the archive is searched for the tenant of the first one.
        var waiting: [AssignedEvent] = []
        /// Bytes sent since the connection was last fully flushed.
        var owedBytes = 0
        /// The agent has deregistered and will close the stream. Events delivered to it count as handled.
        var isStopping = false
    }

    struct Counters: Sendable {
        var published = 0
        var delivered = 0
        /// Events acknowledged because of evidence (`proven`) or without any (`presumed`).
        var proven = 0
        var presumed = 0
        /// Events that were unfinished when their client disconnected.
        var returned = 0
        /// Queue groups that were deleted because they had no consumer.
        var idleGroups = 0
    }

    var streams: [SessionID: Stream] = [:]
    /// The streams of each agent name.
    var sessions: [Name: Set<SessionID>] = [:]
    /// The streams that have an in-flight event awaiting each response, by `InFlightEvents.Event.answer`.
    var awaiting: [UInt64: Set<SessionID>] = [:]
    var requesters = Requesters()
    /// Finds the task that a correlation id belongs to.
    var taskContexts = DocumentIndex.taskContexts()
    /// The stream that waits for each search of the archive, by its ticket.
    var tenantSearches: [Int: SessionID] = [:]
    /// By queue group.
    var recentIDs: [String: RecentIDs] = [:]
    /// An event often goes to many groups in a row, which reuse its hashes.
    var lastSent: InFlightEvents.Event?

    /// The events and occurrences that are not processed yet.
    var published: [Publication] = []
    private var noticed: [Occurrence] = []
    /// Whether any queue group exists, including those of other services.
    private var areGroupsUsed = false
    /// Whether groups were deleted, which streams may have to create again.
    var hasDroppedGroups = false
    /// The earliest time at which an in-flight event can time out.
    private var presumeDue: Instant?
    private var heartbeatDue: Instant?
    /// The node is leaving the cluster, so delivery is paused.
    private var isLeaving = false
    var counters = Counters()

    package init() {}

    mutating func publish(_ body: RawSpan, _ tx: inout Transaction) throws(NodeError) -> Published {
        let scope = try TenantScope(tx)
        let newID = tx.newID()
        let (event, given) = try Envelope.read(body, scope, readers: { Self.readers(ofResponse: $0, tx) }) { newID }
        let (status, stored) = try tx.posting.post(event.span.bytes)
        counters.published += 1
        return Published(id: given ?? Name(EventView(stored.span.bytes)?.id.text ?? ""), isNew: status == 201)
    }

    /// A response has the readers of its request. The oldest one decides, because any client can reuse a correlation id.
    ///
    /// A step's request may have left the memory, or have been deleted with its execution. Only the responder and the
    /// owners of that execution then read the response.
    private static func readers(ofResponse event: JSONValue, _ tx: borrowing Transaction) -> EventReaders? {
        guard let correlation = event["correlation_id"]?.string.map({ Name($0) }) else { return nil }
        let id = correlation.canonical
        for position in tx.events.index.candidates(trace: id.span.bytes, most: Attribution.maximumRelated).reversed() {
            let request = tx.events.read(at: position, for: .node) { json -> EventReaders?? in
                guard let view = EventView(json), json.extracting(view.correlation).isEqual(to: id),
                    SoormaTopic(json.extracting(view.address)) == .actionRequests
                else { return nil }
                return .some(view.readersOnMixedTopic(json))
            }
            if let request { return request }
        }
        let owners = tx.owners(ofStep: correlation)
        let looksLikeStep = correlation.isStep && event["type"]?.string?.hasSuffix(".done") == true
        guard owners != nil || looksLikeStep else { return nil }
        return EventReaders((owners ?? []) + [Name(event["source"]?.plain ?? "")])
    }

    mutating func openStream(_ query: StreamQuery, _ tx: inout Transaction) throws(NodeError) -> Response<EventStream> {
        let scope = try TenantScope(tx)
        let (agent, name) = (scope.qualified(query.agent), scope.qualified(query.name))
        try tx.check([.act(as: Tenancy.agent(of: agent))] + (name.isEmpty ? [] : [.act(as: name)]))
        guard let request = tx.call.request else { throw .invalid("a stream needs its own HTTP connection") }
        try tx.clients.checkOpen()
        // SDKs do not retry the publishes of their handlers, so a node that refuses writes must not open a stream.
        try tx.cluster.checkWritable()
        let stream = Stream(
            name: name.isEmpty ? agent : name, topics: SoormaTopic.matching(query.patterns), agent: agent, scope: scope,
            openedAt: tx.cluster.uniqueStamp().time,
            connection: tx.newID())
        try tx.with(Queues.self) { queues, tx in
            try open(stream, &queues, &tx)
            let session = try tx.clients.openStream(request, .adapterStream, agent: agent)
            streams[session] = stream
            sessions[stream.name, default: []].insert(session)
            join(session, stream, &queues, &tx)
            send("connected", to: session, [("topics", .texts(query.patterns)), ("agent_id", .name(query.agent))], &tx)
        }
        heartbeatDue = heartbeatDue ?? tx.now.advanced(milliseconds: Self.heartbeatMs)
        return .sent
    }

    // MARK: - Queue groups

    /// The queue group of an agent name and a topic. A name that is not valid in a group's name is hashed.
    static func group(_ name: Name, _ topic: SoormaTopic) -> String {
        let plain = "\(groupPrefix)\(name)/\(topic.rawValue)"
        if GroupName.isValid(plain), name.text.dropping(prefix: "~") == nil { return plain }
        var hash: [UInt8] = []
        hash.append(hex: XXH64.hash(name.bytes.span.bytes), digits: 16)
        // A tenant's token may act as any name that starts with the tenant's id.
        return
            "\(groupPrefix)\(TenantScope.tenant(of: name).map { "\($0)." } ?? "")~\(Name(bytes: hash))/\(topic.rawValue)"
    }

    private static func options(_ topic: SoormaTopic) -> GroupOptions.Overrides {
        var options = GroupOptions.Overrides()
        // The service's own timeouts acknowledge events long before this deadline.
        options.ackDeadlineMs = 3_600_000
        options.deadLetterTopic = Name(SystemTopic.deadLetters(of: "soorma"))
        options.maxInFlight = 1_000
        // Any stream can handle a request. Other events follow up on earlier work, so they stick to one stream.
        options.sharing = topic == .actionRequests ? .even : .sticky
        return options
    }

    /// Finds or creates the groups of a stream. All grants are checked first, so a refused stream creates no group.
    private func open(_ stream: Stream, _ queues: inout Queues, _ tx: inout Transaction) throws(NodeError) {
        for topic in stream.topics {
            try tx.check([.write(.group, Name(Self.group(stream.name, topic))), .read(.topic, Name(topic.rawValue))])
        }
        for topic in stream.topics {
            let filter = try Filter(scope: nil, topic: topic.rawValue)
            try queues.open(Self.group(stream.name, topic), filter, Self.options(topic), &tx)
        }
    }

    private func join(_ session: SessionID, _ stream: Stream, _ queues: inout Queues, _ tx: inout Transaction) {
        for topic in stream.topics {
            queues.join(session, Self.group(stream.name, topic), Self.options(topic), .byAdapter, &tx)
        }
    }

    /// Re-creates groups that were deleted while a stream consumed them.
    private mutating func rejoin(_ queues: inout Queues, _ tx: inout Transaction) {
        for (session, stream) in streams.sorted(by: { $0.key < $1.key }) {
            guard let joined = tx.clients.presence.mine[session]?.groups.count, joined < stream.topics.count else {
                continue
            }
            do throws(NodeError) {
                try tx.acting(as: tx.clients.sessions[session]?.caller ?? .nobody) { try open(stream, &queues, &$0) }
                join(session, stream, &queues, &tx)
            } catch {
                tx.clients.end(session, code: 1_006, "connect again")
            }
        }
    }

    // MARK: - Following

    package var followedEvents: EventKinds { areGroupsUsed ? .bus : [] }

    package static let interests = Interests(
        documents: [.taskContext, .agent], occurrences: [.sessions, .output, .history])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        // Without groups, the index is not kept up to date.
        taskContexts.follow(areGroupsUsed ? change : .everything)
        switch change {
        case .event(let event) where event.isLive:
            if !streams.isEmpty, tx.cluster.allows(.read) { taskContexts.refresh(tx) }
            if let publication = publication(event, tx) { published.append(publication) }
        case .document(.agent, let agent) where !streams.isEmpty:
            for session in tx.clients.sessions.ids(of: agent) where tx.clients.sessions[session]?.agent == agent {
                streams[session]?.isStopping = !tx.agents.exists(agent)
            }
        case .event, .document, .everything: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        if !streams.isEmpty || !tenantSearches.isEmpty { noticed.append(occurrence) }
    }

    package static let background: [BackgroundWork<Self>] = [
        .index { $0.followGroups($1) },
        .serve(wake: { $0.wake }) { service, tx in
            // Changing `Queues` wakes it, and it wakes this service in turn, so do that only if there is work.
            guard service.hasWork(at: tx.now) else { return }
            try? tx.with(Queues.self) { service.serveStreams(&$0, &$1) }
        },
    ]

    package static func configure(_ services: ServiceDirectory) {
        services[Queues.self].service.temporaryPrefix = groupPrefix
        services[Queues.self].service.adapter = StreamConsumers(events: services[Self.self])
        services.wake(Self.self, after: Queues.self)
    }

    private mutating func followGroups(_ tx: borrowing Transaction) {
        areGroupsUsed = tx.reading(Queues.self) { $0.count > 0 }
        if areGroupsUsed { taskContexts.refresh(tx) }
    }

    private func hasWork(at now: Instant) -> Bool { !noticed.isEmpty || isLeaving || wake.map { $0 <= now } ?? false }

    private mutating func serveStreams(_ queues: inout Queues, _ tx: inout Transaction) {
        for publication in published { follow(publication, &queues, &tx) }
        published.removeAll(keepingCapacity: true)
        for occurrence in noticed { follow(occurrence, &queues, &tx) }
        noticed.removeAll(keepingCapacity: true)
        if let due = heartbeatDue, due <= tx.now {
            for session in streams.keys.sorted() { send("heartbeat", to: session, [], &tx) }
            heartbeatDue = streams.isEmpty ? nil : tx.now.advanced(milliseconds: Self.heartbeatMs)
        }
        if let due = presumeDue, due <= tx.now { presume(&queues, &tx) }
        if exchange(&hasDroppedGroups, with: false) {
            counters.idleGroups = queues.expiredCount
            recentIDs = recentIDs.filter { queues.table.exists($0.key) }
            rejoin(&queues, &tx)
        }
        if isLeaving, !hasEventsInFlight { tx.clients.postponeLeaving(to: tx.now, for: Self.self) }
    }

    private var hasEventsInFlight: Bool { streams.values.contains { $0.inFlight.count > 0 } }

    private mutating func follow(_ occurrence: Occurrence, _ queues: inout Queues, _ tx: inout Transaction) {
        switch occurrence {
        case .closed(let session, _): close(session, &queues, &tx)
        case .emptied(let session): emptied(session, &queues, &tx)
        case .archiveSearched(let page, let ticket):
            if let session = tenantSearches.removeValue(forKey: ticket) {
                deliverWaiting(to: session, page, &queues, &tx)
            }
        case .leaving:
            // A second request to leave does not extend the wait.
            guard !isLeaving else { return }
            isLeaving = true
            for session in streams.keys.sorted() { queues.setFull(session, true, &tx) }
            let end = tx.now.advanced(milliseconds: Self.finishMs)
            if hasEventsInFlight { tx.clients.postponeLeaving(to: end, for: Self.self) }
        case .stopping:
            for session in streams.keys.sorted() where tx.clients.sessions[session] != nil {
                send("disconnected", to: session, [("reason", .string("this node is leaving the cluster"))], &tx)
                close(session, &queues, &tx)
                // After a clean end of stream, an SDK reconnects in a tight loop. After an aborted one, it backs off.
                tx.clients.end(session, code: 1_006, "connect again")
            }
            isLeaving = false
        default: break
        }
    }

    /// Removes a closed stream. Its unfinished events are redelivered to other clients.
    private mutating func close(_ session: SessionID, _ queues: inout Queues, _ tx: inout Transaction) {
        guard let stream = streams.removeValue(forKey: session) else { return }
        sessions[stream.name]?.remove(session)
        if sessions[stream.name]?.isEmpty ?? false { sessions[stream.name] = nil }
        let done = stream.isStopping ? stream.inFlight.delivered : []
        counters.returned += stream.inFlight.count - done.count
        for event in stream.inFlight.all { forget(event, of: session) }
        finish(done, of: session, &queues, &tx)
        for event in stream.inFlight.all.dropFirst(done.count) {
            let copy = recentIDs[event.group]?.giveBack(event.key)
            guard let copy, streams[copy.session] != nil else {
                recentIDs[event.group]?.forget(copy?.key ?? event.key)
                continue
            }
            if deliver(copy, &tx) == .isFull { queues.setFull(copy.session, true, &tx) }
        }
    }

    /// Handles a flush notification, and resumes delivery once the connection has drained.
    private mutating func emptied(_ session: SessionID, _ queues: inout Queues, _ tx: inout Transaction) {
        guard let (done, notifiesAgain) = streams[session]?.inFlight.emptied() else { return }
        if let due = streams[session]?.inFlight.wake { presumeDue = min(presumeDue ?? due, due) }
        counters.presumed += done.count
        finish(done, of: session, &queues, &tx)
        guard !notifiesAgain else { return tx.clients.notifyWhenEmptied(session) }
        let wasFull = streams[session]?.owedBytes ?? 0 > Self.maximumOwedBytes
        streams[session]?.owedBytes = 0
        if wasFull, !isLeaving { queues.setFull(session, false, &tx) }
    }

    /// Acknowledges the events whose evidence timeout has passed.
    private mutating func presume(_ queues: inout Queues, _ tx: inout Transaction) {
        presumeDue = nil
        for session in streams.keys.sorted() {
            streams[session]?.inFlight.listeningSince = tx.cluster.awakeSince
            let done = streams[session]?.inFlight.expire(now: tx.now) ?? []
            if let due = streams[session]?.inFlight.wake { presumeDue = min(presumeDue ?? due, due) }
            counters.presumed += done.count
            finish(done, of: session, &queues, &tx)
        }
    }

    /// Acknowledges events that a client has finished, and their duplicates.
    mutating func finish(
        _ events: [InFlightEvents.Event], of session: SessionID, _ queues: inout Queues, _ tx: inout Transaction
    ) {
        for event in events {
            forget(event, of: session)
            queues.ack(event.key, of: event.group, by: session, &tx)
            guard let copy = recentIDs[event.group]?.copies.removeValue(forKey: event.key) else { continue }
            queues.ack(copy.key, of: event.group, by: copy.session, &tx)
        }
    }

    private mutating func forget(_ event: InFlightEvents.Event, of session: SessionID) {
        guard let answer = event.answer else { return }
        awaiting[answer]?.remove(session)
        if awaiting[answer]?.isEmpty ?? false { awaiting[answer] = nil }
    }

    /// Sends a control event: `connected`, `heartbeat` or `disconnected`.
    private func send(
        _ event: StaticString, to session: SessionID, _ fields: [(key: String, value: JSONValue)],
        _ tx: inout Transaction
    ) {
        guard let stream = streams[session] else { return }
        let frame = tx.clients.frame { out, _ in
            let start = out.count
            out += "event: \(event)\ndata: ".utf8
            JSONValue.object([("connection_id", .string(stream.connection.text))] + fields).write(into: &out)
            EventFrame.escapeSeparators(from: start, into: &out)
            out.append(constant: "\n\n")
        }
        tx.clients.send(frame, to: session)
    }

    private var wake: Instant? {
        published.isEmpty && !hasDroppedGroups ? .earliest(heartbeatDue, presumeDue) : Instant(microseconds: 0)
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("soorma_streams", "Open event streams of Soorma SDKs.", streams.count)
        let inFlight = streams.values.reduce(0) { $0 + $1.inFlight.count }
        out.gauge("soorma_under_way", "Events sent to Soorma SDKs and not yet acknowledged.", inFlight)
        out.gauge("soorma_requests", "Requests whose sender is remembered.", requesters.count)
        out.counter("soorma_published_total", "Events published through Soorma's event service.", counters.published)
        out.counter("soorma_delivered_total", "Events sent to Soorma SDKs.", counters.delivered)
        out.counter(
            "soorma_signed_total", "Events acknowledged because of an SDK's later activity.", counters.proven)
        out.counter(
            "soorma_presumed_total", "Events presumed to be processed, without a confirmation from the SDK.",
            counters.presumed)
        out.counter(
            "soorma_returned_total", "Unacknowledged events returned when an SDK disconnected.", counters.returned)
        out.counter(
            "soorma_idle_groups_total", "Queue groups of Soorma SDKs deleted for lack of a consumer.",
            counters.idleGroups)
    }
}
