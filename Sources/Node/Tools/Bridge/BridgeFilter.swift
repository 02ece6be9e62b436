import HyphaClient
import JSON

/// The topics and scopes that a bridge shares. The bridge checks every event itself, because the other cluster may
/// ignore the subscription and send anything.
package struct BridgeFilter: Sendable {
    let topics: [String]
    let scopes: [String]

    package init(topics: [String], scopes: [String]) { (self.topics, self.scopes) = (topics, scopes) }

    var eventFilters: [EventFilter] { topics.map { .topic($0) } + scopes.map { .scope($0) } }

    /// Returns whether the bridge forwards events with this topic or scope. An event that has both is matched by its
    /// scope, because nodes treat it that way too. A sender cannot evade the check by repeating either field, because
    /// nodes reject such an event.
    func includes(_ event: JSONValue) -> Bool {
        let isSEMP = event["scope"] != nil
        guard let address = event[isSEMP ? "scope" : "topic"]?.string else { return false }
        let bytes = Array(address.utf8)
        var patterns = isSEMP ? scopes : topics
        if isSEMP, RoutingScope.isNamed(by: address) { patterns = patterns.filter(RoutingScope.isNamed) }
        return patterns.contains { AddressPattern(Array($0.utf8))?.matches(bytes.span.bytes) == true }
    }
}
