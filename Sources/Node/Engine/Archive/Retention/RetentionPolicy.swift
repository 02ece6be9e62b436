import CRDT
import JSON

/// The limits for the events of the topics that match one pattern (docs/reference/retention.md).
package struct RetentionPolicy: JSONRecord, Equatable {
    /// The action when pending events reach a limit.
    package enum WhenFull: String, CaseIterable, Sendable { case refuse, drop }

    package var maxAgeMs: UInt64?
    package var maxBytes: Int?
    package var untilAcknowledged = false
    package var whenFull = WhenFull.refuse
    /// Omitted unless it is true, because an earlier release could not read the field.
    private var isMarkedLive: Bool?

    package static let fields: [JSONField<Self>] = [
        .field("max_age_ms", \.maxAgeMs, .optional(.integer(1_000...1 << 46)), "Older events are deleted."),
        .field(
            "max_bytes", \.maxBytes, .optional(.integer(1_024...1 << 52)),
            "The size of all topics of this policy together, above which the oldest events are deleted."),
        .field(
            "until_acknowledged", \.untilAcknowledged, .bool,
            "Delete an event once all its queue groups have finished it."),
        .field(
            "when_full", \.whenFull, .choice,
            "Whether to refuse new events or to drop the oldest when pending events reach a limit."),
        .ifSet(
            "live", \.isMarkedLive, JSONType<Bool>.bool,
            "Deliver the events only to current subscribers, at most once, and do not store them."),
    ]

    package init() {}

    init(days: UInt64) { maxAgeMs = days * 86_400_000 }

    static var live: RetentionPolicy {
        var policy = RetentionPolicy()
        policy.isMarkedLive = true
        return policy
    }

    package var isLive: Bool { isMarkedLive == true }

    /// The form in which it is stored.
    package var normalized: RetentionPolicy {
        var policy = self
        policy.isMarkedLive = isLive ? true : nil
        return policy
    }

    package var hasLimits: Bool { maxAgeMs != nil || maxBytes != nil || untilAcknowledged }
}

/// Caches a function of an event's kind and address. Consecutive events mostly have few distinct addresses.
package struct AddressCache<Value: Sendable>: Sendable {
    private var slots: [(kind: EventKind, address: [UInt8], value: Value)?] = Array(repeating: nil, count: 256)

    package init() {}

    @inline(__always) package mutating func value(_ kind: EventKind, _ address: RawSpan, _ compute: () -> Value)
        -> Value
    {
        let at = Int(XXH64.hash(address) & 255)
        if let slot = slots[at], slot.kind == kind, address.isEqual(to: slot.address) { return slot.value }
        let value = compute()
        slots[at] = (kind, address.array, value)
        return value
    }
}
