import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Direct messages between agents (docs/guides/messages.md). Any node accepts a message, and every node shows it to receivers
/// that are connected there. It waits in the receiver's mailbox until a client takes it, at any node.
package struct Mailboxes: Service {
    package typealias Request = MailboxesRequest

    /// How many messages a client takes if it does not say.
    static let defaultTake = 100
    /// Full mailboxes are looked at this often, in milliseconds.
    private static let dropEveryMs: UInt64 = 100

    var index = MailboxIndex()
    /// Clients that wait for messages because another node decides.
    var receives = PendingReceives()
    /// Messages that are kept aside for clients of peers.
    var reservations = Reservations()
    /// Clients that wait for a message to an agent, and what they want of it.
    var waits = LongPolls<[UInt8]>()
    var waiting: [RequestID: (wanted: WantedMessages, due: Instant)] = [:]
    /// Whom messages have come for since `answerWaits`.
    private var receivers: Set<[UInt8]> = []
    var counters = Counters()
    /// When full mailboxes are looked at.
    private var dropDue: Instant?

    /// What was done since the start, for the metrics.
    struct Counters: Sendable {
        var refusedMailboxes = 0
        /// Messages taken by clients of this node; takings that waited for another node; of them, those in vain.
        var taken = 0
        var asked = 0
        var timeouts = 0
        /// Messages that this node dropped, as the coordinator of full mailboxes.
        var dropped = 0
        var badFrames = 0
        /// Messages shown to connected receivers.
        var shown = 0
    }

    package init() {}

    /// How many messages an agent has sent and received, and how many wait for it alone: broadcasts make no agent
    /// busier than another.
    package mutating func load(of agent: String, _ tx: borrowing Transaction) -> (messages: Int, waiting: Int) {
        guard let mailbox = index.mailbox(of: JSONText.canonical(agent), tx) else { return (0, 0) }
        let waiting = mailbox.waiting(mailbox.direct, tx).count { tx.events.index.isCanonical($0.position) }
        return (mailbox.sent + mailbox.received, waiting)
    }

    // MARK: - Requests

    package mutating func answer(
        _ request: MailboxesRequest, _ call: Call, _ body: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        switch request {
        case .postMessage:
            let posted = try post(body, &tx)
            reaction.reply(call.id, posted: posted)
        case .take(let agent, let type, let most, let waitMs):
            let wanted = WantedMessages(
                agent: try Self.agent(agent), type: try Self.type(type),
                most: min(max(1, most), tx.settings.mailboxSize))
            if waitMs > 0, !hasMessages(wanted, tx) {
                return try wait(for: wanted, ms: waitMs, call, &tx)
            }
            try take(wanted, for: .request(call.id), by: tx.caller, &tx)
        case .closeMailbox(let name):
            try tx.cluster.checkWritable()
            let agent = try Self.agent(name)
            guard tx.documents.exists(DocumentKind.mailbox.name(agent)) else {
                throw .notFound("\(name.shown) has no mailbox here")
            }
            put(agent, [.remove], &tx)
            reaction.reply(call.id, Reply(status: 204))
        case .peek(let agent, let type, let most):
            let found = try peek(agent, type: type, tx).prefix(most)
            reaction.reply(call.id) { Self.append(found, for: tx.caller, tx, into: &$0) }
        case .count(let agent, let type):
            let count = try peek(agent, type: type, tx).count
            let dropped = index.mailbox(of: try Self.agent(agent), tx)?.dropped ?? 0
            reaction.reply(
                call.id,
                .object([("agent", .string(agent)), ("count", .number(count)), ("dropped", .number(dropped))]))
        case .history(let agent, let run, let since, let limit):
            let found = try history(agent: agent, run: run, since: since, limit: limit, tx)
            reaction.reply(call.id) { Self.append(found, for: tx.caller, tx, into: &$0) }
        case .conversation(let correlation, let limit):
            let found = Self.conversation(correlation, limit: limit, tx)
            reaction.reply(call.id) { Self.append(found, for: tx.caller, tx, into: &$0) }
        case .stats: reaction.reply(call.id, statistics(tx))
        }
    }

    /// Answers the commands `send` and `take` on `/ws`.
    package mutating func perform(
        _ command: String, of session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        try message.checkMembers(command == "send" ? ["message"] : ["max", "message_type"], bytes)
        if command == "send" {
            guard let value = message.value("message", bytes) else {
                throw .invalid(field: "message", "required, the message to send")
            }
            let (_, body) = try post(bytes.extracting(value.range), &tx)
            guard let id = EventView(reaction.bytes.span.bytes.extracting(body))?.id else { return }
            return tx.clients.send("sent", to: session, ref: message.ref) { out in
                out.append(member: "id", canonical: Array(id.text.utf8))
            }
        }
        guard let agent = tx.clients.sessions[session]?.agent else {
            throw NodeError(
                status: 400,
                message: "say first whose mailbox it is: connect with ?agent=NAME, or send {\"type\":\"identify\","
                    + "\"agent\":NAME}")
        }
        if tx.cluster.isCatchingUp { throw .catchingUp }
        let most = try message.number("max", 1...engine.settings.mailboxSize, bytes) ?? Self.defaultTake
        let type = try Self.type(try message.text("message_type", bytes))
        let wanted = WantedMessages(agent: try Self.agent(agent), type: type, most: most)
        let reader = tx.caller
        try take(wanted, for: .session(session, ref: message.ref), by: reader, &tx)
    }

    /// Accepts a message, or answers its repetition. Returns where its JSON lies in the reaction's bytes.
    private mutating func post(
        _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> (status: UInt16, body: Range<Int>) {
        try tx.cluster.checkWritable()
        let draft = try MessageDraft(bytes)
        let receiver = JSONText.canonical(draft.receiver, bytes)
        let isRepeated = draft.id.flatMap { tx.entry(of: $0) } != nil
        if receiver == MailboxIndex.everybody {
            try tx.checkIsNotDenied(.write, .agent, nil)
        } else if !isRepeated, !tx.documents.exists(DocumentKind.mailbox.name(receiver)) {
            try Self.check(draft, bytes, &tx)
            try open(receiver, &tx)
        }
        return try tx.posting.post(draft, bytes)
    }

    /// Throws if posting a message would fail, and writes nothing. A refused message must not open a mailbox.
    private static func check(
        _ draft: MessageDraft, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        tx.beginRehearsal()
        defer { tx.endRehearsal() }
        _ = try tx.posting.post(draft, bytes)
    }

    /// An agent's name from a path or a query, as canonical JSON text.
    static func agent(_ text: String) throws(NodeError) -> [UInt8] {
        let agent = JSONText.canonical(text)
        guard !agent.isEmpty, agent.count <= Name.maximumBytes else {
            throw .badQuery("agent", "expected a name of 1 to \(Name.maximumBytes) bytes")
        }
        guard agent != MailboxIndex.everybody else {
            throw .badQuery("agent", "\"broadcast\" is the receiver that means everybody, and has no mailbox")
        }
        return agent
    }

    static func type(_ text: String?) throws(NodeError) -> MessageType? {
        guard let text else { return nil }
        guard let type = MessageType(text) else {
            throw .badQuery("type", "expected \(MessageType.expected), found \"\(text.shown)\"")
        }
        return type
    }

    // MARK: - Mailboxes

    /// Opens an agent's mailbox unless it is open: from now on broadcasts wait there, too.
    mutating func open(
        _ agent: [UInt8], _ tx: inout Transaction
    ) throws(NodeError) {
        guard !tx.documents.exists(DocumentKind.mailbox.name(agent)) else { return }
        try tx.cluster.checkWritable()
        index.refresh(tx)
        guard index.openCount < MailboxIndex.maximum else {
            counters.refusedMailboxes += 1
            throw NodeError(
                status: 507,
                message: "there are \(MailboxIndex.maximum) mailboxes already; close one that nobody needs with DELETE "
                    + "/api/bus/mailbox/{agent}")
        }
        let time = tx.nextStamp(now: tx.now).time
        var changes: [DocumentMap.Change] = [
            .create, .set(field: Mailbox.openedPrefix + "\(tx.cluster.myLog)") { $0.append(littleEndian: time) },
        ]
        // A node that is catching up may not know that there is a coordinator.
        if !tx.cluster.isCatchingUp { changes.append(Self.setCoordinator(tx.cluster.coordinator(of: agent, preferred: nil))) }
        put(agent, changes, &tx)
    }

    static func setCoordinator(_ node: ReplicaID) -> DocumentMap.Change {
        .set(field: Mailbox.coordinatorField) { $0.append(replica: node) }
    }

    mutating func put(
        _ agent: [UInt8], _ changes: [DocumentMap.Change], _ tx: inout Transaction
    ) {
        let name = DocumentKind.mailbox.name(agent)
        do throws(NodeError) { try tx.put(name, changes) } catch {
            tx.log(.warning, "\(name.shown): \(error.message)")
        }
        index.note(agent)
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds { .message }

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        index.apply(change, tx)
        guard !waits.isEmpty, case .event(let event) = change, tx.events.holds(event.position) else { return }
        tx.events.read(at: event.position, for: .node) { json in
            guard let receiver = (try? MessageFields(json))?[.receiver] else { return }
            receivers.insert(json.extracting(receiver.inner).withUnsafeBytes { Array($0) })
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .opened(let session, let name?):
            // SDKs of Soorma get no messages.
            guard let form = tx.clients.sessions[session]?.form, form != .soormaStream, !tx.cluster.isCatchingUp,
                let agent = try? Self.agent(name)
            else { return }
            try? open(agent, &tx)
        case .closing(let id): waits.hurry(id, tx.now)
        case .abandoned(let id):
            waits.remove(id)
            waiting[id] = nil
            abandon(&tx) { $0 == .request(id) }
        case .closed(let session, _):
            abandon(&tx) { if case .session(session, _) = $0 { true } else { false } }
        case .frame(MailboxFrame.type, let peer, let bytes): receive(bytes, from: peer, &tx)
        case .stopping(let why): giveUpAll(why, &tx)
        default: break
        }
    }

    package mutating func advance(_ tx: inout Transaction) {
        if !tx.cluster.isCatchingUp { index.rebuild(tx) }
        if !receivers.isEmpty || waits.wake.map({ $0 <= tx.now }) ?? false {
            let agents = receivers.sorted { $0.lexicographicallyPrecedes($1) }
            receivers = Set(answerWaits(for: agents, &tx))
        }
        advanceReceives(&tx)
        reservations.sweep(tx.now)
        if let due = dropDue, due <= tx.now {
            dropDue = nil
            if tx.cluster.canDecide { dropExcess(&tx) }
        }
        if index.hasOverfull, dropDue == nil { dropDue = tx.now.advanced(milliseconds: Self.dropEveryMs) }
    }

    package var wake: Instant? {
        guard receivers.isEmpty else { return Instant(microseconds: 0) }
        return .earliest(.earliest(receives.wake, reservations.wake), .earliest(waits.wake, dropDue))
    }

    // MARK: - Showing

    /// Shows a message to the receivers that are connected here. It stays in their mailboxes.
    package mutating func deliver(_ event: AppliedEvent, _ tx: inout Transaction) {
        guard event.kind == .message, tx.clients.sessions.hasAgents, tx.events.holds(event.position) else {
            return
        }
        guard let json = tx.events.read(at: event.position, for: .node, { $0.array }) else { return }
        let view = event.view
        var agents = tx.clients.sessions.agentNames
        if json[view.address].elementsEqual(MailboxIndex.everybody) {
            agents.removeAll { json[view.agent].elementsEqual(JSONText.canonical($0)) }
        } else {
            agents = JSONText.text(canonical: json.span.bytes.extracting(view.address)).map { [$0] } ?? []
        }
        // One frame for all clients on `/ws`, and one for all event streams.
        var frames: [Sessions.Form: Range<Int>] = [:]
        for session in agents.flatMap({ tx.clients.sessions.ids(of: $0) }) {
            guard let form = tx.clients.sessions[session]?.form, form != .soormaStream else { continue }
            // Sessions are found by `String` equality, which also matches other spellings of a name in Unicode.
            guard tx.events.mayRead(view, json.span.bytes, for: tx.clients.caller(of: session)) else { continue }
            let start = reaction.bytes.count
            if frames[form] == nil {
                let isStream = form == .eventStream
                reaction.bytes.append(constant: isStream ? "event: direct\ndata: " : "{\"type\":\"message\",\"data\":")
                reaction.bytes += json
                reaction.bytes.append(constant: isStream ? "\n\n" : "}")
            }
            let frame = frames[form] ?? start..<reaction.bytes.count
            frames[form] = frame
            reaction.effects.append(.send(session, frame))
            counters.shown += 1
        }
    }

    // MARK: - Metrics

    package func measure(into out: inout MetricsWriter) {
        out.gauge("mailbox_waits", "Requests that wait for a message.", waits.count)
        out.gauge("mailboxes", "Mailboxes that are open.", index.openCount)
        out.counter("mailboxes_refused_total", "Mailboxes not opened at the bound.", counters.refusedMailboxes)
        out.gauge("mailbox_agents", "Agents that have sent or been sent a message.", index.agentCount)
        out.gauge("messages_waiting", "Messages that may wait in mailboxes.", index.waitingCount)
        out.counter("messages_shown_total", "Messages sent to connected receivers.", counters.shown)
        out.counter("messages_taken_total", "Messages taken by clients of this node.", counters.taken)
        out.counter("messages_dropped_total", "Messages dropped from full mailboxes.", counters.dropped)
        out.counter("messages_forgotten_total", "Messages forgotten here at twice the bound.", index.forgotten)
        out.counter("messages_unfiled_total", "Messages for more agents than are noted.", index.unfiled)
        out.gauge("takes_waiting", "Takings that wait for another node.", receives.count)
        out.counter("takes_asked_total", "Takings that had to ask another node.", counters.asked)
        out.counter("take_timeouts_total", "Of them, those in vain.", counters.timeouts)
        out.gauge("grants", "Takings of peers that messages are set aside for.", reservations.count)
        out.counter("mailbox_frames_bad_total", "Frames about mailboxes not understood.", counters.badFrames)
    }
}
