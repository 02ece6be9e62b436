import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Direct messages between agents (docs/reference/agents.md). Any node accepts a message, and every node pushes it to
/// the receiver's local connections. It stays in the receiver's mailbox until a client takes it, at any node.
package struct Mailboxes: Service, ~Copyable {
    package static let declarations = Declarations(limits: [limit])
    static let limit = CountLimit(
        "mailboxes", MailboxIndex.maximum, ceiling: MailboxIndex.maximum, of: [.mailbox],
        remedy:
            "a message to a new name opens one, so close an unused one, as its only sender, its agent or an operator, with "
            + "DELETE /api/bus/mailbox/{agent_id}")
    package static let reconcilers = [
        Reconciler<Self>(queue: { $1(&$0.retired.queue) }, decide: { try $0.checkRetired($1, &$3) })
    ]

    typealias Messages = [Encoded<Message>]

    /// The interval between checks of overfull mailboxes.
    private static let dropEveryMs: UInt64 = 100

    var index = MailboxIndex()
    var retired = RetiredMailboxes()
    var reservations = Reservations()
    var counters = (taken: 0, dropped: 0, shown: 0)
    /// The times from the acceptance of a message until it was pushed to a connected receiver, or taken.
    var latencies = (pushed: Histogram(.seconds), taken: Histogram(.seconds))
    /// When overfull mailboxes are next trimmed.
    private var dropDue: Instant?

    package static let exports = [
        ExportRule.exportOnly(.mailbox, .work).with {
            $0.history = ("hypha.direct_messages.>", { Name(bytes: $0.json[$0.view.address]) })
            $0.selectedWith = { DocumentKind.agent.name(Name(canonical: $0.bytes.span.bytes) ?? $0) }
        }
    ]

    package init() {}

    /// The number of messages that an agent has sent and received, and the number waiting for it. Waiting broadcasts
    /// are excluded, because they do not make one agent busier than another.
    package mutating func load(of agent: Name, _ tx: borrowing Transaction) -> (messages: Int, waiting: Int) {
        guard let mailbox = index.mailbox(of: Name(bytes: agent.canonical), tx) else { return (0, 0) }
        let waiting = mailbox.waiting(mailbox.direct, tx).count { $0.isOffered }
        return (mailbox.sent + mailbox.received, waiting)
    }

    // MARK: - Sending

    /// Accepts a message, and opens the receiver's mailbox if needed. For a duplicate, returns the originally stored
    /// message with status 200.
    mutating func post(_ bytes: RawSpan, _ tx: inout Transaction) throws(NodeError) -> (status: UInt16, event: [UInt8])
    {
        let fields = try MessageFields(bytes)
        if let respelled = try fields.respelled(bytes) { return try post(respelled.span.bytes, &tx) }
        let draft = try MessageDraft(fields, bytes)
        let receiver = Name(bytes: JSONText.canonical(draft.receiver, bytes))
        let isRepeated = draft.key(bytes).flatMap { tx.events.original(of: $0) } != nil
        if receiver == MailboxIndex.broadcastName {
            try tx.checkIsNotDenied(.write, .agent, nil)
        } else if !isRepeated, !tx.documents.exists(DocumentKind.mailbox.name(receiver)) {
            // Validate first, so that a rejected message does not open a mailbox.
            try tx.posting.check(draft, bytes)
            try create(receiver, with: Self.unclaimedMark(of: receiver, tx), &tx)
        } else if !isRepeated, let message = refusal(by: receiver, tx) {
            // Validate first, so that only a permitted sender learns that the mailbox is full.
            try tx.posting.check(draft, bytes)
            throw tx.retention.refusal(message)
        }
        let posted = try tx.posting.post(draft, bytes)
        if !isRepeated {
            postponeClosing(receiver, &tx)
            noteSender(to: receiver, &tx)
        }
        return posted
    }

    /// The command `send` on `/ws`.
    mutating func send(_ command: RawSpan, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        let known = ["message", "type", "ref"]
        var (message, unknown) = (Range<Int>?.none, String?.none)
        try JSONScanner.oneObject(command, "a command") { (scanner, key) throws(JSONError) in
            let (name, value) = (JSONText.text(key, command), try scanner.value(command))
            if name == "message" {
                guard message == nil else { throw JSONError.twice(key) }
                message = value.range
            }
            if !known.contains(name) { unknown = unknown ?? name }
        }
        if let unknown { throw .unknown(field: unknown, known: known) }
        guard let message else { throw .invalid(field: "message", "required, the message to send") }
        let event = try post(command.extracting(message), &tx).event
        guard let id = EventView(event.span.bytes)?.id, let session = tx.call.session else { return .sent }
        let ref = tx.call.ref
        tx.clients.send("sent", to: session, ref: ref) { $0.append(member: "id", canonical: Array(id.text.utf8)) }
        tx.clients.holdConfirmation(to: session, else: .error(ref: ref))
        return .sent
    }

    // MARK: - Mailboxes

    /// Returns the key of an agent's mailbox: the agent's name with JSON escapes, as events store it. Most `agent`
    /// parameters in this module are such keys.
    static func key(of agent: Name) throws(NodeError) -> Name {
        let key = agent.canonical
        guard !key.isEmpty, key.count <= Name.maximumBytes else {
            throw .badQuery("agent_id", "expected a name of 1 to \(Name.maximumBytes) bytes")
        }
        guard agent != MailboxIndex.broadcastName else {
            throw .badQuery("agent_id", "\"broadcast\" is reserved for sending to all agents, and has no mailbox")
        }
        return Name(bytes: key)
    }

    mutating func close(_ agent: Name, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        do throws(NodeError) { try tx.check([.act(as: agent)]) } catch {
            guard try closeAsSender(agent, &tx) else { throw error }
            return .noContent()
        }
        let key = try Self.key(of: agent)
        guard tx.documents.exists(DocumentKind.mailbox.name(key)) else {
            throw .notFound("\(agent.shown) has no mailbox at this node")
        }
        put(key, [.remove], &tx)
        return .noContent()
    }

    /// Opens a mailbox for its agent if it is not open yet. From then on, the mailbox also collects broadcasts.
    mutating func open(
        _ agent: Name, _ tx: inout Transaction
    ) throws(NodeError) {
        guard tx.documents.exists(DocumentKind.mailbox.name(agent)) else { return try create(agent, with: [], &tx) }
        reinstate(agent, &tx)
        claim(agent, &tx)
    }

    private mutating func create(_ agent: Name, with marks: [DocumentMap.Change], _ tx: inout Transaction)
        throws(NodeError)
    {
        try tx.cluster.checkWritable()
        index.refresh(tx)
        makeRoom(&tx)
        let time = tx.cluster.uniqueStamp().time
        let changes: [DocumentMap.Change] = [
            .create, .set(field: Mailbox.openedPrefix + "\(tx.cluster.myLog)") { $0.append(littleEndian: time) },
            Self.setCoordinator(tx.cluster.coordinator(of: agent.text, preferred: nil)),
        ]
        try tx.put(DocumentKind.mailbox.name(agent), changes + marks)
        index.note(agent)
    }

    /// Changes a mark, and creates the mailbox again with its opening time and its receipts. So the same messages
    /// keep waiting if another node expires the mailbox concurrently. By default, it keeps its owner.
    mutating func renew(_ key: Name, _ mark: DocumentMap.Change, for owner: Owner? = nil, _ tx: inout Transaction) {
        guard let mailbox = index.mailbox(of: key, tx), let opened = mailbox.opened else { return }
        let name = DocumentKind.mailbox.name(key)
        let own = Mailbox.openedPrefix + "\(tx.cluster.myLog)"
        var changes: [DocumentMap.Change] = [.create, .set(field: own) { $0.append(littleEndian: opened) }, mark]
        changes += NodeFields(in: name, prefix: Mailbox.openedPrefix).expiring(allBut: own, tx)
        changes += Receipts(in: name, prefix: Mailbox.settledPrefix).changes(copying: mailbox.settled, tx)
        let owner = owner ?? Owner(tx.documents.owner(of: name))
        do throws(NodeError) { try tx.put(name, changes, for: owner) } catch {
            tx.log(.warning, "\(name.shown): \(error.message)")
        }
    }

    static func setCoordinator(_ node: ReplicaID) -> DocumentMap.Change {
        .set(field: Mailbox.coordinatorField) { $0.append(replica: node) }
    }

    mutating func put(
        _ agent: Name, _ changes: [DocumentMap.Change], _ tx: inout Transaction
    ) {
        let name = DocumentKind.mailbox.name(agent)
        do throws(NodeError) { try tx.put(name, changes) } catch {
            tx.log(.warning, "\(name.shown): \(error.message)")
        }
        index.note(agent)
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds { .message }

    package static let interests = Interests(
        documents: [.mailbox, .agent, .restore], occurrences: [.sessions, .requests, .history])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        index.apply(change, tx)
        retired.apply(change, tx)
        if case .document(.restore, _) = change { tx.wake(Self.arrival(for: MailboxIndex.broadcastName)) }
        guard case .event(let event) = change else { return }
        let receiver = tx.events.read(at: event.position, for: .node) { $0.extracting(event.view.address).array }
        if let receiver { tx.wake(Self.arrival(for: Name(bytes: receiver))) }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .opened(let session, let name?):
            // Open an agent's mailbox when it connects. Skip the event streams of protocol adapters, which carry no
            // direct messages.
            guard let form = tx.clients.sessions[session]?.form, form != .adapterStream,
                let agent = try? Self.key(of: name), let caller = tx.clients.sessions[session]?.caller
            else { return }
            try? tx.acting(as: caller) { try open(agent, &$0) }
        case .eventsDeleted: index.uncountRemoved(tx)
        case .withdrawn(let peer, let number): reservations.release(Reservations.Request(peer: peer, number: number))
        default: break
        }
    }

    package static let background: [BackgroundWork<Self>] = [
        .index {
            $0.index.rebuild($1)
            $0.index.compact($1)
        },
        .index(wake: { $0.reservations.wake }) { $0.reservations.sweep($1.now) },
        .record { $0.settleLateCopies(&$1) },
        .decide(wake: { $0.dropDue }) { $0.trim(&$1) },
    ]

    private mutating func trim(_ tx: inout Transaction) {
        if let due = dropDue, due <= tx.now {
            dropDue = nil
            dropExcess(&tx)
        }
        if index.hasOverfull, dropDue == nil { dropDue = tx.now.advanced(milliseconds: Self.dropEveryMs) }
    }

    // MARK: - Live delivery

    /// Pushes a message to the receivers connected to this node. It stays in their mailboxes.
    package mutating func deliver(_ event: AppliedEvent, _ tx: inout Transaction) {
        guard event.kind == .message, tx.clients.sessions.hasAgents, tx.events.holds(event.position) else {
            return
        }
        guard let json = tx.events.read(at: event.position, for: .node, { $0.array }) else { return }
        let view = event.view
        guard let receiver = Name(canonical: json.span.bytes.extracting(view.address)) else { return }
        var agents = [receiver]
        if receiver == MailboxIndex.broadcastName {
            agents = tx.clients.sessions.agentNames.filter { !json[view.agent].elementsEqual($0.canonical) }
        }
        // Encode the message once for all WebSocket clients, and once for all clients of server-sent events.
        var frames: [Sessions.Form: Connections.Frame] = [:]
        for session in agents.flatMap({ tx.clients.sessions.ids(of: $0) }) {
            guard let form = tx.clients.sessions[session]?.form, form != .adapterStream,
                tx.events.mayRead(view, json.span.bytes, for: tx.clients.caller(of: session))
            else { continue }
            if frames[form] == nil {
                frames[form] = tx.clients.frame { out, _ in
                    let isStream = form == .eventStream
                    out.append(constant: isStream ? "event: direct\ndata: " : "{\"type\":\"message\",\"data\":")
                    out += json
                    out.append(constant: isStream ? "\n\n" : "}")
                }
            }
            if let frame = frames[form] { tx.clients.send(frame, to: session) }
            counters.shown += 1
            latencies.pushed.observe(Self.ageUs(at: event.position, tx))
        }
    }

    // MARK: - Metrics

    /// The microseconds since a message was accepted, in whole milliseconds and by the wall clocks of both nodes.
    static func ageUs(at position: Int, _ tx: borrowing Transaction) -> UInt64 {
        (tx.nowMs - min(tx.nowMs, tx.wallMs(of: tx.events.stamp(at: position)))) * 1_000
    }

    package mutating func measureAgents(into out: inout MetricsWriter, _ tx: borrowing Transaction) {
        index.refresh(tx)
        out.gauge("mailboxes", "Open mailboxes, without those of retired agents.", retired.activeCount)
        func samples(_ counts: [(agent: Name, count: Int)], into out: inout MetricsWriter) {
            for (key, count) in counts {
                guard let agent = Name(canonical: key.bytes.span.bytes), tx.may(.read, .agent, agent) else { continue }
                out.sample(["agent": agent.text], count)
            }
        }
        let busiest = index.busiest(MetricsWriter.maximumAgents)
        out.family("agent_messages_sent", .gauge, "Direct messages in memory by sender, for the busiest agents.")
        samples(busiest.map { ($0.agent, $0.sent) }, into: &out)
        out.family("agent_messages_received", .gauge, "Direct messages in memory by receiver, for the busiest agents.")
        samples(busiest.map { ($0.agent, $0.received) }, into: &out)
        out.family("agent_messages_waiting", .gauge, "Direct messages that wait, for the fullest mailboxes.")
        samples(index.fullest(MetricsWriter.maximumAgents), into: &out)
    }

    package func measure(into out: inout MetricsWriter) {
        out.family(
            "message_delivery_seconds", .histogram,
            "Time from the acceptance of a direct message until its delivery here.")
        out.sample(["way": "pushed"], latencies.pushed)
        out.sample(["way": "taken"], latencies.taken)
        out.gauge("mailbox_agents", "Agents that have sent or been sent a message.", index.agentCount)
        out.gauge("messages_waiting", "Messages that may wait in mailboxes.", index.waitingCount)
        out.counter("messages_shown_total", "Messages sent to connected receivers.", counters.shown)
        out.counter("messages_taken_total", "Messages taken by clients of this node.", counters.taken)
        out.counter("messages_dropped_total", "Messages dropped from full mailboxes.", counters.dropped)
        out.counter(
            "messages_forgotten_total",
            "Messages removed from this node's index because a mailbox held twice its limit.", index.forgotten)
        out.counter("messages_unfiled_total", "Messages not indexed because of the limit of agents.", index.unfiled)
        out.gauge("grants", "Reservations of messages for take requests at other nodes.", reservations.count)
    }
}
