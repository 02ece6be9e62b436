import CRDT
import Engine
import Events
import Gossip
import JSON
import NodeCore
import ServiceKit

/// The invariants of resuming clients, across all of their connections: a client receives every matching event exactly
/// once, receives causes before their effects, and is notified of a gap when events are no longer available.
extension Cluster {
    /// Records the delivery of an event to a client, and returns the violation if there is one.
    func shown(_ observed: ObservedEvent, place: Int, to client: Client) -> Violation? {
        let name = EntryName(replica: observed.replica, sequence: observed.sequence)
        func here() -> String {
            "\(observed.key.text), \(observed.sequence) of log \(observed.replica), to client \(client.number) at node "
                + "\(client.session?.node ?? -1)"
        }
        guard client.wants(writeHistory.traits(of: place)) else {
            return Violation("a client receives only matching events", here())
        }
        if let last = client.lastSequence[observed.replica], observed.sequence <= last {
            return Violation(
                "seq rises per replica on each connection", "\(observed.sequence) after \(last): \(here())")
        }
        client.lastSequence[observed.replica] = observed.sequence
        if let broken = isTwice(observed, name, place: place, client) {
            return Violation("no client receives an event twice, even at different nodes", "\(here()): \(broken)")
        }
        if client.start.names(name), !mayBeForgotten(name, since: client.startedAt ?? 0, client) {
            return Violation("a client receives no event from before its subscription", here())
        }
        if let cause = missingCause(of: observed, place: place, client) {
            return Violation(
                "causes come before effects, even at different nodes",
                "\(writeHistory[cause].key.text) was missing before \(here())")
        }
        client.seen[name] = now
        client.shown[place] = Client.Shown(name: name, stamp: observed.stamp, connection: client.connections)
        return nil
    }

    /// Whether a client's cursor may no longer record that the client has received an entry, so that a second delivery
    /// is allowed. Time alone never allows that: a cursor keeps its position in a log for as long as a member may have
    /// that log.
    private func mayBeForgotten(_ name: EntryName, since: UInt64, _ client: Client) -> Bool {
        // A cursor omits a retired log (one whose writer is gone), and relies on the later entry that records the
        // retirement. If a damaged disk loses that entry, the retired log's events may be delivered again. The client
        // gets a gap notice, but possibly only after the repeats: while a member is away, no node can know that the
        // entry is lost.
        let isDestroyed = client.resumedFrom.entries.contains { log in !nodes.contains { log.isNamed(in: $0.read) } }
        let isLost =
            (isDestroyed || client.gaps.contains { $0.to == .max })
            && nodes.contains { $0.disk != nil && $0.diskDamage.wasEverDamaged }
        // Events may also be repeated by a node that lacks the retirement entry although a peer has it. That happens if
        // the node has started from an old disk, or if its clone has confirmed the entry under the same id. If the
        // entry was destroyed in the middle of a log, a placeholder has its sequence number, and the node cannot even
        // tell that it is missing.
        let read = Dictionary(uniqueKeysWithValues: client.readAtConnect.map { (ReplicaID($0), $1) })
        let isSetBack =
            client.session.map { mayMissRetirements(nodes[$0.node]) } == true
            && !client.resumedFrom.missing(from: VersionVector(read)).isEmpty
        // A node that joins later has not confirmed the retirement, whose log may be destroyed before it has a copy.
        let hasMissedIt = isDestroyed && client.session.map { nodes[$0.node].joinedAt > since } == true
        if isLost || isSetBack || hasMissedIt || hadHoles, !client.resumedFrom.names(name) { return true }
        // A node that finds a log at no member still waits for as long as it would remember a dead one. It then omits
        // the log from the cursors that it issues.
        guard mayRegainLostEntries else { return false }
        let rememberedUs = options.forgetMs * (options.profile == .lan ? 1_000 : 100)
        guard now - since >= rememberedUs || since < jumped.at else { return false }
        return client.readAtConnect[name.replica] ?? 0 < name.sequence || !client.resumedFrom.names(name)
    }

