import CRDT
import Engine
import Gossip
import JSON
import Kit

/// Queue groups as clients see them. Consumers and progress are those of the whole cluster, as far as this node knows.
/// Counts of what was done are this node's own since it started.
extension Queues {
    func list(_ request: RequestID, _ tx: inout Transaction) {
        let list = groups.keys.sorted().filter { tx.may(.read, .group, $0) }.map {
            describe($0, isWhole: false, tx)
        }
        reaction.reply(
            request,
            .object([
                ("groups", .array(list)), ("reachable", .number(tx.cluster.membership.aliveCount)),
                ("members", .number(tx.cluster.membership.members.count)),
            ]))
    }

    func describe(_ name: String, isWhole: Bool, _ tx: borrowing Transaction) -> JSONValue {
        guard let group = groups[name] else { return .null }
        var decider = group.decider
        let counters = decider.counters
        let logs = decider.knownLogs.filter { decider.mine[$0] != nil || decider.others[$0] != nil }
        var members = [(key: "group", value: JSONValue.string(name))] + group.options.members
        if let created = group.created { members.append(("created", .time(tx.wallMs(of: created)))) }
        members += [
            ("consumers", .number(decider.consumers.count)),
            ("open", .number(logs.reduce(0) { $0 + decider.joined($1).open.count })),
            ("in_flight", .number(decider.inFlight)), ("pending", .number(decider.items.count - decider.inFlight)),
            ("has_more", .bool(group.backlog != nil)),
            // A rejected event was not delivered.
            ("delivered", .number(counters.delivered - counters.rejected)), ("acked", .number(counters.acked)),
            ("redelivered", .number(counters.redelivered)), ("dead_lettered", .number(counters.deadLettered)),
        ]
        guard isWhole else { return .object(members) }
        let sessions = decider.consumers.map { consumer in
            JSONValue.object([
                ("node", .string(tx.cluster.membership.member(consumer.id.node)?.name ?? "")),
                ("replica", .string(consumer.id.node.description)),
                ("session", .number("\(consumer.id.session.rawValue)")), ("max_in_flight", .number(consumer.limit)),
                ("in_flight", .number(consumer.inFlight)),
            ])
        }
        let progress = logs.map { log in
            let coordinator = decider.coordinator(ofLog: log)
            let settled = decider.joined(log)
            // Earlier entries join the group when a partition heals in which both sides have created it.
            let through = min(settled.through, settled.next(from: decider.first(of: log)) - 1)
            return JSONValue.object(
                [("log", .string(log.description))] + (coordinator.map { [("decider", .string($0.description))] } ?? [])
                    + [
                        ("through", .number(Int(through))), ("open", .number(settled.open.count)),
                    ])
        }
        return .object(members + [("sessions", .array(sessions)), ("logs", .array(progress))])
    }
}
