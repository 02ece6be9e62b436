import API
import CRDT
import Deciding
import Engine
import Gossip
import JSON

/// Consumers join groups, leave them, and acknowledge events.
extension Queues {
    /// Performs a command on `/ws` that is about a queue group: `subscribe`, `unsubscribe`, `ack` or `nack`.
    package mutating func perform(
        _ command: String, of session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        guard let name = try message.text("group", bytes) else {
            throw .invalid(field: "group", "required, the name of the queue group")
        }
        try GroupName.check(name)
        switch command {
        case "subscribe":
            try checkOwner(of: name, engine)
            try message.checkMembers(["group", "filter", "filters", "cursor"] + GroupOptions.Overrides.names, bytes)
            try subscribe(session, name, message, bytes, &engine, &reaction)
            // From now on the client gets the events of its groups, not all events.
            try engine.sessions.subscribe(
                session, [], wantsCursors: false, resume: nil, into: &reaction.effects)
            if message.ref != nil { confirm("subscribed", session, name, ref: message.ref, engine, &reaction) }
        case "unsubscribe":
            try message.checkMembers(["group"], bytes)
            guard engine.presence.mine[session]?.groups[name] != nil else {
                throw .notFound("this connection does not consume the group \(name.prefix(128))")
            }
            engine.presence.leave(session, name)
            isDue = true
            if message.ref != nil { engine.send("unsubscribed", to: session, ref: message.ref, &reaction) }
        default:
            let isAck = command == "ack"
            try message.checkMembers(["group", "id", "ids"] + (isAck ? [] : ["delay_ms"]), bytes)
            let unknown = try receive(isAck: isAck, of: name, bytes, engine, &reaction).unknown
            guard message.ref != nil || !unknown.isEmpty else { return }
            confirm(isAck ? "acked" : "nacked", session, name, ref: message.ref, engine, &reaction) { out in
                out.append(key: "unknown")
                out += JSONValue.texts(unknown).encoded()
            }
        }
    }

    private func confirm(
        _ type: StaticString, _ session: SessionID, _ name: String, ref: [UInt8]?, _ engine: borrowing Engine,
        _ reaction: inout Reaction, _ rest: (inout [UInt8]) -> Void = { _ in }
    ) {
        engine.send(type, to: session, ref: ref, &reaction) { out in
            out.append(key: "group")
            out.append(json: name)
            rest(&out)
        }
    }

    private mutating func subscribe(
        _ session: SessionID, _ name: String, _ message: SessionMessage, _ bytes: RawSpan, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        guard message.value("cursor", bytes) == nil else {
            throw .invalid(field: "cursor", "a group remembers by itself which events are done; subscribe without one")
        }
        let filters = try message.filters(bytes)
        guard filters.count == 1 else { throw .invalid(field: "filters", "a group has one filter") }
        let joined = engine.presence.mine[session]?.groups ?? [:]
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
        try open(name, filters[0], overrides, &engine, &reaction)
        join(session, name, overrides, .byClient, &engine, &reaction)
    }

    /// Answers `GET /api/stream` with a share of a group's events.
    package mutating func openStream(
        _ request: StreamRequest, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkOpen()
        let name = request.group ?? ""
        try GroupName.check(name)
        try checkOwner(of: name, engine)
        let filter = try Filter(
            scope: request.scope, topic: request.topic, types: request.types, agents: request.agents)
        var overrides = GroupOptions.Overrides()
        for (option, text) in request.options.sorted(by: { $0.key < $1.key }) {
            try overrides.read(option, .string(text))
        }
        try open(name, filter, overrides, &engine, &reaction)
        let session = SessionID(call.id.rawValue)
        reaction.effects.append(.stream(call.id))
        engine.opened(session, .eventStream, agent: request.agent, &reaction)
        join(session, name, overrides, request.acksByHand ? .byClient : .onceSent, &engine, &reaction)
        confirm("subscribed", session, name, ref: nil, engine, &reaction)
    }

    // MARK: - Joining