    /// Whether cursors may omit a log although this node lacks the entry that retires it. That includes a node that has
    /// joined only one of a clone and its original, because the other does not wait for its confirmation.
    private func mayMissRetirements(_ node: Node) -> Bool {
        node.diskDamage.wasEverDamaged || node.clonedAt != nil || statistics[.clones] > 0 && joinedAfterImage(node)
    }

    /// Describes why a delivery is a forbidden duplicate; nil if it is allowed.
    private func isTwice(_ observed: ObservedEvent, _ name: EntryName, place: Int, _ client: Client) -> String? {
        if let at = client.seen[name] { return mayBeForgotten(name, since: at, client) ? nil : "the same entry" }
        guard let before = client.shown[place] else { return nil }
        // Allow two copies of an event that are ten minutes apart or more, because ids are deduplicated only that long.
        // The shift drops the logical counter of a hybrid timestamp, which leaves milliseconds.
        let apartMs = max(before.stamp, observed.stamp) >> 16 - min(before.stamp, observed.stamp) >> 16
        guard apartMs < 600_000 else { return nil }
        if before.connection == client.connections { return "on one connection" }
        // With limited retention, allow a duplicate of an event that was posted before a time jump. Nodes keep the ids
        // of dropped events for only ten minutes.
        if options.keptEntries > 0, jumped.at > writeHistory[place].requestedAt ?? 0 { return nil }
        // The second copy is a violation only if the node could recognize it as a duplicate: it had applied the copy
        // that the client received first, and has not lost that copy through disk damage.
        let isForgotten = mayBeForgotten(before.name, since: client.seen[before.name] ?? 0, client)
        if !isForgotten, !hadHoles, client.readAtConnect[before.name.replica] ?? 0 >= before.name.sequence {
            return
                "its node had read entry \(before.name.sequence) of log \(before.name.replica), which was "
                + "delivered before"
        }
        statistics.add(.copiesAhead)
        return nil
    }

    /// Returns a cause of this event that the client should have received and has not.
    private func missingCause(of observed: ObservedEvent, place: Int, _ client: Client) -> Int? {
        guard !hadHoles, let origin = deliveries.origins[observed.replica], let taken = origin.place[place],
            !origin.unordered.contains(place)
        else { return nil }
        let from = client.verified[observed.replica] ?? 0
        guard from < taken else { return nil }
        for cause in origin.shown[from..<taken] where lacks(client, cause) { return cause }
        client.verified[observed.replica] = taken
        return nil
    }

    /// Whether an event matches a client's subscription, but was neither delivered nor reported in a gap.
    private func lacks(_ client: Client, _ place: Int) -> Bool {
        guard client.shown[place] == nil, client.wants(writeHistory.traits(of: place)) else { return false }
        if client.mayMiss(deliveries.copies[place] ?? []) || deliveries.isOfDeletedItem(place) { return false }
        // A client that subscribes from the earliest retained event is not owed the events that retention dropped
        // before it subscribed, and gets no gap notice for them.
        let isOld = options.keptEntries > 0 && writeHistory[place].requestedAt ?? 0 <= client.startedAt ?? .max
        return !(client.wantsAll && isOld)
    }

    /// Records the gaps of a `resumed` message, and returns the violation if there is one.
    func resumed(_ client: Client, _ recovered: Bool, _ gaps: [Client.Gap]) -> Violation? {
        func here() -> String { "client \(client.number) at node \(client.session?.node ?? -1): \(gaps)" }
        if recovered != gaps.isEmpty { return Violation("recovered is false exactly if there are gaps", here()) }
        guard !gaps.isEmpty else { return nil }
        statistics.add(.gapsReported)
        client.gaps += gaps
        for (name, at) in client.seen where gaps.contains(where: { $0.covers(name) }) {
            // A cursor falls back to the last surviving entry of a log whose end was destroyed. If the rest of that log is
            // destroyed later, its gap begins there.
            if wasDestroyed(name), !client.resumedFrom.names(name) { continue }
            if mayBeForgotten(name, since: at, client) { continue }
            return Violation("a gap contains no delivered event", here())
        }
        let cursor = client.cursor.flatMap { CompactVector(cursor: $0) } ?? CompactVector()
        for gap in gaps {
            let seen = cursor.entries.contains { $0.matches(ReplicaID(gap.replica)) && $0.sequence >= gap.from }
            if gap.from > gap.to || seen { return Violation("a gap begins after the cursor", "\(gap), \(here())") }
        }
        return nil
    }

