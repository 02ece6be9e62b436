import CRDT
import Engine
import Events
import Gossip
import JSON
import ServiceKit

/// The command `renew`, which a consumer sends when it has joined a group, and then at intervals.
struct Renewal: JSONRecord {
    var group = GroupField(), events: [UUID] = []

    static let fields: [JSONField<Self>] = [
        .inline(\.group), .field("ids", \.events, .list(of: .uuid, count: 0...GroupOptions.maximumInFlight)),
    ]
}

struct Renewed: JSONView {
    let group: String, ackDeadlineMs: UInt64, maxAttempts: UInt32, dropped: Int

    static let fields: [JSONField<Self>] = [
        .computed("group", \.group, .text),
        .computed("ack_deadline_ms", \.ackDeadlineMs, .count), .computed("max_attempts", \.maxAttempts, .count),
        .computed("dropped", \.dropped, .count, "Events that the group has dropped since it last told a consumer."),
    ]
}

extension Queues {
    /// The prefix of the fields with the number of a group's drops of which a consumer has been told. The highest counts.
    private static let reportedPrefix = "r/"

    /// Starts the deadlines of events again, if the calling connection still holds them.
    mutating func renew(_ renewal: Renewal, _ tx: inout Transaction) throws(NodeError) -> Renewed {
        let (name, session) = (renewal.group.name, try tx.call.requireSession())
        guard tx.clients.presence.mine[session]?.groups[name] != nil, let options = table.groups[name]?.options else {
            throw .notFound("this connection does not consume the group \(name)")
        }
        let until = tx.now.advanced(milliseconds: options.ackDeadlineMs)
        // A node of the previous release would close its link at a renewal.
        let (me, tellsPeers) = (tx.cluster.me, tx.cluster.has(.leasedDeliveries))
        update(name, &tx) { consumers, effects in
            for id in renewal.events {
                guard let key = consumers.key(of: id), let delivery = consumers.deliveries[key],
                    delivery.session == session, tellsPeers || delivery.coordinator == me
                else { continue }
                consumers.renew(key, until: until, into: &effects)
            }
        }
        let dropped = Self.takeUnreportedDrops(of: name, &tx)
        return Renewed(
            group: name, ackDeadlineMs: options.ackDeadlineMs, maxAttempts: options.maxAttempts, dropped: dropped)
    }

    private static func takeUnreportedDrops(of name: String, _ tx: inout Transaction) -> Int {
        let total = dropped(in: name, tx)
        guard total > 0 else { return 0 }
        let fields = tx.documents.fields(of: GroupTable.document(name), prefix: reportedPrefix)
        let reported = fields.map { dropped(in: name, prefix: $0.name, tx) }.max() ?? 0
        guard total > reported else { return 0 }
        var value: [UInt8] = []
        value.append(varint: UInt64(total))
        let change = DocumentMap.Change.set(field: reportedPrefix + tx.cluster.me.description, value: value)
        // A node that cannot write reports the drops later, and so only once.
        return (try? tx.put(GroupTable.document(name), [change])) == nil ? 0 : total - reported
    }
}
