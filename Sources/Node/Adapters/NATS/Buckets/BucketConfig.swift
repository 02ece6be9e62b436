import JSON

/// The settings of a bucket, in the shape of JetStream's stream configuration (NATS ADR-8).
///
/// Durations are in nanoseconds, and 0 turns them off. A size of -1 is unlimited.
struct BucketConfig: JSONRecord {
    var description: String?, metadata: JSONValue?
    var history = 1, maxAge = 0, maxBytes = -1, maxValueBytes = -1, markerTTL = 0
    var allowsTTL = false, allowsRollup = false, allowsDirect = false, deniesDelete = false, deniesPurge = false
    /// These are only reported. Every node stores a copy, and messages with an id for deduplication are refused.
    var storage = "file", replicas = 1, duplicateWindow = 120_000_000_000

    static let schemaName: String? = "BucketConfig"
    private static let size = JSONType<Int>.integer(-1...Int.max), duration = JSONType<Int>.count
    static let fields: [JSONField<Self>] = [
        .field("description", \.description, .optional(.text(bytes: 0...4_096))).omittingNull,
        .field("metadata", \.metadata, .optional(.object)).omittingNull,
        .field("max_msgs_per_subject", \.history, .integer(1...64), "The number of revisions that each key keeps."),
        .field("max_age", \.maxAge, duration, "The time to live of each revision, in nanoseconds."),
        .field("max_bytes", \.maxBytes, size), .field("max_msg_size", \.maxValueBytes, size),
        .field("subject_delete_marker_ttl", \.markerTTL, duration).omitting(json: "0"),
        .field("allow_msg_ttl", \.allowsTTL, .bool), .field("allow_rollup_hdrs", \.allowsRollup, .bool),
        .field("allow_direct", \.allowsDirect, .bool), .field("deny_delete", \.deniesDelete, .bool),
        .field("deny_purge", \.deniesPurge, .bool), .field("storage", \.storage, .oneOf(["file", "memory"])),
        .field("num_replicas", \.replicas, .integer(1...5)), .field("duplicate_window", \.duplicateWindow, duration),
    ]

    /// Converts a duration of the protocol to milliseconds, rounding up; nil for 0.
    static func milliseconds(_ nanoseconds: Int) -> UInt64? {
        nanoseconds > 0 ? UInt64(nanoseconds - 1) / 1_000_000 + 1 : nil
    }
}
