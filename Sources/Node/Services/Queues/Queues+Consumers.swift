import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Consumers join groups, leave them, and acknowledge events.
extension Queues {
    /// Performs a command on `/ws` that is about a queue group: `subscribe`, `unsubscribe`, `ack` or `nack`.
    package mutating func perform(
        _ command: String, of session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        guard let name = try message.text("group", bytes) else {
            throw .invalid(field: "group", "required, the name of the queue group")
        }
        try GroupName.check(name)
        switch command {
        case "subscribe":
            try checkOwner(of: name, tx)
            try message.checkMembers(["group", "filter", "filters", "cursor"] + GroupOptions.Overrides.names, bytes)
            try subscribe(session, name, message, bytes, &tx)
            // From now on the client gets the events of its groups, not all events.
            try tx.clients.sessions.subscribe(
                session, [], wantsCursors: false, resume: nil, into: &reaction.effects)
            if message.ref != nil { confirm("subscribed", session, name, ref: message.ref, &tx) }
        case "unsubscribe":
            try message.checkMembers(["group"], bytes)
            guard tx.clients.presence.mine[session]?.groups[name] != nil else {
                throw .notFound("this connection does not consume the group \(name.prefix(128))")
            }
            tx.clients.presence.leave(session, name)
            isDue = true
            if message.ref != nil { tx.clients.send("unsubscribed", to: session, ref: message.ref) }
        default:
            let isAck = command == "ack"
            try message.checkMembers(["group", "id", "ids"] + (isAck ? [] : ["delay_ms"]), bytes)
            let unknown = try receive(isAck: isAck, of: name, bytes, &tx).unknown
            guard message.ref != nil || !unknown.isEmpty else { return }
            confirm(isAck ? "acked" : "nacked", session, name, ref: message.ref, &tx) { out in
                out.append(key: "unknown")
                out += JSONValue.texts(unknown).encoded()
            }
        }
    }

    private func confirm(
        _ type: StaticString, _ session: SessionID, _ name: String, ref: [UInt8]?, _ tx: inout Transaction, _ rest: (inout [UInt8]) -> Void = { _ in }
    ) {
        tx.cluster.send(type, to: session, ref: ref) { out in
            out.append(key: "group")
            out.append(json: name)
            rest(&out)
        }
    }

    private mutating func subscribe(
        _ session: SessionID, _ name: String, _ message: SessionMessage, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) {
        guard message.value("cursor", bytes) == nil else {
            throw .invalid(field: "cursor", "a group remembers by itself which events are done; subscribe without one")
        }
        let filters = try message.filters(bytes)
        guard filters.count == 1 else { throw .invalid(field: "filters", "a group has one filter") }
        let joined = tx.clients.presence.mine[session]?.groups ?? [:]
        guard joined[name] != nil || joined.count < Presence.maximumGroups else {
            throw .invalid(
                field: "group", "a connection consumes at most \(Presence.maximumGroups) groups; use another connection"
            )
        }
        var overrides = GroupOptions.Overrides()
        for option in GroupOptions.Overrides.names {
            guard let value = message.value(option, bytes) else { continue }
            try overrides.read("\(option)", (try? JSONValue(bytes.extracting(value.range))) ?? .null)
        }
        try open(name, filters[0], overrides, &tx)
        join(session, name, overrides, .byClient, &tx)
    }

    /// Answers `GET /api/stream` with a share of a group's events.
    package mutating func openStream(
        _ request: StreamRequest, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.checkOpen()
        let name = request.group ?? ""
        try GroupName.check(name)
        try checkOwner(of: name, tx)
        let filter = try Filter(
            scope: request.scope, topic: request.topic, types: request.types, agents: request.agents)
        var overrides = GroupOptions.Overrides()
        for (option, text) in request.options.sorted(by: { $0.key < $1.key }) {
            try overrides.read(option, .string(text))
        }
        try open(name, filter, overrides, &tx)
        let session = SessionID(call.id.rawValue)
        reaction.effects.append(.stream(call.id))
        tx.opened(session, .eventStream, agent: request.agent)
        join(session, name, overrides, request.acksByHand ? .byClient : .onceSent, &tx)
        confirm("subscribed", session, name, ref: nil, &tx)
    }

