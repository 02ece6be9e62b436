import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Handing out events.
extension Queues {
    /// Limits the log positions scanned per loop iteration, to keep iterations short.
    private static let scannedPerTurn = 1_024
    /// The CPU budget per loop iteration for matching new events to groups, in `Meter` steps. Deliveries, scans and
    /// dead letters share a second budget of the same size.
    private static let stepsPerTurn = Meter.stepsPerUnit / 2

    package static let background: [BackgroundWork<Self>] = [
        .serve(wake: { $0.serviceDue }) { $0.serveConsumers(&$1) },
        .decide(wake: { $0.decisionsDue }) { $0.coordinateGroups(&$1) },
    ]

    private var serviceDue: Instant? {
        mail.inbox.isEmpty && mail.outbox.isEmpty ? deliveriesDue : Instant(microseconds: 0)
    }

    private var decisionsDue: Instant? {
        guard !isDue else { return Instant(microseconds: 0) }
        return .earliest(.earliest(groupsDue, gate.opensAt), .earliest(watch.nextOrphan, idleDue))
    }

    /// Follows the groups and the cluster, and delivers the events that coordinators have assigned to local consumers.
    private mutating func serveConsumers(_ tx: inout Transaction) {
        followNodeID(tx)
        if !stale.isEmpty { readGroups(&tx) }
        // This must follow `readGroups`, because dropping a group makes its consumers leave.
        if tx.clients.presence.hasChanges { followPresence(&tx) }
        if !table.groups.isEmpty { followCluster(&tx) }
        slice = tx.meter.slice(steps: Self.stepsPerTurn)
        let wasPostponed = deliveriesDue.take() != nil
        if !undelivered.isEmpty, wasPostponed || undeliveredEnd != tx.events.index.end {
            resumeDeliveries(&tx)
        }
        if !mail.inbox.isEmpty { receiveMessages(&tx) }
        finishTurn(&tx)
    }

    /// Assigns the events that this node coordinates, ends overdue attempts, and writes the progress.
    private mutating func coordinateGroups(_ tx: inout Transaction) {
        defer { isDue = false }
        if let idleDue, idleDue <= tx.now { deleteIdleGroups(&tx) }
        if let due = gate.opensAt, due <= tx.now { touched.formUnion(gate.release(at: tx.now)) }
        if let due = groupsDue, due <= tx.now {
            groupsDue = nil
            let soon = tx.now.advanced(milliseconds: 1)
            for (name, group) in table.groups {
                guard let due = group.wake(now: tx.now) else { continue }
                if due <= soon { touched.insert(name) } else { groupsDue = .earliest(groupsDue, due) }
            }
        }
        if !arrived.isEmpty { offerArrived(&tx) }
        slice = tx.meter.slice(steps: Self.stepsPerTurn)
        for name in work(&tx) { groupsDue = .earliest(groupsDue, table.groups[name]?.wake(now: tx.now)) }
    }

    /// Sends the collected frames, and tells the adapter about deleted groups.
    private mutating func finishTurn(_ tx: inout Transaction) {
        if exchange(&reportedDropCount, with: dropCount) != dropCount { adapter.noteDroppedGroups() }
        guard !mail.outbox.isEmpty else { return }
        for (node, frames) in mail.outbox.sorted(by: { $0.key < $1.key }) {
            for frame in frames where !frame.isEmpty { tx.cluster.send(.groups, to: node) { $0 += frame } }
        }
        mail.outbox.removeAll(keepingCapacity: true)
    }

    /// Processes the groups in `touched`, and returns their names.
    private mutating func work(
        _ tx: inout Transaction
    ) -> Set<String> {
        let now = tx.now
        var worked: Set<String> = []
        var budget = Self.scannedPerTurn
        // Handing an event to a local consumer may free capacity for more.
        while !touched.isEmpty || !mail.inbox.isEmpty || !exhausted.isEmpty {
            // Receive first, so that acknowledged events are not handed out again.
            receiveMessages(&tx)
            if !exhausted.isEmpty { publishDeadLetters(&tx) }
            let names = touched.sorted()
            for name in names {
                guard beginDeciding(name, tx) else {
                    touched.remove(name)
                    continue
                }
                worked.insert(name)
                decide(name, .tick, &tx)
                update(name, &tx) { $0.expire(now: now, into: &$1) }
                scan(name, &budget, &tx)
                handOut(name, &tx)
                markLateEvents(name, &tx)
                requestPage(name, &tx)
                touched.remove(name)
            }
        }
        finishTurn(&tx)
        for name in worked.sorted() where beginDeciding(name, tx) { writeProgress(name, &tx) }
        tx.settings.marker?.end()
        return worked
    }

