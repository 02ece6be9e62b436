import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Tells retention which events the groups still need. The answers depend only on replicated state, so every node
/// keeps the same events, whichever node coordinates them.
extension Queues {
    private static let droppedPrefix = "d/"

    /// The same, from the group's document.
    package static func owner(of name: String, _ tx: borrowing Transaction) -> Owner {
        Owner(tx.documents.owner(of: GroupTable.document(name)))
    }

    /// The `when_full` of a group that the caller creates or changes. A caller who cannot publish a group's events must
    /// not be able to stop those who can. Neither may a temporary group, whose client may never return.
    func whenFull(
        _ wanted: RetentionPolicy.WhenFull?, for name: String, _ filter: Filter, _ tx: borrowing Transaction
    ) throws(NodeError) -> RetentionPolicy.WhenFull {
        if !isTemporary(name), tx.retention.mayRefuse(filter, for: tx.caller) { return wanted ?? .refuse }
        guard wanted == .refuse else { return .drop }
        guard !isTemporary(name) else {
            throw .invalid(field: "when_full", "a temporary group always drops; use a group with another name")
        }
        throw .forbidden(
            "only a caller who may publish all events of group \(name) can make it refuse publishers; leave out "
                + "when_full, and ask an operator to set it with PATCH /api/groups/{name}")
    }

    /// Adds to a group's count of dropped events.
    package func noteDropped(_ count: Int, in name: String, _ tx: inout Transaction) throws(NodeError) {
        guard table.groups[name] != nil else { return }
        let field = Self.droppedPrefix + tx.cluster.me.description
        var value: [UInt8] = []
        value.append(varint: UInt64(Self.dropped(in: name, prefix: field, tx) + count))
        try tx.put(GroupTable.document(name), [.set(field: field, value: value)])
    }

    /// The number of a group's events that were dropped before it had finished them.
    static func dropped(in name: String, prefix: String = droppedPrefix, _ tx: borrowing Transaction) -> Int {
        tx.documents.fields(of: GroupTable.document(name), prefix: prefix).reduce(0) { sum, field in
            var cursor = ByteCursor(field.value.span.bytes)
            return sum + Int(min((try? cursor.varint(field.value.span.bytes)) ?? 0, 1 << 40))
        }
    }

    /// Checks one group, and one of its buffered events. Both change with the time.
    package func checkInvariants(_ tx: borrowing Transaction) {
        guard !table.groups.isEmpty else { return }
        let turn = Int(truncatingIfNeeded: tx.now.microseconds >> 1)
        let (name, group) = table.groups[
            table.groups.index(table.groups.startIndex, offsetBy: turn % table.groups.count)]
        let decider = group.decider
        // A pending event that is not in memory must be held in the archive, and be looked for there.
        if tx.retention.archivedThrough != nil {
            precondition(
                decider.paged.covers(decider.spilled),
                "group \(name) reads pages up to \(decider.paged), but has spilled \(decider.spilled)")
            precondition(
                !table.maySpill(name) || tx.retention.spilled(inHoldOf: name) == decider.spilled,
                "the archive does not hold the events of group \(name) up to \(decider.spilled)")
        }
        precondition(
            decider.paged.covers(group.unchecked),
            "group \(name) reads pages up to \(decider.paged), but has not checked \(group.unchecked)")
        precondition(
            0...decider.items.count ~= decider.freshCount,
            "group \(name) counts \(decider.freshCount) of its \(decider.items.count) events as new")
        guard !decider.items.isEmpty else { return }
        let items = decider.items
        let (key, item) = items[items.index(items.startIndex, offsetBy: turn % min(items.count, 64))]
        guard let position = item.position else { return }
        precondition(
            item.wasTried || key.sequence > decider.paged[key.log],
            "group \(name) has taken \(key) from memory, although it reads pages up to \(decider.paged[key.log])")
        precondition(
            tx.events.holds(position) || tx.events.index.isDeleted(position)
                || !tx.events.index.isCanonicalOrStandIn(position)
                || decider.isSettled(key) || Receipts.isExpired(key.log, key.sequence, tx),
            "\(key) is pending for group \(name), but has left the memory")
    }

    /// Stops offering events that retention has deleted, or no longer pins for the groups in `names`.
    package mutating func forgetDeleted(
        in names: [String]? = nil, _ tx: inout Transaction, dropped: EntrySet = EntrySet()
    ) {
        for name in names ?? table.groups.keys.sorted() {
            let gone =
                table.groups[name]?.decider.items.filter { key, item in
                    guard let paged = item.paged else { return item.position.map { !tx.events.holds($0) } ?? true }
                    return dropped.contains(key.log, key.sequence) || tx.retention.rules.isErased(paged.event)
                } ?? [:]
            for (key, item) in gone.sorted(by: { $0.key < $1.key }) {
                // Finishing an entry that was never handed out would also settle the waiting ones before it.
                if item.wasTried { decide(name, .void(key), &tx) } else { table.groups[name]?.decider.remove(key) }
            }
            if !gone.isEmpty { touch(name) }
            // Read the page again, so that the archive counts its dropped events before the group passes them.
            guard gone.values.contains(where: { $0.paged != nil && !$0.wasTried }) else { continue }
            table.groups[name]?.decider.startOver()
            decide(name, .clusterChanged(watch.view), &tx)
        }
    }
}
