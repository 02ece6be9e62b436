import CRDT
import JSON

/// A consumer that is too far behind, so that new events for it are refused.
package struct FullBacklog: Sendable {
    let filter: Filter
    /// The index of the rule whose `max_bytes` is reached; nil if it is the node's limit for pinned events.
    let rule: Int?
    /// The only `Rights.sender` that is refused; nil for all publishers.
    let sender: Owner?
    let message: String

    package init(_ filter: Filter, rule: Int?, sender: Owner?, _ message: String) {
        (self.filter, self.rule, self.sender, self.message) = (filter, rule, sender, message)
    }
}

/// The share of one rule's `max_bytes` that is used in memory, which the archive needs to enforce the same limit.
package struct RuleUsage: Equatable, Sendable {
    /// The size of the rule's events that are not archived yet.
    package var unarchivedBytes = 0
    /// Events up to this hybrid time exceed the limit.
    package var deletedThrough: UInt64 = 0

    package init() {}
}