    /// Records the group in the `DecisionMarker`, so that a crash can be attributed to it. Returns false if the group
    /// must be skipped because it is quarantined.
    private mutating func beginDeciding(_ name: String, _ tx: borrowing Transaction) -> Bool {
        guard !tx.cluster.isQuarantined(.group, Name(name)) else {
            quarantined.insert(name)
            return false
        }
        tx.beginDeciding(GroupTable.document(name))
        return true
    }

    private mutating func publishDeadLetters(_ tx: inout Transaction) {
        for (name, key, attempt) in exchange(&exhausted, with: [])
        where table.groups[name]?.decider.isSettled(key) == false {
            deadLetter(key, attempt, of: name, &tx)
        }
    }

    // MARK: - Messages

    private mutating func receiveMessages(
        _ tx: inout Transaction
    ) {
        let now = tx.now
        var next = 0
        // The event that was sent ahead of the next assignment.
        var sent: ArchivedEvent?
        while next < mail.inbox.count {
            let (node, name, message) = mail.inbox[next]
            next += 1
            switch message {
            case .event(let event): sent = event
            case .read(let entries, let filter): readPage(entries, filter: filter, of: name, for: node, tx)
            case .page(let page, let filter): receivePage(page, filter: filter, of: name, from: node, &tx)
            case .assign(let key, let attempt, let session, let deadlineMs):
                let event = sent.take()
                guard table.groups[name] != nil else {
                    mail.send(.reject(key, attempt: attempt, session, isGone: true), of: name, to: node, watch)
                    continue
                }
                // If the group is already done with this event, acknowledge it instead of delivering it again. A
                // coordinator that has just started may not have replicated the other nodes' progress yet.
                guard table.groups[name]?.decider.isSettled(key) == false else {
                    mail.send(.ack(key), of: name, to: node, watch)
                    continue
                }
                // This node has spilled the event, or has evicted it before it knew the group. Let the coordinator send it along.
                if event == nil, node != watch.view.me, tx.events.hasEvicted(key) {
                    mail.send(.missing(key), of: name, to: node, watch)
                    mail.send(.reject(key, attempt: attempt, session, isGone: false), of: name, to: node, watch)
                    mail.send(.free(session, room: GroupOptions.maximumInFlight), of: name, to: node, watch)
                    continue
                }
                update(name, &tx) {
                    $0.assign(
                        key, attempt: attempt, to: session, deadlineMs: deadlineMs, by: node, now: now, into: &$1)
                }
                if let event, EntryKey(event.name) == key, table.groups[name]?.undelivered.last == key {
                    received[name, default: [:]][key] = event
                }
                deliver(name, &tx)
            case .revoke(let key, let attempt):
                update(name, &tx) { $0.revoke(key, attempt: attempt, into: &$1) }
            case .reject, .unreadable, .free, .missing, .renew, .ack, .nack:
                decide(name, .received(message, from: node), &tx)
            }
        }
        mail.inbox.removeAll(keepingCapacity: true)
    }

    /// Passes an input to the group's `GroupDecider`, and carries out the resulting effects.
    mutating func decide(
        _ name: String, _ input: GroupDecider.Input, _ tx: inout Transaction
    ) {
        var effects: [GroupDecider.Effect] = []
        table.groups[name]?.decider.handle(input, now: tx.now, into: &effects)
        carryOut(effects, of: name, &tx)
    }

    private mutating func handOut(_ name: String, _ tx: inout Transaction) {
        guard !RestorePause(tx).holds(document: GroupTable.document(name), tx) else { return }
        if table.groups[name]?.decider.needsMajority == true, !gate.admits(name, &tx) { return }
        var effects: [GroupDecider.Effect] = []
        func isWanted(_ entry: EntryKey, _ position: Int?) -> Bool {
            if let position, !tx.events.holds(position) || !tx.events.index.isCanonicalOrStandIn(position) {
                return false
            }
            // Skip the events of logs that were declared expired. A node that was restored from an old backup may have
            // queued such events before it learned of the expiry.
            return !Receipts.isExpired(entry.log, entry.sequence, tx)
        }
        table.groups[name]?.decider.handOut(now: tx.now, isWanted: isWanted, into: &effects)
        carryOut(effects, of: name, &tx)
    }

