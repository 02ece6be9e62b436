import JSON

/// The topics and scopes that a bridge shares. The bridge checks every event itself, because the other cluster may
/// ignore the subscription and send anything.
package struct BridgeFilter: Sendable {
    let topics: [String]
    let scopes: [String]

    package init(topics: [String], scopes: [String]) { (self.topics, self.scopes) = (topics, scopes) }

    /// The value of `filters` in a subscription.
    var json: JSONValue {
        var filters: [JSONValue] = []
        for topic in topics { filters.append(["topic": .string(topic)]) }
        for scope in scopes { filters.append(["scope": .string(scope)]) }
        return .array(filters)
    }

    /// Whether a node would publish the event under a shared topic or scope. For a node, an event with a `scope` field
    /// is a SEMP event even if it has a topic, and an event that repeats either field is invalid.
    func includes(_ event: JSONValue) -> Bool {
        let isSEMP = event["scope"] != nil
        guard let address = event[isSEMP ? "scope" : "topic"]?.string else { return false }
        return (isSEMP ? scopes : topics).contains { Self.matches($0, address) }
    }

    /// Compares bytes, as nodes do: `*` matches one segment, and `>` at the end one or more.
    private static func matches(_ pattern: String, _ address: String) -> Bool {
        func segments(_ text: String) -> [[UInt8]] {
            text.utf8.split(separator: UInt8(ascii: "."), omittingEmptySubsequences: false).map { Array($0) }
        }
        var wanted = segments(pattern)
        let given = segments(address)
        let hasTail = wanted.last == [UInt8(ascii: ">")]
        guard hasTail ? given.count >= wanted.count : given.count == wanted.count else { return false }
        if hasTail { wanted.removeLast() }
        let star = [UInt8(ascii: "*")]
        return zip(wanted, given).allSatisfy { $0.0 == star || $0.0 == $0.1 }
    }
}
