import JSON

/// The time that an attempt has spent waiting, according to its heartbeats. It does not count toward the timeout.
struct WaitingTime: Equatable, JSONRecord {
    /// The length of the waits that have ended.
    private(set) var totalMs: UInt64 = 0
    /// The start of the current wait, in milliseconds since the Unix epoch.
    private var sinceMs: UInt64?

    static let fields: [JSONField<Self>] = [
        .field("total", \.totalMs, .count).omitting(json: "0"), .ifSet("since", \.sinceMs, .moment),
    ]

    var isWaiting: Bool { sinceMs != nil }

    mutating func note(isWaiting: Bool, atMs nowMs: UInt64) {
        if let sinceMs { totalMs += nowMs - min(sinceMs, nowMs) }
        sinceMs = isWaiting ? nowMs : nil
    }
}