    private mutating func carryOut(
        _ effects: [GroupDecider.Effect], of name: String, _ tx: inout Transaction
    ) {
        touch(name)
        for effect in effects {
            switch effect {
            case .send(let node, let message):
                if case .assign(let key, _, _, _) = message, !mail.isCongested(node, watch, tx),
                    let event = table.eventToSend(key, of: name, tx)
                {
                    mail.send(.event(event), of: name, to: node, watch)
                }
                mail.send(message, of: name, to: node, watch)
            case .look(let key): scheduleRescan(from: key, name, &tx)
            case .exhausted(let key, let attempt): exhausted.append((name, key, attempt))
            }
        }
    }

    /// Updates a group's local consumers, and carries out the resulting effects.
    mutating func update(
        _ name: String, _ tx: inout Transaction,
        _ body: (inout LocalConsumers, inout [LocalConsumers.Effect]) -> Void
    ) {
        guard let at = table.groups.index(forKey: name) else { return }
        var effects: [LocalConsumers.Effect] = []
        body(&table.groups.values[at].consumers, &effects)
        touch(name)
        for effect in effects {
            switch effect {
            case .send(let node, let message): mail.send(message, of: name, to: node, watch)
            case .notify(let session): tx.clients.notifyWhenEmptied(session)
            case .deliver(let key): table.groups.values[at].undelivered.append(key)
            }
        }
    }

    /// Updates the local consumers of every group that a session consumes.
    mutating func update(
        _ session: SessionID, _ tx: inout Transaction,
        _ body: (inout LocalConsumers, inout [LocalConsumers.Effect]) -> Void
    ) {
        for name in (tx.clients.presence.mine[session]?.groups ?? [:]).keys.sorted() { update(name, &tx, body) }
    }

    mutating func touch(_ name: String) {
        touched.insert(name)
        isDue = true
    }

    // MARK: - Delivering

    /// The steps that deliveries have used in this loop iteration.
    private func deliverySteps(at now: Instant) -> Int { deliveryWork.turn == now ? deliveryWork.steps : 0 }

    private mutating func resumeDeliveries(_ tx: inout Transaction) {
        guard deliverySteps(at: tx.now) < Self.stepsPerTurn else {
            return deliveriesDue = tx.now.advanced(milliseconds: 1)
        }
        let names = undelivered.sorted()
        let first = names.partitionPoint { $0 > lastServed }
        for name in names[first...] + names[..<first] { deliver(name, &tx) }
    }

