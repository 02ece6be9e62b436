import CRDT
import Gossip
import JSON

/// The topic patterns to which each node has a subscriber, so that a live event goes only to the nodes that need it.
///
/// This is soft state. A node sends all its patterns over each new link, and afterwards only the changes. It announces
/// patterns whether or not their topics are live, because a peer may learn of a live policy first.
///
/// A frame is a byte that is 1 if it replaces the sender's earlier patterns, a count, and for each change a byte (1 for added,
/// 0 for removed) and the pattern's text with its length.
struct TopicInterests: Sendable {
    /// A peer with more patterns gets all live events, until its link opens again.
    private static let maximumPerPeer = 65_536
    private static let perFrame = 1_000

    /// This node's patterns. Each is counted once for each channel, replaying session or adapter's subscription.
    struct Own: Sendable {
        fileprivate var counts: [AddressPattern: Int] = [:]
        /// The patterns that have appeared or disappeared since the last announcement.
        fileprivate var changed: Set<AddressPattern> = []

        var hasChanges: Bool { !changed.isEmpty }
        var count: Int { counts.count }

        mutating func add(_ pattern: AddressPattern, times: Int) {
            let (old, new) = (counts[pattern] ?? 0, (counts[pattern] ?? 0) + times)
            counts[pattern] = new > 0 ? new : nil
            if (old > 0) != (new > 0) { changed.formSymmetricDifference([pattern]) }
        }

        mutating func add(_ filter: Filter, times: Int) {
            if filter.kind == .bus { add(filter.address ?? .everything, times: times) }
        }

        /// The frames with the changes since the last call.
        mutating func takeChanges() -> [[UInt8]] { frames(exchange(&changed, with: []), isWhole: false) }

        /// The frames with all patterns. A later change that they already contain has no effect.
        func whole() -> [[UInt8]] { frames(counts.keys, isWhole: true) }

        private func frames(_ patterns: some Sequence<AddressPattern>, isWhole: Bool) -> [[UInt8]] {
            let all = patterns.map { (text: $0.text, isAdded: counts[$0] != nil) }
                .sorted { $0.text.lexicographicallyPrecedes($1.text) }
            return stride(from: 0, to: max(isWhole ? 1 : 0, all.count), by: TopicInterests.perFrame).map { start in
                let part = all[start...].prefix(TopicInterests.perFrame)
                var out: [UInt8] = [isWhole && start == 0 ? 1 : 0]
                out.append(varint: UInt64(part.count))
                for (text, isAdded) in part {
                    out.append(isAdded ? 1 : 0)
                    out.append(varint: UInt64(text.count))
                    out += text
                }
                return out
            }
        }
    }

    /// A filter without a pattern stands for those beyond the limit.
    private var filters: [ReplicaID: Set<Filter>] = [:]
    private var index = FilterIndex<ReplicaID>()

    var count: Int { index.count }

    /// Appends the peers that have a subscriber for a topic, sorted. Returns the cost in `Meter` steps.
    func peers(for topic: RawSpan, into peers: inout [ReplicaID]) -> Int {
        index.match(.bus, address: topic, into: &peers)
    }

    mutating func forget(_ peer: ReplicaID) {
        for filter in filters.removeValue(forKey: peer) ?? [] { index.remove(filter, peer) }
    }

    mutating func receive(_ bytes: RawSpan, from peer: ReplicaID) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        if try cursor.u8(bytes) == 1 { forget(peer) }
        for _ in 0..<(try cursor.count(bytes, limit: Self.perFrame)) {
            let isAdded = try cursor.u8(bytes) == 1
            guard
                let pattern = AddressPattern(bytes.extracting(try cursor.block(bytes, limit: Frame.maximumBytes)).array)
            else { throw .badValue(field: "pattern") }
            var filter = Filter(kind: .bus, address: pattern)
            guard isAdded else {
                if filters[peer]?.remove(filter) != nil { index.remove(filter, peer) }
                continue
            }
            if filters[peer]?.count ?? 0 >= Self.maximumPerPeer { filter.address = nil }
            if filters[peer, default: []].insert(filter).inserted { index.insert(filter, peer) }
        }
    }
}