    // MARK: - Joining

    /// Makes sure that a group with a valid name exists before a consumer joins it. Throws if the group has another
    /// filter or other options than the client gives.
    package mutating func open(
        _ name: String, _ filter: Filter, _ overrides: GroupOptions.Overrides, _ tx: inout Transaction
    ) throws(NodeError) {
        guard !filter.kind.isPrivate else {
            throw .invalid(
                field: "filter.topic",
                "messages in chats go to their members, never to a queue group; subscribe without one")
        }
        guard !tx.cluster.isCatchingUp else { throw .catchingUp }
        // A member of a group gets what the group gets, and others no longer do.
        try tx.check(.write, .group, name)
        try tx.events.checkMayRead(all: filter)
        if !stale.isEmpty { readGroups(&tx) }
        guard let group = groups[name] else { return try make(name, filter, overrides, &tx) }
        if group.filter == filter, overrides.conflict(with: group.options) == nil { return }
        // The errors below show the group's filter or options.
        try checkMayChange(name, tx)
        try tx.check(.read, .group, name)
        guard group.filter == filter else {
            let known = String(decoding: group.options.filter, as: UTF8.self)
            throw .conflict("group \(name) has another filter, \(known); give the same one, or delete the group first")
        }
        if let conflict = overrides.conflict(with: group.options) {
            throw .conflict(
                "the \(conflict) in group \(name); give the same or leave it out, or delete the group first")
        }
    }

    private mutating func make(
        _ name: String, _ filter: Filter, _ overrides: GroupOptions.Overrides, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        var text: [UInt8] = []
        filter.encode(into: &text)
        let options = overrides.options(group: name, filter: text)
        guard AddressPattern(JSONText.canonical(options.deadLetterTopic))?.address != nil else {
            throw .invalid(
                field: "dead_letter_topic",
                "\"\(options.deadLetterTopic)\" is no topic; give one with segments between dots, as in "
                    + "dead-letter.builds, without * and >")
        }
        // The nodes publish there in the group's name.
        try tx.posting.checkMayPublish(on: options.deadLetterTopic)
        if groups.count >= Self.maximumGroups { deleteIdlestGroup(&tx) }
        guard groups.count < Self.maximumGroups else {
            throw .conflict(
                "there are \(groups.count) groups already, which is the most; delete one that is no longer needed")
        }
        // The vector leaves out logs that have ended. Their entries are older than the group, too.
        var read = tx.events.vector
        for entry in tx.cluster.log.everKnown.entries where tx.cluster.log.knownSlot(of: entry.replica) != nil {
            read.advance(entry.replica, to: entry.sequence)
        }
        var since: [UInt8] = []
        read.encode(into: &since)
        try tx.put(
            DocumentKind.group.name(name),
            [
                .create, .set(field: "options", value: JSONValue.object(options.members).encoded()),
                .set(field: "since/\(tx.cluster.myLog)", value: since),
            ])
        readGroup(name, &tx)
        guard groups[name] != nil else {
            throw .conflict("group \(name) could not be made: a node whose clock is ahead has removed its document")
        }
    }

    /// Lets a session consume a group that `open` has found or made.
    package mutating func join(
        _ session: SessionID, _ name: String, _ overrides: GroupOptions.Overrides, _ acks: AckMode,
        _ tx: inout Transaction
    ) {
        let limit = overrides.maxInFlight ?? GroupOptions.defaultInFlight
        update(name) { $0.open(session, limit: limit, acks, into: &$1) }
        tx.clients.presence.join(session, name, limit: limit)
    }

