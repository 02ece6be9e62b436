import CRDT
import Engine
import Events
import Gossip
import JSON
import ServiceKit

/// Consumers join groups, leave them, and acknowledge events.
extension Queues {
    mutating func subscribe(_ command: Subscription, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        let (name, session) = (command.group.name, try tx.call.requireSession())
        try checkOwner(of: name, tx)
        let filters = try command.filters.read()
        guard filters.count == 1 else { throw .invalid(field: "filters", "a group has one filter") }
        let joined = tx.clients.presence.mine[session]?.groups ?? [:]
        guard joined[name] != nil || joined.count < Presence.maximumGroups else {
            throw .invalid(
                field: "group", "a connection consumes at most \(Presence.maximumGroups) groups; use another connection"
            )
        }
        let isNew = !tx.documents.exists(GroupTable.document(name))
        try open(name, filters[0], command.options, &tx)
        join(session, name, command.options, .byClient, &tx)
        try tx.clients.endDefaultSubscription(of: session)
        // The creator must learn that its group can lose events, even if it has asked for no reply.
        let dropsUnasked = isNew && command.options.whenFull == nil && table.groups[name]?.options.whenFull == .drop
        if tx.call.ref != nil || dropsUnasked { table.confirmSubscription(session, name, &tx) }
        return .sent
    }

    mutating func unsubscribe(_ name: String, _ tx: inout Transaction) throws(NodeError) -> Response<NoContent> {
        let session = try tx.call.requireSession()
        guard tx.clients.presence.mine[session]?.groups[name] != nil else {
            throw .notFound("this connection does not consume the group \(name)")
        }
        tx.clients.presence.leave(session, name)
        isDue = true
        return .noContent()
    }

    /// Responds with a stream of all matching events, or of a share of a group's events.
    mutating func openStream(_ query: StreamQuery, _ tx: inout Transaction) throws(NodeError) -> Response<EventStream> {
        guard let request = tx.call.request else { throw .invalid("a stream needs its own request") }
        let filter = try Filter(scope: query.scope, topic: query.topic, types: query.types, agents: query.agents)
        guard let name = query.group else {
            let cursor = query.lastEventID.isEmpty ? query.cursor : query.lastEventID
            try tx.clients.openStream(request, of: filter, cursor: cursor, agent: query.agent)
            if query.signals {
                let scopes = try Filter(scope: query.scope, topic: nil, types: [], agents: [])
                try tx.clients.watchSignals(SessionID(request.rawValue), [scopes])
            }
            return .sent
        }
        try tx.clients.checkOpen()
        try checkOwner(of: name, tx)
        try open(name, filter, query.options, &tx)
        let session = try tx.clients.openStream(request, agent: query.agent)
        join(session, name, query.options, query.acks == .auto ? .onceSent : .byClient, &tx)
        table.confirmSubscription(session, name, &tx)
        return .sent
    }

    private static func confirm(
        _ type: StaticString, _ session: SessionID, _ name: String, unknown: [UUID], _ tx: inout Transaction
    ) {
        tx.clients.send(type, to: session, ref: tx.call.ref) { out in
            out.append(member: "group", canonical: JSONText.canonical(name))
            out.append(key: "unknown")
            JSONType.list(of: .uuid).write(unknown, into: &out)
        }
    }

    // MARK: - Joining

