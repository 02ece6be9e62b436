import CRDT
import Engine
import Gossip
import JSON
import Queues
import Soorma

/// Infers from published events which events a client has finished, and which events belong together.
extension SoormaEvents {
    /// An agent's activity: an event published on one of Soorma's topics, or a lookup in the memory service.
    struct Publication: Sendable {
        let agent: Name
        /// The node that the agent used.
        let node: ReplicaID
        /// The time of the event's stamp; 0 for a lookup.
        var time: UInt64 = 0
        let isRequest: Bool
        let evidence: Evidence
    }

    /// The senders of recent requests, by the hash of the correlation id.
    struct Requesters: Sendable {
        private static let most = 65_536
        /// `time` is that of the request's stamp, or nil if the requester is known to have had no stream yet.
        typealias Requester = (name: Name, node: ReplicaID, time: UInt64?)

        private var agents: [UInt64: Requester] = [:]
        private var order = ChunkedQueue<UInt64>()

        var count: Int { agents.count }
        subscript(correlation: UInt64) -> Requester? { agents[correlation] }

        mutating func note(_ correlation: UInt64, _ requester: Requester) {
            guard correlation != 0, agents.updateValue(requester, forKey: correlation) == nil else { return }
            order.append(correlation)
            guard order.count > Self.most else { return }
            agents[order[order.start]] = nil
            order.drop(before: order.start + 1)
        }
    }

    /// Deduplicates the events of a queue group by id. An id that is published at two nodes concurrently has two log
    /// entries, and only one of them is sent.
    struct RecentIDs: Sendable {
        private static let most = 1_024
        private var keys: [UUID: EntryKey] = [:]
        private var order: [UUID] = []
        /// Duplicates of in-flight events, by the entry that was sent. A duplicate is acknowledged with that entry.
        var copies: [EntryKey: AssignedEvent] = [:]

        /// Records an id. Returns the entry that was already sent with this id, if it is a different one.
        mutating func note(_ id: UUID, _ key: EntryKey) -> EntryKey? {
            if let known = keys[id] { return known == key ? nil : known }
            keys[id] = key
            order.append(id)
            // Evict in batches, because removing from the front of an array takes linear time.
            if order.count >= Self.most + 256 {
                for old in order.prefix(256) { keys[old] = nil }
                order.removeFirst(256)
            }
            return nil
        }

        /// Promotes and returns the duplicate of an entry whose client has disconnected.
        mutating func giveBack(_ key: EntryKey) -> AssignedEvent? {
            guard let copy = copies.removeValue(forKey: key) else { return nil }
            keys[copy.id] = copy.key
            return copy
        }

        /// Forgets an entry that no client holds, so that it or its duplicate is sent when it is next assigned.
        mutating func forget(_ key: EntryKey) {
            if let at = keys.firstIndex(where: { $0.value == key }) { keys.remove(at: at) }
        }
    }

    // MARK: - Evidence

    /// Reads an event that was published; nil if it is on none of Soorma's topics.
    func publication(_ event: AppliedEvent, _ tx: borrowing Transaction) -> Publication? {
        // The log may have dropped the entry in the meantime.
        guard tx.events.holds(event.position) else { return nil }
        let stamp = tx.events.stamp(at: event.position)
        let node = tx.cluster.node(of: stamp.replica)
        return tx.events.read(at: event.position, for: .node) { json in
            let view = event.view
            guard let topic = SoormaTopic(json.extracting(view.address)),
                let agent = Name(canonical: json.extracting(view.agent))
            else { return nil }
            var evidence = Evidence(type: Evidence.hash(json.extracting(view.typeText)))
            evidence.isRemote = node != tx.cluster.me
            if !view.correlation.isEmpty { evidence.correlation = Evidence.hash(json.extracting(view.correlation)) }
            if let here = sessions[agent]?.count, let fields = try? BusFields(json, isStored: true) {
                // Clients publish at the node that serves their stream. If several share a name, the publisher is
                // unknown.
                evidence.isOwn = node == tx.cluster.me && here == 1
                if let task = task(of: json.extracting(view.correlation), tx) {
                    (evidence.task, evidence.data) = task
                } else if let id = Envelope.taskID(fields, json) {
                    evidence.task = Evidence.hash(id.span.bytes)
                }
            }
            return Publication(
                agent: agent, node: node, time: stamp.time, isRequest: topic == .actionRequests, evidence: evidence)
        }
    }

    /// Notes a lookup of a correlation id in the memory service. It shows that the requester has received a response.
    package mutating func noteLookup(_ correlation: Name) {
        let hash = Evidence.hash(correlation)
        guard !streams.isEmpty, let (name, node, _) = requesters[hash] else { return }
        published.append(Publication(agent: name, node: node, isRequest: false, evidence: Evidence(correlation: hash)))
    }