    // MARK: - Acknowledging

    /// Takes the acks or nacks of events in a body or message. Returns how many events are known here, and the ids of
    /// those that are not.
    mutating func receive(
        isAck: Bool, of name: String, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> (known: Int, unknown: [String]) {
        try checkMayChange(name, tx)
        let body = try RequestBody(bytes)
        let ids = try Self.ids(body)
        let delayMs = UInt64(try body.number("delay_ms", 0...GroupMessage.maximumMs) ?? 0)
        try checkOwner(of: name, tx)
        try check(name)
        var unknown: [String] = []
        for id in ids {
            let entry = tx.entry(of: id).map { EntryKey(log: $0.log, sequence: $0.sequence) }
            if let key = groups[name]?.consumers.key(of: id) ?? entry {
                settle(key, of: name, isAck ? nil : delayMs)
                if isAck { ackCopies(of: key, id: id, in: name, &tx) }
            } else {
                unknown.append(id.text)
            }
        }
        return (ids.count - unknown.count, unknown)
    }

    /// Two nodes may have accepted one id, and both copies may have been handed out. A client names only the id, so its
    /// acknowledgement counts for all of them.
    private mutating func ackCopies(
        of key: EntryKey, id: UUID, in name: String, _ tx: inout Transaction
    ) {
        // Retention may have dropped this copy and not the others.
        let (positions, own) = (tx.events.index.positions(of: id), EntryName(log: key.log, sequence: key.sequence))
        guard positions.count > 1,
            let position = positions.first(where: {
                $0 >= tx.cluster.log.remembered && tx.events.name(ofEntryAt: $0) == own
            })
        else { return }
        for copy in tx.events.copies(of: position) {
            let entry = tx.events.name(ofEntryAt: copy)
            settle(EntryKey(log: entry.log, sequence: entry.sequence), of: name, nil)
        }
    }

    private static func ids(_ body: RequestBody) throws(NodeError) -> [UUID] {
        var values = body["id"].map { [$0] } ?? []
        if let list = body["ids"] {
            guard let elements = list.elements else {
                throw .invalid(field: "ids", "expected an array of event ids, found \(list.phrase)")
            }
            values += elements
        }
        guard (1...10_000).contains(values.count) else {
            throw .invalid(field: "ids", "expected the id of an event as \"id\", or 1 to 10000 as \"ids\"")
        }
        let ids = values.compactMap { $0.string.flatMap { UUID($0) } }
        guard ids.count == values.count else { throw .invalid(field: "ids", "expected ids of events, each a UUID") }
        return ids
    }

    /// Acknowledges an event, or with a delay gives it back, whichever node's consumer has it.
    private mutating func settle(
        _ key: EntryKey, of name: String, _ reaction: inout Reaction, _ delayMs: UInt64?
    ) {
        var isHere = false
        update(name) { consumers, effects in
            isHere =
                delayMs.map { consumers.nack(key, delayMs: $0, into: &effects) } ?? consumers.ack(key, into: &effects)
        }
        // Otherwise a consumer of another node has it, or the deadline is over.
        guard !isHere, groups[name]?.decider.isSettled(key) == false else { return }
        let coordinator = groups[name]?.decider.coordinator(of: key)
        if delayMs == nil { groups[name]?.consumers.remember(key, coordinator: coordinator ?? key.log) }
        guard let coordinator else { return }
        send(delayMs.map { .nack(key, attempt: 0, delayMs: $0) } ?? .ack(key), of: name, to: coordinator)
    }

    /// Acknowledges an event that an adapter has sent to a session, unless another consumer has the event by now.
    package mutating func ack(
        _ key: EntryKey, of name: String, by session: SessionID, _ reaction: inout Reaction
    ) {
        guard groups[name]?.consumers.deliveries[key]?.session ?? session == session else { return }
        settle(key, of: name, nil)
    }
}