    /// Checks the gaps (ranges of missed entries) that a node reports to a resuming client: the entries must really be
    /// unavailable. The check runs when the node sends the report. A slow client may read it seconds later, when a
    /// partition has healed and the entries have arrived.
    func sentGaps(_ gaps: [Client.Gap], to client: Client) -> Violation? {
        guard !gaps.isEmpty else { return nil }
        func here() -> String { "client \(client.number) at node \(client.session?.node ?? -1): \(gaps)" }
        // Whether the gap is for the log of a member that the node did not know when the client connected. Such a gap
        // is allowed, because the node could not wait for that member.
        func isNew(_ gap: Client.Gap) -> Bool {
            gap.to == .max
                && client.unknownAtConnect.contains { gap.covers(EntryName(replica: $0, sequence: gap.from)) }
        }
        for gap in gaps where gap.to == .max {
            if let session = client.session { noteUnknownHolder(of: gap, at: nodes[session.node]) }
            if isNew(gap) { continue }
            if let broken = client.session.flatMap({ lostLogViolation(gap, at: nodes[$0.node]) }) { return broken }
            guard let node = nodeHolding(of: gap, seenBy: client.session?.node) else { continue }
            return Violation(
                "no reachable member has a log that is reported as lost", "node \(node): \(gap), \(here())")
        }
        // Check that no event in a gap is still listed by the node. Skip a node that has merged a snapshot: it may
        // store single events of a log without having applied that log.
        guard let session = client.session, session.isOpen, !nodes[session.node].observer.missesHistory,
            let list = look(nodes[session.node], .get("/api/events?limit=500")).flatMap({
                try? JSONReader.parse($0)
            })
        else { return nil }
        let held = (list.array ?? []).compactMap { ObservedEvent($0) }.first { observed in
            gaps.contains { !isNew($0) && $0.covers(EntryName(replica: observed.replica, sequence: observed.sequence)) }
        }
        return held.map { Violation("a gap contains no event that the node still holds", "\($0), \(here())") }
    }

    /// Returns a node that could have filled the gap: its last applied entry of that log lies in the gap, and node
    /// `observer` considers it present and can receive from it.
    private func nodeHolding(of gap: Client.Gap, seenBy observer: Int?) -> Int? {
        nodes.first { node in
            guard node.isRunning, let vector = node.core?.engine.kernel.cluster.log.vector, let observer,
                !network.isCut(node.index, observer),
                let member = nodes[observer].core?.engine.kernel.cluster.membership.member(node.replica),
                member.isPresent, member.gossip == node.address
            else { return false }
            return vector.entries.contains {
                gap.covers(EntryName(replica: $0.replica.rawValue, sequence: $0.sequence))
            }
        }?.index
    }

    /// Lets all clients read without delay, and checks that each receives every matching event that its node has.
    func checkResumingClients() throws(Violation) {
        for client in clientPool.clients {
            client.readsWithoutDelay = true
            takeAll(client)
        }
        try eventually("every client receives every matching event", withinMs: 5_000) {
            (cluster) throws(Violation) in
            for client in cluster.clientPool.clients where client.startedAt != nil {
                guard let session = client.session, client.isSubscribed else {
                    return "client \(client.number) is not connected"
                }
                let missing = cluster.nodes[session.node].observer.shown.first { cluster.lacks(client, $0) }
                if let missing {
                    return
                        "\(cluster.writeHistory[missing].key.text), \(cluster.deliveries.copies[missing] ?? []), not "
                        + "to client \(client.number) at node \(session.node), which has seen "
                        + "\(client.shown.count)"
                }
            }
            return nil
        }
    }
}
