import CRDT
import JSON
import ServiceKit

/// Identifies events that a function has received: a single one, a *batch* of them, or as a *floor* all up to a stamp.
///
/// An endless function must never receive an event twice, but cannot remember all ids. The latest ids are kept, because
/// events arrive late from other nodes. A wait without a correlation id takes the oldest event, so a floor for its topic
/// can replace older ids. Any other floor may hide an unreceived event, so those ids are kept in batches while they fit.
struct EventMark: Equatable, JSONRecord {
    /// A search skips the ids and fingerprints one by one, so they must stay below its limit of candidates.
    static let maximumIDs = 256, maximumFingerprints = 8_192, maximumTopics = 64
    private static let batchSize = 256

    /// The digest of a single event.
    private(set) var id: Name?
    /// The events of a batch.
    private(set) var fingerprints: [UInt64] = []
    /// The topic or pattern of the wait; nil for all topics.
    private(set) var topic: Name?
    /// That of the latest event.
    private(set) var stamp = HybridTimestamp(time: 0, replica: ReplicaID(0))
    var isCorrelated = false
    /// For a floor: the number of events in the batches that it has replaced.
    private(set) var forgottenCount: UInt64 = 0

    static let fields: [JSONField<Self>] = [
        .ifSet("id", \.id, .anyName), .ifSet("topic", \.topic, .anyName), .required("stamp", \.stamp, .stamp),
        .flag("correlated", \.isCorrelated),
        .field("fingerprints", \.fingerprints, .list(of: .count)).omitting(json: "[]"),
        .field("forgotten", \.forgottenCount, .count).omitting(json: "0"),
    ]

    init() {}

    init(id: Name?, topic: Name?, stamp: HybridTimestamp) {
        (self.id, self.topic, self.stamp) = (id, topic, stamp)
    }

    var isFloor: Bool { id == nil && fingerprints.isEmpty }

    /// A hash of 53 bits, which every JSON parser keeps exact.
    static func fingerprint(of id: Name) -> UInt64 {
        let text = id.canonical
        return XXH64.hash(text.span.bytes) >> 11
    }

    /// A limited number of marks that cover at least the same events.
    static func compact(_ marks: [EventMark]) -> [EventMark] {
        let single = marks.filter { $0.id != nil }.sorted { $0.stamp < $1.stamp }
        var summary = Summary()
        for mark in marks.filter({ $0.id == nil }) + single.dropLast(maximumIDs) { summary.add(mark) }
        summary.trim()
        return summary.floors + summary.batches + single.suffix(maximumIDs)
    }

    /// The floors and batches that replace old ids.
    private struct Summary {
        private(set) var floors: [EventMark] = [], batches: [EventMark] = []
        private var topics: Set<Name> = []

        mutating func add(_ mark: EventMark) {
            if let topic = mark.topic, topics.count < maximumTopics { topics.insert(topic) }
            let topic = mark.topic.flatMap { topics.contains($0) ? $0 : nil }
            if !mark.fingerprints.isEmpty {
                batches.append(mark)
            } else if let id = mark.id, mark.isCorrelated || topic == nil {
                addToBatch(id, on: topic, stamp: mark.stamp)
            } else {
                raiseFloor(on: topic, to: mark.stamp, forgetting: mark.forgottenCount)
            }
        }

        /// Turns batches into floors until the rest fit. Full ones go first, so that a busy topic spares a quiet one.
        mutating func trim() {
            batches.sort { ($1.fingerprints.count, $0.stamp) < ($0.fingerprints.count, $1.stamp) }
            while batches.reduce(0, { $0 + $1.fingerprints.count }) > maximumFingerprints {
                let batch = batches.removeFirst()
                raiseFloor(on: batch.topic, to: batch.stamp, forgetting: UInt64(batch.fingerprints.count))
            }
        }

        private mutating func addToBatch(_ id: Name, on topic: Name?, stamp: HybridTimestamp) {
            let at = batches.lastIndex { $0.topic == topic && $0.fingerprints.count < batchSize } ?? batches.count
            if at == batches.count { batches.append(EventMark(id: nil, topic: topic, stamp: stamp)) }
            batches[at].fingerprints.append(fingerprint(of: id))
            batches[at].stamp = max(batches[at].stamp, stamp)
        }

        private mutating func raiseFloor(on topic: Name?, to stamp: HybridTimestamp, forgetting count: UInt64) {
            let at = floors.firstIndex { $0.topic == topic } ?? floors.count
            if at == floors.count { floors.append(EventMark(id: nil, topic: topic, stamp: stamp)) }
            floors[at].forgottenCount &+= count
            floors[at].stamp = max(floors[at].stamp, stamp)
        }
    }
}
