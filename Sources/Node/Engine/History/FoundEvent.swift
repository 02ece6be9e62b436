import CRDT
import Gossip
import JSON

/// A search result. `LogReader.read` gives its JSON.
package struct FoundEvent: Sendable {
    enum Source: Sendable {
        case memory(position: Int)
        case archive(ArchivedEvent)
    }

    package let stamp: HybridTimestamp
    let source: Source

    package init(_ event: ArchivedEvent) { self.init(stamp: event.stamp, source: .archive(event)) }

    init(stamp: HybridTimestamp, source: Source) { (self.stamp, self.source) = (stamp, source) }
}

/// One page of search results, normally newest first.
package struct EventPage {
    /// The step limit of one search. The rest of the request's budget is left for the response.
    static let searchSteps = Meter.stepsPerUnit * 3 / 4

    package var events: [FoundEvent] = []
    /// Set if the search ran out of steps. The next page continues with the events before this stamp.
    package var next: HybridTimestamp?

    package init() {}
}
