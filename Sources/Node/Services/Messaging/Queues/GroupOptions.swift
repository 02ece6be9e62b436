import CRDT
import Engine
import JSON

/// The name of a queue group. It is limited to printable ASCII because it appears in paths, metrics and documents. As a
/// result, equal names have equal bytes.
package enum GroupName {
    static let maximumBytes = Presence.maximumGroupBytes

    package static func isValid(_ name: String) -> Bool {
        (1...maximumBytes).contains(name.utf8.count) && name.utf8.allSatisfy { (0x20...0x7e).contains($0) }
    }

    static let type = JSONType<String>.text(bytes: 1...maximumBytes, pattern: "^[ -~]+$").converting(
        expecting: "a name of 1 to \(maximumBytes) printable ASCII characters", read: { isValid($0) ? $0 : nil },
        write: { $0 })
}

/// The policy for taking over the events of an absent node.
enum Takeover: String, CaseIterable, Sendable {
    /// The next node takes over once the node is declared dead or has left.
    case afterDead
    /// The same, but only a side of a partition with more than half of the cluster hands out any event (`DeliveryGate`).
    case majorityOnly
    /// The events wait until the node returns, or leaves the roster.
    case never
}

/// The policy for choosing the consumer of an event.
package enum Sharing: String, CaseIterable, Sendable {
    /// A consumer at the event's coordinator if one has capacity, otherwise the one with the fewest events in flight.
    case nearest
    /// The one with the fewest events in flight, at any node.
    case even
    /// The same consumer for events with the same correlation id, while it is connected and has capacity.
    case sticky = "related"
}

/// The settings that all consumers of a group share. The client that creates the group chooses them.
package struct GroupOptions: JSONRecord, Equatable {
    static let maximumInFlight = Presence.maximumLimit
    static let defaultInFlight = 16

    /// The filter as canonical JSON.
    var filter: [UInt8] = []
    /// The time that a consumer has to acknowledge an event.
    var ackDeadlineMs: UInt64 = 30_000
    /// The number of delivery attempts before an event becomes a dead letter (it is published on `deadLetterTopic` and
    /// not delivered again).
    var maxAttempts: UInt32 = 20
    var deadLetterTopic: Name = ""
    var takeover = Takeover.afterDead
    var sharing = Sharing.nearest
    /// Whether a full backlog refuses publishers, or loses its oldest events.
    var whenFull = RetentionPolicy.WhenFull.refuse

    fileprivate static let deadlines = JSONType<UInt64>.integer(10...GroupMessage.maximumMs)
    fileprivate static let attempts = JSONType<UInt32>.integer(1...100)
    package static let fields: [JSONField<Self>] = [
        .required(
            "filter", \.filter,
            JSONType.object.converting(read: { $0.encoded() }, write: { (try? JSONValue($0)) ?? .null })),
        .field("ack_deadline_ms", \.ackDeadlineMs, deadlines), .field("max_attempts", \.maxAttempts, attempts),
        .required("dead_letter_topic", \.deadLetterTopic, .name), .field("takeover", \.takeover, .choice),
        .field("sharing", \.sharing, .choice), .field("when_full", \.whenFull, .choice),
    ]

    package init() {}

    init(group: String, filter: [UInt8]) {
        (self.filter, takeover) = (filter, .majorityOnly)
        deadLetterTopic = Name(SystemTopic.deadLetters(of: group))
    }

    /// The options that a client specifies when it joins a group.
    package struct Overrides: JSONRecord, Equatable {
        package var ackDeadlineMs: UInt64?
        var maxAttempts: UInt32?
        package var deadLetterTopic: Name?
        var takeover: Takeover?
        package var sharing: Sharing?
        var whenFull: RetentionPolicy.WhenFull?
        /// Applies only to this consumer. Other consumers of the group may have different limits.
        package var maxInFlight: Int?

        package init() {}
    }
}

extension GroupOptions.Overrides {
    package static let fields: [JSONField<Self>] = [
        .field(
            "ack_deadline_ms", \.ackDeadlineMs, .optional(GroupOptions.deadlines),
            "The time after which an unacknowledged event is redelivered."),
        .field(
            "max_attempts", \.maxAttempts, .optional(GroupOptions.attempts),
            "The maximum number of deliveries of an event."),
        .field(
            "max_in_flight", \.maxInFlight, .optional(.integer(1...GroupOptions.maximumInFlight)),
            "The maximum number of unacknowledged events for this consumer."),
        .field(
            "dead_letter_topic", \.deadLetterTopic, .optional(.name),
            "The topic for events that are still unacknowledged after `max_attempts`."),
        .field(
            "takeover", \.takeover, .optional(.choice),
            "Which side of a partition delivers: by default only one with a majority, and with `afterDead` both."),
        .field(
            "sharing", \.sharing, .optional(.choice),
            "Whether a group prefers a consumer at the event's node, shares evenly, or gives the events of one "
                + "correlation id to one consumer."),
        .field(
            "when_full", \.whenFull, .optional(.choice),
            "Whether a full backlog refuses publishers, or drops its oldest events. Only a caller who may publish "
                + "all of the group's events can choose `refuse`, which is then the default."),
    ]

    /// The options for a new group: the defaults with these overrides applied.
    func options(group: String, filter: [UInt8]) -> GroupOptions {
        var options = GroupOptions(group: group, filter: filter)
        options.ackDeadlineMs = ackDeadlineMs ?? options.ackDeadlineMs
        options.maxAttempts = maxAttempts ?? options.maxAttempts
        options.deadLetterTopic = deadLetterTopic ?? options.deadLetterTopic
        options.takeover = takeover ?? options.takeover
        options.sharing = sharing ?? options.sharing
        return options
    }

    /// Describes the first option of an existing group that conflicts with these overrides; nil if none does.
    func conflict(with options: GroupOptions) -> String? {
        if ackDeadlineMs ?? options.ackDeadlineMs != options.ackDeadlineMs {
            return "ack_deadline_ms is \(options.ackDeadlineMs)"
        }
        if maxAttempts ?? options.maxAttempts != options.maxAttempts { return "max_attempts is \(options.maxAttempts)" }
        if let deadLetterTopic, deadLetterTopic != options.deadLetterTopic {
            return "dead_letter_topic is \"\(options.deadLetterTopic)\""
        }
        if takeover ?? options.takeover != options.takeover { return "takeover is \"\(options.takeover.rawValue)\"" }
        if sharing ?? options.sharing != options.sharing { return "sharing is \"\(options.sharing.rawValue)\"" }
        if whenFull ?? options.whenFull != options.whenFull { return "when_full is \"\(options.whenFull.rawValue)\"" }
        return nil
    }
}
