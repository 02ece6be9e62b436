import CRDT
import JSON
import Kit

/// Stands for events that a function has received: a single one, or as a *floor* all events up to a stamp.
///
/// An endless function must never receive an event twice, but cannot remember all ids. A wait takes the oldest event, so
/// old ids can be replaced by a floor for their topic. The latest ids are kept, because events arrive late from other
/// nodes. Waits with a correlation id take events out of order, so their ids have a larger limit of their own.
package struct EventMark: Equatable, JSONRecord {
    package static let maximumIDs = 256, maximumCorrelatedIDs = 1_024, maximumFloors = 64

    /// The digest of the event; nil for a floor.
    package private(set) var id: Name?
    /// The topic or pattern of the wait; nil for a floor of all topics.
    package private(set) var topic: Name?
    package private(set) var stamp = HybridTimestamp(time: 0, replica: ReplicaID(0))
    package var isCorrelated = false

    package static let fields: [JSONField<Self>] = [
        .ifSet("id", \.id, .anyName), .ifSet("topic", \.topic, .anyName), .required("stamp", \.stamp, .stamp),
        .flag("correlated", \.isCorrelated),
    ]

    package init() {}

    package init(id: Name?, topic: Name?, stamp: HybridTimestamp) {
        (self.id, self.topic, self.stamp) = (id, topic, stamp)
    }

    /// A limited number of marks that cover at least the same events.
    static func compact(_ marks: [EventMark]) -> [EventMark] {
        let single = marks.filter { $0.id != nil }.sorted { $0.stamp < $1.stamp }
        let (correlated, ordered) = (single.filter(\.isCorrelated), single.filter { !$0.isCorrelated })
        let old =
            marks.filter { $0.id == nil } + ordered.dropLast(maximumIDs) + correlated.dropLast(maximumCorrelatedIDs)
        var (floors, topics) = ([EventMark](), Set<Name?>())
        for mark in old.sorted(by: { $0.stamp > $1.stamp }) where !topics.contains(nil) && !topics.contains(mark.topic)
        {
            let topic = floors.count < maximumFloors ? mark.topic : nil
            topics.insert(topic)
            floors.append(EventMark(id: nil, topic: topic, stamp: mark.stamp))
        }
        return floors + ordered.suffix(maximumIDs) + correlated.suffix(maximumCorrelatedIDs)
    }
}
