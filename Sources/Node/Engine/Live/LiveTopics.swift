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

    var interests = TopicInterests()
    /// The linked peers that do not have this node's patterns yet.
    var uninformedPeers: Set<ReplicaID> = []
    var counters = Counters()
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
    mutating func keepSenders(where isMember: (ReplicaID) -> Bool) { senders = senders.filter { isMember($0.key) } }

    mutating func nextNumber() -> UInt64 {
        lastNumber += 1
        return lastNumber
    }

    /// False for an event that a later one has overtaken, as when one link replaces another.
    mutating func isInOrder(_ number: UInt64, from peer: ReplicaID) -> Bool {
        guard let last = senders[peer]?.number, number > last else { return false }
        senders[peer]?.number = number
        return true
    }

    /// False if this node has delivered the event before, because its client has retried it at this node or another.
    mutating func isFirstCopy(_ key: EventKey) -> Bool {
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
}

extension NodeError {
    /// - Parameter use: What needs stored events, such as "a queue group".
    package static func live(_ topic: String, so use: String, advice: String) -> NodeError {
        .conflict("the topic \(topic.shown) is live, and \(use) needs stored events").because(
            .topicIsLive, advice: advice)
    }
}

extension Connections {
    /// Counts a subscriber that a service serves itself, or with -1 its end. The service gets `Occurrence.liveEvent`.
    package func countSubscriber(to pattern: AddressPattern, times: Int) {
        engine.sessions.topicInterests.add(pattern, times: times)
    }
}

extension RetentionView {
    /// Refuses a use of a topic or a pattern that could never get a stored event from a client.
    package func checkIsStored(_ pattern: AddressPattern, for use: String) throws(NodeError) {
        guard rules.isLive(all: pattern) else { return }
        throw .live(
            String(decoding: pattern.text, as: UTF8.self), so: use,
            advice: "use a topic without a live retention policy")
    }
}