    mutating func follow(_ publication: Publication, _ queues: inout Queues, _ tx: inout Transaction) {
        let evidence = publication.evidence
        if publication.isRequest {
            let isUnconnected = !evidence.isRemote && sessions[publication.agent] == nil
            requesters.note(
                evidence.correlation, (publication.agent, publication.node, isUnconnected ? nil : publication.time))
        }
        var clients = evidence.isRemote ? [] : sessions[publication.agent]?.sorted() ?? []
        // After a redelivery, two clients here have the event. The evidence then shows the progress of neither.
        if clients.count > 1, clients.count(where: { streams[$0]?.inFlight.mayHaveGiven(evidence) == true }) > 1 {
            clients = []
        }
        for session in clients {
            let done = streams[session]?.inFlight.note(evidence, now: tx.now) ?? []
            counters.proven += done.count
            finish(done, of: session, &queues, &tx)
        }
        guard evidence.correlation != 0 else { return }
        let answer = InFlightEvents.Event.answer(to: evidence.correlation, evidence.type)
        for session in awaiting[answer]?.sorted() ?? [] {
            let done = streams[session]?.inFlight.answered(answer) ?? []
            counters.proven += done.count
            finish(done, of: session, &queues, &tx)
        }
    }

    /// The task that has a sub-task with this correlation id, and that task's data, as hashes.
    private func task(of correlation: RawSpan, _ tx: borrowing Transaction) -> (task: UInt64, data: UInt64)? {
        guard let id = Name(canonical: correlation), let key = taskContexts.newest(id),
            let task = Tenancy.parts(key).last
        else { return nil }
        let data = tx.documents.value(of: "data", in: DocumentKind.taskContext.name(key))
        return (Evidence.hash(task), data.map { Evidence.hash($0.span.bytes) } ?? 0)
    }
}

// MARK: - Delivering

/// Lets `Queues` deliver to the streams of `SoormaEvents`.
struct StreamConsumers: ConsumerAdapter {
    let events: ServiceDirectory.Entry<SoormaEvents>

    func affinity(of event: EventView, _ json: RawSpan, in group: String, _ tx: borrowing Transaction) -> Affinity {
        events.service.affinity(of: event, json, in: group, tx)
    }

    func deliver(_ event: AssignedEvent, _ tx: inout Transaction) -> DeliveryResult {
        events.service.deliver(event, &tx)
    }
    func noteDroppedGroups() { events.service.hasDroppedGroups = true }
}

extension SoormaEvents {
    /// Routes the results of one task's sub-tasks to one client, which collects them sequentially. The node at which
    /// the agent made the request is preferred: an SDK publishes a request before it stores the context for the result,
    /// and only the requesting client is certain not to read the result in between.
    func affinity(
        of event: EventView, _ json: RawSpan, in group: String, _ tx: borrowing Transaction
    ) -> Affinity {
        guard !event.correlation.isEmpty else { return .none }
        let correlation = json.extracting(event.correlation)
        let hash = Evidence.hash(correlation)
        var affinity = Affinity(key: task(of: correlation, tx)?.task ?? hash)
        if let topic = SoormaTopic(json.extracting(event.address)), let (name, node, _) = requesters[hash],
            Self.group(name, topic) == group
        {
            affinity.preferredNode = node
        }
        return affinity
    }

    /// Whether to withhold an event from a stream, because it belongs to another tenant or user, or responds to an earlier
    /// connection. `archived` has the archived events with its correlation id.
    ///
    /// A client that has not registered as an agent usually accepts the first response that it sees, and reuses its
    /// name in the next run. A registered agent stores its pending requests and needs their responses after a restart.
    private func skips(
        _ json: RawSpan, at stamp: HybridTimestamp, for stream: Stream, archived: ArchivePage,
        _ tx: borrowing Transaction
    ) -> Bool {
        guard let view = EventView(json) else { return true }
        if stream.scope.tenant != nil {
            guard let event = Attribution(json) else { return true }
            let correlation = json.extracting(view.correlation).array
            let related =
                event.needsRelated(in: stream.scope) ? Attribution.related(to: correlation, archived: archived, tx) : []
            guard let related, event.isVisible(in: stream.scope, related: related) else { return true }
        }
        // An agent's process has its name and a suffix as its id, and may connect before it registers.
        let isAgentProcess = stream.agent != stream.name && Tenancy.agent(of: stream.agent) == stream.name
        guard !isAgentProcess, !tx.agents.exists(stream.agent) else { return false }
        let topic = SoormaTopic(json.extracting(view.address))
        if topic == .actionResults, stamp.time < stream.openedAt { return true }
        guard topic != .actionRequests, let request = requesters[Evidence.hash(json.extracting(view.correlation))]
        else { return false }
        return request.name == stream.name && request.time ?? .max < stream.openedAt
    }

