import CRDT
import Gossip
import JSON

/// The state behind *live topics*, whose events enter no log (docs/reference/retention.md, "Live topics").
///
/// The node that accepts an event decides by its own retention policies whether it is live. It then delivers it to its
/// subscribers, and sends it to the peers that have any. A peer delivers what it gets, whatever its policies say.
///
/// Delivery is at most once, and in the order in which a node has accepted the events. The frame of an event is its number at
/// that node, as a varint, and its JSON.
package struct LiveTopics: Sendable {
    /// An event is dropped for a peer whose link has this many unsent bytes. Log entries may fill it to twice as much, so
    /// live events cannot stop them.
    static let maximumUnsentBytes = 2 << 20
    /// An event is dropped for a session that is replaying and has not read this many bytes yet.
    static let maximumUnreadBytes = 2 << 20
    /// At least this many of the latest events are recognized if a client sends them again.
    private static let rememberedEvents = 32_768

    struct Counters: Sendable {
        var accepted = 0, sent = 0, received = 0, dropped = 0, repeated = 0
    }

    private(set) var interests = TopicInterests()
    /// The linked peers that do not have this node's patterns yet.
    private(set) var uninformedPeers: Set<ReplicaID> = []
    private(set) var counters = Counters()
    /// Two generations of the events that were delivered here.
    private var recent: Set<EventKey> = [], older: Set<EventKey> = []
    private var lastNumber: UInt64 = 0
    /// For each peer: its current run, and the number of its last event.
    private var senders: [ReplicaID: (nonce: UInt64, number: UInt64)] = [:]

    mutating func linked(_ peer: ReplicaID, nonce: UInt64) {
        uninformedPeers.insert(peer)
        if senders[peer]?.nonce != nonce { senders[peer] = (nonce, 0) }
    }

    mutating func unlinked(_ peer: ReplicaID) {
        uninformedPeers.remove(peer)
        interests.forget(peer)
    }

    /// Forgets the nodes that are no members any more.
    mutating func forgetFormerMembers(_ kernel: borrowing Kernel) {
        let linked = kernel.cluster.mesh.linkedPeers
        senders = senders.filter { kernel.cluster.membership.member($0.key) != nil || linked.contains($0.key) }
    }

    /// Counts a client's event. Returns false if it must not be delivered again. Only a client that has chosen the id
    /// `mayRepeat` an event.
    mutating func accept(_ event: EventView, _ json: RawSpan, mayRepeat: Bool) -> Bool {
        counters.accepted += 1
        return !mayRepeat || isFirstCopy(EventKey(event, json))
    }

    /// Sends an accepted event to the peers that have a subscriber.
    mutating func send(_ event: EventView, _ json: RawSpan, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        var peers: [ReplicaID] = []
        let steps = interests.peers(for: json.extracting(event.address), into: &peers)
        kernel.meter.charge(steps: steps, bytes: json.byteCount * (1 + peers.count))
        if !peers.isEmpty { kernel.trafficBytes &+= json.byteCount }
        lastNumber += 1
        let number = lastNumber
        for peer in peers {
            let isSent =
                kernel.cluster.unsentBytes(to: peer) < Self.maximumUnsentBytes
                && kernel.send(.liveEvent, to: peer, &reaction) { out in
                    out.append(varint: number)
                    out.append(copying: json)
                }
            if isSent { counters.sent += 1 } else { counters.dropped += 1 }
        }
    }

    /// Counts a peer's event. Returns false if it must not be delivered.
    mutating func receive(_ key: EventKey, number: UInt64, from peer: ReplicaID) -> Bool {
        counters.received += 1
        return isInOrder(number, from: peer) && isFirstCopy(key)
    }

    mutating func receive(interests bytes: RawSpan, from peer: ReplicaID) throws(DecodeError) {
        try interests.receive(bytes, from: peer)
    }

    mutating func countDropped(_ copies: Int) { counters.dropped += copies }

    /// False for an event that a later one has overtaken, as when one link replaces another.
    private mutating func isInOrder(_ number: UInt64, from peer: ReplicaID) -> Bool {
        guard let last = senders[peer]?.number, number > last else { return false }
        senders[peer]?.number = number
        return true
    }

    /// False if this node has delivered the event before, because its client has retried it at this node or another.
    private mutating func isFirstCopy(_ key: EventKey) -> Bool {
        if recent.count >= Self.rememberedEvents { older = exchange(&recent, with: []) }
        guard !older.contains(key), recent.insert(key).inserted else {
            counters.repeated += 1
            return false
        }
        return true
    }

    func writeMetrics(into out: inout MetricsWriter) {
        out.counter(
            "live_events_accepted_total", "Events on live topics that this node has accepted.", counters.accepted)
        out.counter("live_events_sent_total", "Copies of live events that were sent to peers.", counters.sent)
        out.counter("live_events_received_total", "Live events from peers.", counters.received)
        out.counter(
            "live_events_dropped_total", "Copies of live events that were dropped under overload.", counters.dropped)
        out.counter(
            "live_events_repeated_total", "Live events that were not delivered a second time.", counters.repeated)
        out.gauge("live_peer_patterns", "Topic patterns to which other nodes have subscribers.", interests.count)
    }

    /// Sends the peers the changes to the topic patterns of this node's subscribers, and all patterns to new peers.
    mutating func sendInterests(_ sessions: inout Sessions, _ kernel: inout Kernel, _ reaction: inout Reaction) {
        let changes = sessions.takeInterestChanges()
        for body in changes { kernel.broadcast(.topicInterests, body, &reaction) }
        guard !uninformedPeers.isEmpty else { return }
        let whole = sessions.topicInterests.whole()
        for peer in exchange(&uninformedPeers, with: []).sorted() {
            for body in whole { kernel.send(.topicInterests, to: peer, &reaction) { $0 += body } }
        }
    }
}

extension NodeError {
    /// - Parameter use: What needs stored events, such as "a queue group".
    package static func live(_ topic: String, so use: String, advice: String) -> NodeError {
        .conflict("the topic \(topic.shown) is live, and \(use) needs stored events").because(
            .topicIsLive, advice: advice)
    }
}
