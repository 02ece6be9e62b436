import CRDT
import Gossip
import JSON

/// An index lookup that narrows a search for events.
package enum SearchKey: Hashable, Sendable {
    case ids(Set<UUID>)
    /// A scope, topic, receiver or chat, as canonical text.
    case address(EventKind, [UInt8])
    /// The correlation id of a bus event or message, or the trace id of a SEMP event, as canonical text.
    case correlation([UInt8])
    /// Like `correlation`, and also the `trace_id` of a bus event.
    case trace([UInt8])
    case filter(Filter)
    /// The events that refer to a blob.
    case blob(BlobDigest)
    /// Several addresses, each within its own range of hybrid times.
    case addresses(EventKind, [[UInt8]: ClosedRange<UInt64>])
    /// The events that match any of up to `maximumAlternatives` keys. A request that needs several keys must use this, because
    /// the result of its first search may expire while it waits for the next.
    case any([SearchKey])

    package static let maximumAlternatives = 256

    func matches(_ view: EventView, _ json: RawSpan, at time: UInt64) -> Bool {
        switch self {
        case .ids(let ids): ids.contains(view.id)
        case .address(let kind, let text): view.kind == kind && json.extracting(view.address).isEqual(to: text)
        case .correlation(let text): json.extracting(view.traceOrCorrelation).isEqual(to: text)
        case .trace(let text):
            json.extracting(view.trace).isEqual(to: text) || json.extracting(view.correlation).isEqual(to: text)
        case .filter(let filter): filter.lists(view, json)
        case .blob(let digest): BlobDigest.references(in: json).contains(digest)
        case .addresses(let kind, let times):
            view.kind == kind && times[json.extracting(view.address).array]?.contains(time) == true
        case .any(let keys): keys.contains { $0.matches(view, json, at: time) }
        }
    }
}

extension EventView {
    var traceOrCorrelation: Range<Int> { kind == .semp ? trace : correlation }
}

/// Recognizes the copies of an event among search results. An id that is used again after the deduplication window is a new event.
struct SeenEvents {
    private var timesMs: [EventKey: [UInt64]] = [:]

    /// Returns false for a copy of an event that was inserted before.
    @discardableResult mutating func insert(_ key: EventKey, _ stamp: HybridTimestamp) -> Bool {
        let ms = stamp.milliseconds
        if timesMs[key]?.contains(where: { max($0, ms) - min($0, ms) <= EventIndex.sameEventMs }) == true {
            return false
        }
        timesMs[key, default: []].append(ms)
        return true
    }
}