    /// Sends assigned events to their local consumers. Events that this node has not replicated yet stay queued.
    private mutating func deliver(
        _ name: String, _ tx: inout Transaction
    ) {
        // Each delivery can cause a flush notification, and so another pass with a new `slice` in the same iteration.
        let (used, start) = (deliverySteps(at: tx.now), tx.meter.total)
        let turn = tx.meter.slice(steps: Self.stepsPerTurn - used)
        guard !tx.meter.isOver(slice), !tx.meter.isOver(turn) else { return postponeDeliveries(of: name, tx) }
        defer {
            deliveryWork = (tx.now, used + tx.meter.total - start)
            if tx.meter.isOver(turn) { lastServed = name }
        }
        let keys = table.groups[name]?.undelivered ?? []
        table.groups[name]?.undelivered = []
        undelivered.remove(name)
        defer { forgetDelivered(name) }
        for key in keys {
            guard let delivery = table.groups[name]?.consumers.deliveries[key], delivery.event == nil else { continue }
            guard !tx.meter.isOver(slice), !tx.meter.isOver(turn) else {
                table.groups[name]?.undelivered.append(key)
                postponeDeliveries(of: name, tx)
                continue
            }
            guard let (event, id) = tx.event(key, orCopy: received[name]?[key]) else {
                table.groups[name]?.undelivered.append(key)
                undelivered.insert(name)
                undeliveredEnd = tx.events.index.end
                continue
            }
            // Less than a quarter of the acknowledgement deadline remains, so return the event for a new attempt.
            guard delivery.until.milliseconds(since: tx.now) > (table.groups[name]?.options.ackDeadlineMs ?? 0) / 4
            else {
                update(name, &tx) { _ = $0.nack(key, delayMs: 0, into: &$1) }
                continue
            }
            // Return the event if the consumer may not read it. Its grants were checked against the group's filter when
            // it joined, but they may not cover a dead letter, an event that names its readers, or a different filter
            // that the group got when a partition healed.
            guard tx.events.isReadable(event, for: tx.clients.caller(of: delivery.session)) else {
                // The group of an adapter belongs to one agent, so no other consumer waits for this event.
                let isForOthers =
                    table.groups[name]?.consumers.consumers[delivery.session]?.acks == .byAdapter
                    && tx.events.read(event, for: .node) { EventView($0)?.readersOnMixedTopic($0) } != nil
                update(name, &tx) { consumers, effects in
                    guard isForOthers else { return consumers.returnUnreadable(key, into: &effects) }
                    consumers.sent(key, id, into: &effects)
                    _ = consumers.ack(key, into: &effects)
                }
                continue
            }
            guard table.groups[name]?.consumers.isAmbiguous(id, for: delivery.session) == false else {
                table.groups[name]?.undelivered.append(key)
                undelivered.insert(name)
                deliveriesDue = deliveriesDue ?? tx.now.advanced(milliseconds: 20)
                continue
            }
            guard table.groups[name]?.consumers.consumers[delivery.session]?.acks == .byAdapter else {
                tx.clients.send(event, to: delivery.session) { out in
                    out.append(constant: ",\"group\":")
                    out.append(json: name)
                    out.append(constant: ",\"attempt\":")
                    out.append(json: UInt64(delivery.attempt))
                }
                update(name, &tx) { $0.sent(key, id, into: &$1) }
                continue
            }
            let assigned = AssignedEvent(
                group: name, key: key, id: id.id, copy: received[name]?[key], attempt: delivery.attempt,
                session: delivery.session)
            let result = adapter.deliver(assigned, &tx)
            update(name, &tx) { $0.sent(key, id, into: &$1) }
            switch result {
            case .sent: break
            case .isFull: setFull(delivery.session, true, &tx)
            case .isDone: update(name, &tx) { _ = $0.ack(key, into: &$1) }
            }
        }
    }

    private mutating func forgetDelivered(_ name: String) {
        guard let events = received.removeValue(forKey: name), undelivered.contains(name) else { return }
        let waiting = Set(table.groups[name]?.undelivered ?? [])
        received[name] = events.filter { waiting.contains($0.key) }
    }

    private mutating func postponeDeliveries(of name: String, _ tx: borrowing Transaction) {
        undelivered.insert(name)
        deliveriesDue = tx.now.advanced(milliseconds: 1)
    }

    /// Sets whether a client's connection is applying backpressure.
    package mutating func setFull(
        _ session: SessionID, _ isFull: Bool, _ tx: inout Transaction
    ) {
        update(session, &tx) { $0.setFull(session, isFull, into: &$1) }
    }

    // MARK: - Scanning the log

    /// Offers newly applied events to the groups whose filters match them.
    private mutating func offerArrived(
        _ tx: inout Transaction
    ) {
        var names: [String] = []
        let offering = tx.meter.slice(steps: Self.stepsPerTurn)
        var matchingSteps = 0
        for event in arrived where tx.events.holds(event.position) {
            guard matchingSteps < Meter.stepsPerPage else {
                scanLater(from: event.position)
                break
            }
            matchingSteps +=
                tx.events.read(at: event.position, for: .node) { table.index.match(event.view, $0, into: &names) } ?? 0
            for name in names {
                guard table.groups[name]?.backlog == nil, !tx.meter.isOver(offering), beginDeciding(name, tx) else {
                    // Leave this event and later ones to a log scan. Make sure that the scan starts here, since one
                    // that is already scheduled may start later.
                    table.groups[name]?.scan(from: event.position)
                    touch(name)
                    continue
                }
                look(at: event.position, event.view, name, &tx)
            }
            names.removeAll(keepingCapacity: true)
        }
        arrived.removeAll(keepingCapacity: true)
    }

    /// Schedules a scan from this log position for all groups.
    mutating func scanLater(from position: Int) {
        for name in table.groups.keys.sorted() {
            table.groups[name]?.scan(from: position)
            touch(name)
        }
    }

