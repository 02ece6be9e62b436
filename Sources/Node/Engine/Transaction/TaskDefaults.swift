import JSON

/// The settings in an agent's manifest for the tasks that do not set their own.
package struct TaskDefaults: Equatable, JSONRecord {
    package static let longestTimeoutMs = 366 * 86_400_000
    package static let leases = 100...86_400_000

    package var timeoutMs: UInt64?, leaseMs: UInt64?
    package var isStrict = false
    package var takesOpenTasks = true

    package static let schemaName: String? = "TaskDefaults"
    package static let fields: [JSONField<Self>] = [
        .ifSet("timeout_ms", \.timeoutMs, .integer(1...longestTimeoutMs), "The time limit of one attempt."),
        .ifSet("lease_ms", \.leaseMs, .integer(leases), "How long a claim lasts unless it is renewed."),
        .field("strict", \.isStrict, .bool, "Makes each task strict from the agent's claim on."),
        .field(
            "open_tasks", \.takesOpenTasks, .bool, "Whether it is given posted tasks that name no agent."
        ).omitting(json: "true"),
    ]

    package init() {}

    /// Nil for a value that this release cannot read.
    package init?(manifestValue: [UInt8]) {
        guard let read = try? Self.jsonType.read(stored: manifestValue, at: "task_defaults") else { return nil }
        self = read
    }
}
