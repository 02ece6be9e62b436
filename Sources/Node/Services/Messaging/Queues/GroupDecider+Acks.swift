import CRDT
import Engine
import Gossip

/// Acknowledgements, rejections and timeouts of entries that were handed out.
extension GroupDecider {
    /// Frees the capacity that an item occupies at its consumer.
    private mutating func release(_ key: EntryKey) {
        guard case .assigned(let consumer)? = items[key]?.state, let at = index(of: consumer) else { return }
        consumers[at].inFlight -= 1
        consumers[at].credit = min(consumers[at].limit, consumers[at].credit + 1)
    }

    mutating func reject(_ key: EntryKey, _ attempt: UInt32, _ consumer: ConsumerID) {
        guard let item = items[key], item.attempt == attempt, item.state == .assigned(consumer) else { return }
        counters.rejected += 1
        release(key)
        if let at = index(of: consumer) { consumers[at].credit = 0 }
        retryUndelivered(key, item)
    }

    /// Takes an event back from a consumer that may not read it. That costs an attempt only if no other consumer is left.
    mutating func bar(
        _ consumer: ConsumerID, from key: EntryKey, _ attempt: UInt32, now: Instant, into effects: inout [Effect]
    ) {
        guard var item = items[key], item.attempt == attempt, item.state == .assigned(consumer) else { return }
        item.barred = item.barred.filter { index(of: $0) != nil }.union([consumer])
        items[key] = item
        guard !skipped(for: item).isEmpty else {
            return takeBack(key, from: consumer.node, delayMs: GroupMessage.unreadableDelayMs, now: now, into: &effects)
        }
        release(key)
        retryUndelivered(key, item)
    }

    private mutating func retryUndelivered(_ key: EntryKey, _ item: Item) {
        // The consumer did not receive the event, so do not count the attempt. The exception is an assignment that was
        // sent twice, since the other copy may still be accepted.
        if !item.wasResent { items[key]?.attempt = item.attempt - 1 }
        items[key]?.state = .waiting
        retry(key)
    }

    mutating func renew(_ key: EntryKey, _ attempt: UInt32, by node: ReplicaID, now: Instant) {
        guard let item = items[key], item.attempt == attempt, item.isAssigned(at: node) else { return }
        let due = now.advanced(milliseconds: options.ackDeadlineMs)
        guard item.due != due else { return }
        items[key]?.due = due
        watch(AckDeadline(due: due, key: key))
    }

    mutating func watch(_ deadline: AckDeadline) {
        deadlines.append(deadline)
        // Compact the queue. Most deadlines belong to entries that were acknowledged long before.
        if deadlines.count > 2 * Self.maximumOpen { deadlines = deadlines.filter { items[$0.key]?.due == $0.due } }
    }

    mutating func ack(_ key: EntryKey, by node: ReplicaID, into effects: inout [Effect]) {
        guard let item = items[key] else {
            // This node does not coordinate the entry. Remember the acknowledgement anyway, so that it does not deliver
            // the entry again if it later becomes the coordinator.
            guard !isSettled(key), acked.insert(key).inserted else { return }
            ackedOrder.append(key)
            while ackedOrder.count > Self.maximumAcked {
                acked.remove(ackedOrder[ackedOrder.start])
                ackedOrder.removeFirst()
            }
            return
        }
        counters.acked += 1
        guard item.wasTried else {
            // The entry has not been handed out yet. Progress is a high-water mark, so recording it as done now would
            // also skip earlier entries. Remember the acknowledgement, and skip the entry when its turn comes.
            if acked.insert(key).inserted { ackedOrder.append(key) }
            return
        }
        if item.isAssigned(at: node) { release(key) } else { revoke(key, into: &effects) }
        remove(key)
        if mine[key.log]?.settle(key.sequence) == true { dirty.insert(key.log) }
    }

    /// Records an entry as done, so that it is not delivered again.
    mutating func finish(_ key: EntryKey, into effects: inout [Effect]) {
        guard let item = items[key] else {
            if mine[key.log]?.settle(key.sequence) == true { dirty.insert(key.log) }
            return
        }
        let start = passedStart(of: key)
        revoke(key, into: &effects)
        remove(key)
        if item.wasTried {
            mine[key.log]?.settle(key.sequence)
        } else {
            adopt(key.log)
            mine[key.log, default: Settled()].pass(key.sequence, from: start)
        }
        dirty.insert(key.log)
        acked.remove(key)
    }

    /// Takes an item back from its consumer, and notifies the consumer's node.
    mutating func revoke(_ key: EntryKey, into effects: inout [Effect]) {
        guard let item = items[key], case .assigned(let consumer) = item.state else { return }
        release(key)
        effects.append(.send(consumer.node, .revoke(key, attempt: item.attempt)))
    }

    mutating func remove(_ key: EntryKey) {
        if items.removeValue(forKey: key)?.wasTried == false { freshCount -= 1 }
    }

    /// Queues an item for its next attempt, or reports that all attempts have failed.
    mutating func takeBack(
        _ key: EntryKey, from node: ReplicaID, delayMs: UInt64, now: Instant, into effects: inout [Effect]
    ) {
        guard let item = items[key] else { return }
        switch item.state {
        case .waiting, .delayed: return
        case .assigned:
            if item.isAssigned(at: node) { release(key) } else { revoke(key, into: &effects) }
            if item.attempt % Self.takeoverStep >= options.maxAttempts {
                items[key]?.state = .exhausted
                return effects.append(.exhausted(key, attempt: item.attempt))
            }
        case .exhausted: guard delayMs > 0 else { return }
        }
        guard delayMs > 0 else {
            items[key]?.state = .waiting
            return retry(key)
        }
        let due = now.advanced(milliseconds: delayMs)
        delay(key, until: due)
        guard item.state != .exhausted, delayMs >= RetryDelays.shortestMs else { return }
        retryDelays.add(key, until: due)
        dirty.insert(key.log)
    }

    mutating func delay(_ key: EntryKey, until due: Instant) {
        if items[key]?.state != .exhausted { items[key]?.state = .delayed }
        delayed.insert((due, key), at: delayed.firstIndex { due < $0.due } ?? delayed.count)
    }

    mutating func pruneDelays(now: Instant) {
        var delays = retryDelays
        delays.prune(now: now) { isSettled($0) }
        retryDelays = delays
    }

    mutating func expire(now: Instant, into effects: inout [Effect]) {
        while let deadline = deadlines.oldest, deadline.due <= now {
            deadlines.removeFirst()
            guard let item = items[deadline.key], item.due == deadline.due, case .assigned(let consumer) = item.state
            else { continue }
            counters.missedDeadlines += 1
            // Tell the consumer's node to give up the event. It has its own timer for the deadline, but its clock may
            // differ from this node's.
            effects.append(.send(consumer.node, .revoke(deadline.key, attempt: item.attempt)))
            takeBack(deadline.key, from: consumer.node, delayMs: 0, now: now, into: &effects)
        }
        while let first = delayed.first, first.due <= now {
            delayed.removeFirst()
            guard let item = items[first.key] else { continue }
            switch item.state {
            case .delayed:
                items[first.key]?.state = .waiting
                retry(first.key)
            case .exhausted: effects.append(.exhausted(first.key, attempt: item.attempt))
            case .waiting, .assigned: break
            }
        }
    }

    /// The entries of a log that this node has handed out and that are not settled.
    func openEntries(of log: ReplicaID) -> [EntryKey] {
        mine[log]?.open.map { EntryKey(log: log, sequence: $0.sequence) } ?? []
    }
}