    /// Makes sure that a group with a valid name exists before a consumer joins it. Throws if the group has another
    /// filter or other options than the client gives.
    package mutating func open(
        _ name: String, _ filter: Filter, _ overrides: GroupOptions.Overrides, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        guard !filter.kind.isPrivate else {
            throw .invalid(
                field: "filter.topic",
                "messages in chats go to their members, never to a queue group; subscribe without one")
        }
        guard !engine.isCatchingUp else { throw .catchingUp }
        // A member of a group gets what the group gets, and others no longer do.
        try engine.check(.write, .group, name)
        try engine.checkMayRead(all: filter)
        if !stale.isEmpty { readGroups(&engine, &reaction) }
        guard let group = groups[name] else { return try make(name, filter, overrides, &engine, &reaction) }
        if group.filter == filter, overrides.conflict(with: group.options) == nil { return }
        // The errors below show the group's filter or options.
        try checkMayChange(name, engine)
        try engine.check(.read, .group, name)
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
        _ name: String, _ filter: Filter, _ overrides: GroupOptions.Overrides, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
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
        try engine.checkMayPublish(on: options.deadLetterTopic)
        if groups.count >= Self.maximumGroups { deleteIdlestGroup(&engine, &reaction) }
        guard groups.count < Self.maximumGroups else {
            throw .conflict(
                "there are \(groups.count) groups already, which is the most; delete one that is no longer needed")
        }
        // The vector leaves out logs that have ended. Their entries are older than the group, too.
        var read = engine.cluster.log.vector
        for entry in engine.cluster.log.everKnown.entries where engine.cluster.log.knownSlot(of: entry.replica) != nil {
            read.advance(entry.replica, to: entry.sequence)
        }
        var since: [UInt8] = []
        read.encode(into: &since)
        try engine.put(
            DocumentKind.group.name(name),
            [
                .create, .set(field: "options", value: JSONValue.object(options.members).encoded()),
                .set(field: "since/\(engine.cluster.log.me)", value: since),
            ], &reaction)
        readGroup(name, &engine, &reaction)
        guard groups[name] != nil else {
            throw .conflict("group \(name) could not be made: a node whose clock is ahead has removed its document")
        }
    }

    /// Lets a session consume a group that `open` has found or made.
    package mutating func join(
        _ session: SessionID, _ name: String, _ overrides: GroupOptions.Overrides, _ acks: AckMode,
        _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let limit = overrides.maxInFlight ?? GroupOptions.defaultInFlight
        update(name, &reaction) { $0.open(session, limit: limit, acks, into: &$1) }
        engine.presence.join(session, name, limit: limit)
    }

    // MARK: - Acknowledging

    /// Takes the acks or nacks of events in a body or message. Returns how many events are known here, and the ids of
    /// those that are not.
    mutating func receive(
        isAck: Bool, of name: String, _ bytes: RawSpan, _ engine: borrowing Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> (known: Int, unknown: [String]) {
        try checkMayChange(name, engine)
        let body = try RequestBody(bytes)
        let ids = try Self.ids(body)
        let delayMs = UInt64(try body.number("delay_ms", 0...GroupMessage.maximumMs) ?? 0)
        try checkOwner(of: name, engine)
        try check(name)
        var unknown: [String] = []
        for id in ids {
            let entry = engine.entry(of: id).map { EntryKey(log: $0.log, sequence: $0.sequence) }
            if let key = groups[name]?.consumers.key(of: id) ?? entry {
                settle(key, of: name, &reaction, isAck ? nil : delayMs)
                if isAck { ackCopies(of: key, id: id, in: name, engine, &reaction) }
            } else {
                unknown.append(id.text)
            }
        }
        return (ids.count - unknown.count, unknown)
    }

    /// Two nodes may have accepted one id, and both copies may have been handed out. A client names only the id, so its
    /// acknowledgement counts for all of them.
    private mutating func ackCopies(
        of key: EntryKey, id: UUID, in name: String, _ engine: borrowing Engine, _ reaction: inout Reaction
    ) {
        // Retention may have dropped this copy and not the others.
        let (positions, own) = (engine.index.positions(of: id), EntryName(log: key.log, sequence: key.sequence))
        guard positions.count > 1,
            let position = positions.first(where: {
                $0 >= engine.cluster.log.remembered && engine.name(ofEntryAt: $0) == own
            })
        else { return }
        for copy in engine.copies(of: position) {
            let entry = engine.name(ofEntryAt: copy)
            settle(EntryKey(log: entry.log, sequence: entry.sequence), of: name, &reaction, nil)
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
        update(name, &reaction) { consumers, effects in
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
        settle(key, of: name, &reaction, nil)
    }
}