    /// Schedules a scan from this entry, because its log may hold events that were not handed out.
    private mutating func scheduleRescan(
        from key: EntryKey, _ name: String, _ tx: inout Transaction
    ) {
        guard let first = table.groups[name]?.decider.first(of: key.log) else { return }
        let paged = table.groups[name]?.decider.paged[key.log] ?? 0
        if key.sequence <= paged, table.groups[name]?.paging == nil { table.groups[name]?.paging = BacklogPaging() }
        let floor = tx.events.firstHeldSequence(of: key.log) ?? .max
        if key.sequence < floor {
            // Of the entries below the floor, only those that retention has kept are left.
            for open in table.groups[name]?.decider.openEntries(of: key.log) ?? []
            where open.sequence > paged && open.sequence < floor && tx.events.position(of: open) == nil {
                decide(name, .void(open), &tx)
            }
            if max(key.sequence, first) < floor { table.groups[name]?.scan(from: 0) }
        }
        let from = max(key.sequence, floor, min(first, tx.events.head(of: key.log) + 1))
        guard let position = tx.events.entryPosition(log: key.log, sequence: from) else { return }
        table.groups[name]?.scan(from: position)
    }

    private mutating func scan(
        _ name: String, _ budget: inout Int, _ tx: inout Transaction
    ) {
        guard table.groups[name]?.isScanning == true, let backlog = table.groups[name]?.backlog else { return }
        var position = tx.events.nextStored(from: backlog)
        while position < tx.events.index.end {
            guard budget > 0, !tx.meter.isOver(slice), table.groups[name]?.acceptsEntries == true else {
                table.groups[name]?.backlog = position
                return
            }
            budget -= 1
            counters.scanned += 1
            look(at: position, nil, name, &tx)
            position = tx.events.nextStored(from: position + 1)
        }
        table.groups[name]?.backlog = nil
    }

    /// Passes the event at a position to a group, if this node coordinates it and it belongs to the group. `known` is
    /// the event's view if it is already known to match the group's filter.
    private mutating func look(
        at position: Int, _ known: EventView?, _ name: String, _ tx: inout Transaction
    ) {
        guard tx.events.holds(position), tx.events.index.jsonOffset(at: position) != nil else { return }
        let key = tx.events.entryKey(at: position)
        guard table.groups[name]?.decider.isSettled(key) == false, !Receipts.isExpired(key.log, key.sequence, tx) else {
            return
        }
        guard key.sequence > table.groups[name]?.decider.paged[key.log] ?? 0 else { return }
        let isOpen = table.groups[name]?.decider.attempt(of: key) != nil
        guard isOpen || table.groups[name]?.decider.coordinator(ofLog: key.log) == watch.view.me else { return }
        var affinity: Affinity?
        if table.groups[name]?.includes(key, timeMs: tx.events.stamp(at: position).milliseconds) == true,
            tx.events.index.isCanonicalOrStandIn(position)
        {
            let (filter, isSticky) = (table.groups[name]?.filter, table.groups[name]?.options.sharing == .sticky)
            affinity = tx.events.read(at: position, for: .node) { json in
                guard let view = known ?? EventView(json), known != nil || filter?.matches(view, json) == true else {
                    return nil
                }
                return isSticky ? adapter.affinity(of: view, json, in: name, tx) : Affinity.none
            }
        }
        if let affinity {
            guard table.groups[name]?.acceptsEntries == true else { return table.groups[name]!.backlog = position }
            decide(name, .found(key, position: position, affinity: affinity), &tx)
        } else if isOpen {
            decide(name, .void(key), &tx)
        }
    }
}

extension Transaction {
    /// An event and its id: from memory, or else from a copy that came in a page. Nil if this node has not applied the event yet, or
    /// has deleted it.
    package func event(_ key: EntryKey, orCopy copy: ArchivedEvent?) -> (event: FoundEvent, id: EventKey)? {
        if let position = events.position(of: key), let id = events.index.key(at: position) {
            return (FoundEvent(at: position, events), id)
        }
        guard let copy, key.sequence <= events.head(of: key.log), !retention.rules.isErased(copy) else { return nil }
        return (FoundEvent(copy), copy.key)
    }
}

extension LogReader {
    /// The log position of an event; nil if this node has not applied it yet, or no longer stores it.
    package func position(of key: EntryKey) -> Int? { eventPosition(log: key.log, sequence: key.sequence) }

    /// Whether this node has applied an event, and no longer has it in memory.
    fileprivate func hasEvicted(_ key: EntryKey) -> Bool {
        position(of: key) == nil && key.sequence < firstHeldSequence(of: key.log) ?? head(of: key.log) + 1
    }

    func entryKey(at position: Int) -> EntryKey {
        let entry = name(ofEntryAt: position)
        return EntryKey(log: entry.log, sequence: entry.sequence)
    }
}
