import CRDT
import JSON

/// The fixed set of topics in Soorma's event service. On the bus they are ordinary topics.
package enum SoormaTopic: String, CaseIterable, Sendable {
    case businessFacts = "business-facts"
    case actionRequests = "action-requests"
    case actionResults = "action-results"
    case billingEvents = "billing-events"
    case notificationEvents = "notification-events"
    case systemEvents = "system-events"
    case planEvents = "plan-events"
    case taskEvents = "task-events"

    /// The topics that match any of the patterns. A pattern without a match is not an error, because SDKs subscribe to
    /// topics that do not exist.
    package static func matching(_ patterns: [String]) -> [SoormaTopic] {
        let patterns = patterns.compactMap { AddressPattern(Array($0.utf8)) }
        return allCases.filter { topic in
            patterns.contains { $0.matches(Array(topic.rawValue.utf8).span.bytes) }
        }
    }

    /// The topic of this canonical text. Called for every event, so it allocates nothing.
    package init?(_ text: RawSpan) {
        guard let at = Self.texts.firstIndex(where: { text.isEqual(to: $0) }) else { return nil }
        self = Self.allCases[at]
    }

    private static let texts = allCases.map { Array($0.rawValue.utf8) }
}