    /// Creates the group if it does not exist, before a consumer joins it. `name` must be valid. Throws if an existing
    /// group has a different filter or conflicting options.
    package mutating func open(
        _ name: String, _ filter: Filter, _ overrides: GroupOptions.Overrides, _ tx: inout Transaction
    ) throws(NodeError) {
        guard !filter.kind.isPrivate else {
            throw .invalid(
                field: "filter.topic",
                "chat messages are delivered only to members; subscribe without a group")
        }
        guard tx.cluster.allows(.read) else { throw .catchingUp }
        // A consumer receives the group's events and takes them away from other consumers, so it needs both grants.
        try tx.check(.write, .group, Name(name))
        try tx.events.checkMayRead(all: filter)
        if filter.kind == .bus { try tx.retention.checkIsStored(filter.address ?? .everything, for: "a queue group") }
        followNodeID(tx)
        if !stale.isEmpty { readGroups(&tx) }
        if table.groups[name]?.filter == filter, overrides.whenFull != .drop {
            try replaceSponsor(of: name, from: [tx.caller], &tx)
        }
        guard let group = table.groups[name] else { return try make(name, filter, overrides, &tx) }
        if group.filter == filter, overrides.conflict(with: group.options) == nil { return }
        // The request conflicts with the existing group. The error message reveals the group's filter or options, so
        // first check that the caller may see them.
        try table.checkMayChange(name, tx)
        try tx.check(.read, .group, Name(name))
        guard group.filter == filter else {
            let known = String(decoding: group.options.filter, as: UTF8.self)
            throw .conflict(
                "group \(name) has a different filter, \(known); give the same one, or delete the group first")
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
        var options = overrides.options(group: name, filter: text)
        options.whenFull = try whenFull(overrides.whenFull, for: name, filter, tx)
        guard AddressPattern(options.deadLetterTopic.canonical)?.address != nil else {
            throw .invalid(
                field: "dead_letter_topic",
                "\"\(options.deadLetterTopic)\" is not a topic; use dot-separated segments without * and >, such as "
                    + "builds.failed")
        }
        // Nodes publish dead letters on the creator's behalf, so the creator must be allowed to publish on the topic.
        try tx.posting.checkMayPublish(on: options.deadLetterTopic.text)
        if !tx.hasCapacity(Self.limit) { deleteIdlestGroup(&tx) }
        var since: [UInt8] = []
        QueueGroup.startingPoint(tx).encode(into: &since)
        try tx.put(
            GroupTable.document(name),
            [.create, .set(field: "since/\(tx.cluster.myLog)", value: since)] + Self.storing(options, of: name, tx))
        readGroup(name, &tx)
        guard table.groups[name] != nil else {
            throw .conflict("group \(name) could not be created: a node whose clock is ahead has removed its document")
        }
    }

    /// Changes whether a group's full backlog refuses publishers.
    mutating func setWhenFull(
        _ wanted: RetentionPolicy.WhenFull?, of name: String, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        var (options, filter) = (try table.group(name).options, try table.group(name).filter)
        let sponsorship = try table.group(name).sponsorship
        let endsSponsorship = sponsorship == .lapsed || sponsorship != .unneeded && tx.caller.isOperator
        guard let wanted, wanted != options.whenFull || endsSponsorship else { return nil }
        try checkIsCreator(of: name, tx)
        options.whenFull = try whenFull(wanted, for: name, filter, tx)
        let stamp = try tx.put(GroupTable.document(name), Self.storing(options, of: name, tx))
        readGroup(name, &tx)
        return stamp
    }

    /// Adds a session as a consumer of a group. Call `open` first.
    package mutating func join(
        _ session: SessionID, _ name: String, _ overrides: GroupOptions.Overrides, _ acks: AckMode,
        _ tx: inout Transaction
    ) {
        let limit = overrides.maxInFlight ?? GroupOptions.defaultInFlight
        update(name, &tx) { $0.open(session, limit: limit, acks, into: &$1) }
        tx.clients.presence.join(session, name, limit: limit)
    }

    // MARK: - Acknowledging

    /// Acknowledges events, or returns them for a retry if `delayMs` is set.
    mutating func receive(
        _ events: EventIDs, of name: String, delayMs: UInt64?, _ tx: inout Transaction
    ) throws(NodeError) -> Settlement {
        try table.checkMayChange(name, tx)
        try checkOwner(of: name, tx)
        _ = try table.group(name)
        var unknown: [UUID] = []
        let archived = try table.archivedKeys(of: events.all, in: name, tx)
        for id in events.all {
            let sent = table.groups[name]?.consumers.key(of: id)
            guard let key = sent ?? table.entry(withID: id, in: name, tx) ?? archived[id]
            else {
                unknown.append(id)
                continue
            }
            settle(key, of: name, delayMs, &tx)
            if delayMs == nil { ackCopies(of: key, id: id, in: name, &tx) }
        }
        return Settlement(isAck: delayMs == nil, known: events.all.count - unknown.count, unknown: unknown)
    }

    /// Like `receive`, but on `/ws`, where only a command with a `ref` or with unknown ids gets a reply.
    mutating func receiveCommand(
        _ events: EventIDs, of name: String, delayMs: UInt64?, _ tx: inout Transaction
    ) throws(NodeError) -> Response<NoContent> {
        // Without the state, the group or its events would seem unknown. For a route, the core checks this.
        if !tx.cluster.allows(.read) { try tx.cluster.checkReadable() }
        let result = try receive(events, of: name, delayMs: delayMs, &tx)
        if tx.call.ref != nil || !result.unknown.isEmpty {
            Self.confirm(
                result.isAck ? "acked" : "nacked", try tx.call.requireSession(), name, unknown: result.unknown, &tx)
        }
        return .sent
    }

    /// Acknowledges the duplicates of an event. Two nodes may have accepted the same event id, and both copies may have
    /// been delivered. A client acknowledges by id, so that covers all copies.
    private mutating func ackCopies(
        of key: EntryKey, id: UUID, in name: String, _ tx: inout Transaction
    ) {
        // Find the acknowledged copy by the event's id. A lookup by `key` would fail if retention has dropped that
        // copy, while its duplicates may still be stored.
        let positions = tx.events.index.positions(withID: id)
        guard positions.count > 1,
            let position = positions.first(where: {
                tx.events.hasStamp(at: $0) && tx.events.entryKey(at: $0) == key
            })
        else { return }
        for copy in tx.events.copies(of: position) { settle(tx.events.entryKey(at: copy), of: name, nil, &tx) }
    }

    /// Acknowledges an event, or returns it for a retry if `delayMs` is set. Its consumer may be on any node.
    private mutating func settle(
        _ key: EntryKey, of name: String, _ delayMs: UInt64?, _ tx: inout Transaction
    ) {
        var isHere = false
        update(name, &tx) { consumers, effects in
            isHere =
                delayMs.map { consumers.nack(key, delayMs: $0, into: &effects) } ?? consumers.ack(key, into: &effects)
        }
        // No local consumer has the event: a consumer on another node has it, or its deadline has passed. Notify the
        // coordinator.
        guard !isHere, table.groups[name]?.decider.isSettled(key) == false else { return }
        let coordinator = table.groups[name]?.decider.coordinator(of: key)
        if delayMs == nil { table.groups[name]?.consumers.remember(key, coordinator: coordinator ?? key.log) }
        guard let coordinator else { return }
        mail.send(delayMs.map { .nack(key, attempt: 0, delayMs: $0) } ?? .ack(key), of: name, to: coordinator, watch)
    }

    /// Acknowledges an event that an adapter has sent to a session, unless another consumer has the event by now.
    package mutating func ack(
        _ key: EntryKey, of name: String, by session: SessionID, _ tx: inout Transaction
    ) {
        guard table.groups[name]?.consumers.deliveries[key]?.session ?? session == session else { return }
        settle(key, of: name, nil, &tx)
    }
}