    /// Starts the search of the archive that `skips` needs for an event without a tenant or user. Returns false if it needs none.
    private mutating func searchTenants(of stored: FoundEvent, for session: SessionID, _ tx: inout Transaction) -> Bool
    {
        guard let scope = streams[session]?.scope, scope.tenant != nil, tx.retention.mayFind(from: 0) else {
            return false
        }
        let correlation = tx.events.read(stored, for: .node) { json -> [UInt8]? in
            guard let view = EventView(json), Attribution(json)?.needsRelated(in: scope) == true
            else { return nil }
            return json.extracting(view.correlation).array
        }
        guard let correlation else { return false }
        let query = ArchiveQuery(.correlation(correlation), before: nil, most: Attribution.maximumRelated)
        tenantSearches[tx.retention.search(query)] = session
        return true
    }

    /// Continues with a stream's waiting events after the search for the first one. Without a page, it searches again.
    mutating func deliverWaiting(
        to session: SessionID, _ page: ArchivePage?, _ queues: inout Queues, _ tx: inout Transaction
    ) {
        guard let waiting = streams[session]?.waiting else { return }
        streams[session]?.waiting = []
        for (at, event) in waiting.enumerated() {
            switch deliver(event, archived: at == 0 ? page : nil, &tx) {
            case .sent: break
            case .isFull: queues.setFull(session, true, &tx)
            case .isDone: queues.ack(event.key, of: event.group, by: session, &tx)
            }
        }
    }

    /// `archived` is the result of `searchTenants`, if that has run.
    mutating func deliver(
        _ event: AssignedEvent, archived: ArchivePage? = nil, _ tx: inout Transaction
    ) -> DeliveryResult {
        // The duplicate of an in-flight event may have outlived its log entry.
        guard let stored = tx.event(event.key, orCopy: event.copy)?.event else { return .isDone }
        if streams[event.session]?.waiting.isEmpty == false
            || archived == nil && searchTenants(of: stored, for: event.session, &tx)
        {
            let isKnown = streams[event.session]?.waiting.contains { $0.key == event.key && $0.group == event.group }
            if isKnown == false { streams[event.session]?.waiting.append(event) }
            return .sent
        }
        if let stream = streams[event.session],
            tx.events.read(
                stored, for: .node,
                { skips($0, at: stored.stamp, for: stream, archived: archived ?? ArchivePage(), tx) }) == true
        {
            return .isDone
        }
        // An id that was published at two nodes concurrently is sent only once.
        if let other = recentIDs[event.group, default: RecentIDs()].note(event.id, event.key) {
            let isUnderWay = streams.values.contains { $0.inFlight.contains(other, of: event.group) }
            if isUnderWay { recentIDs[event.group]?.copies[other] = event }
            return isUnderWay ? .sent : .isDone
        }
        let session = event.session
        // The client already has the event; only the group's coordinator has changed.
        if event.attempt > 1, streams[session]?.inFlight.contains(event.key, of: event.group) == true { return .sent }
        var sent: InFlightEvents.Event?
        var known = lastSent?.key == event.key ? lastSent : nil
        known?.group = event.group
        let scope = streams[session]?.scope ?? TenantScope()
        let frame = tx.clients.frame { [meter = tx.meter] out, log in
            sent = log.read(stored, for: .node) { json -> InFlightEvents.Event? in
                meter.charge(steps: Meter.steps(toParse: json))
                guard let fields = try? BusFields(json, isStored: true) else { return nil }
                let start = out.count
                out.append(constant: "event: message\ndata: ")
                Envelope.append(json, fields, in: scope, into: &out)
                EventFrame.escapeSeparators(from: start, into: &out)
                out.append(constant: "\n\n")
                return known ?? InFlightEvents.Event(event, fields, json)
            }
        }
        guard let sent else { return .isDone }
        lastSent = sent
        tx.clients.send(frame, to: session)
        counters.delivered += 1
        if let answer = sent.answer { awaiting[answer, default: []].insert(session) }
        if streams[session]?.inFlight.sent(sent, now: tx.now) == true { tx.clients.notifyWhenEmptied(session) }
        let owed = (streams[session]?.owedBytes ?? 0) + frame.byteCount
        streams[session]?.owedBytes = owed
        return owed > Self.maximumOwedBytes ? .isFull : .sent
    }
}
