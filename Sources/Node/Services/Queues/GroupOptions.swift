import CRDT
import Engine
import JSON

/// The name of a queue group: printable ASCII, because it stands in paths, metrics and documents. So equal names are
/// equal bytes.
package enum GroupName {
    static let maximumBytes = Presence.maximumGroupBytes

    package static func isValid(_ name: String) -> Bool {
        (1...maximumBytes).contains(name.utf8.count) && name.utf8.allSatisfy { (0x20...0x7e).contains($0) }
    }

    static func check(_ name: String) throws(NodeError) {
        guard isValid(name) else {
            throw .invalid(field: "group", "expected a name of 1 to \(maximumBytes) printable ASCII characters")
        }
    }
}

/// Which node may take over the events of a node that is gone.
enum Takeover: String, CaseIterable, Sendable {
    /// The next one, once the node was found dead or has left.
    case afterDead
    /// The same, but only on a side of a partition that sees more than half of the cluster.
    case majorityOnly
    /// None: the events wait until the node is back.
    case never
}

/// Which consumer of a group gets an event.
package enum Sharing: String, CaseIterable, Sendable {
    /// One at the node that coordinates the event, if it has room; else the one with the fewest events in flight.
    case nearest
    /// The one with the fewest events in flight, at any node.
    case even
    /// The same consumer for events with the same correlation id, while it is connected and has room.
    case sticky = "related"
}

/// What is the same for all consumers of a group. Decided by the client that makes the group.
package struct GroupOptions: Equatable, Sendable {
    /// The most events that one consumer may have in flight.
    static let maximumInFlight = Presence.maximumLimit
    static let defaultInFlight = 16

    /// The filter as canonical JSON.
    var filter: [UInt8]
    /// A consumer has so long to acknowledge an event, in milliseconds.
    var ackDeadlineMs: UInt64 = 30_000
    /// An event is handed out so often before it is a dead letter.
    var maxAttempts: UInt32 = 5
    var deadLetterTopic: String
    var takeover = Takeover.afterDead
    var sharing = Sharing.nearest

    init(group: String, filter: [UInt8]) {
        self.filter = filter
        deadLetterTopic = "dead-letter.\(group)"
    }

    /// The options that a client gives when it joins a group.
    package struct Overrides: Equatable, Sendable {
        package var ackDeadlineMs: UInt64?
        var maxAttempts: UInt32?
        package var deadLetterTopic: String?
        var takeover: Takeover?
        package var sharing: Sharing?
        /// This consumer's own: the other consumers of the group may have other limits.
        package var maxInFlight: Int?

        package init() {}
    }
}

extension GroupOptions.Overrides {
    static let names: [StaticString] = [
        "ack_deadline_ms", "max_attempts", "max_in_flight", "dead_letter_topic", "takeover", "sharing",
    ]

    /// The options of a group that such a client makes.
    func options(group: String, filter: [UInt8]) -> GroupOptions {
        var options = GroupOptions(group: group, filter: filter)
        options.ackDeadlineMs = ackDeadlineMs ?? options.ackDeadlineMs
        options.maxAttempts = maxAttempts ?? options.maxAttempts
        options.deadLetterTopic = deadLetterTopic ?? options.deadLetterTopic
        options.takeover = takeover ?? options.takeover
        options.sharing = sharing ?? options.sharing
        return options
    }

    /// The first option of an existing group that differs from what the client gives.
    func conflict(with options: GroupOptions) -> String? {
        if ackDeadlineMs ?? options.ackDeadlineMs != options.ackDeadlineMs {
            return "ack_deadline_ms is \(options.ackDeadlineMs)"
        }
        if maxAttempts ?? options.maxAttempts != options.maxAttempts { return "max_attempts is \(options.maxAttempts)" }
        if let deadLetterTopic, !deadLetterTopic.isSame(as: options.deadLetterTopic) {
            return "dead_letter_topic is \"\(options.deadLetterTopic)\""
        }
        if takeover ?? options.takeover != options.takeover { return "takeover is \"\(options.takeover.rawValue)\"" }
        if sharing ?? options.sharing != options.sharing { return "sharing is \"\(options.sharing.rawValue)\"" }
        return nil
    }

    /// Reads an option by its name. Null and names of later versions change nothing.
    mutating func read(_ name: String, _ value: JSONValue) throws(NodeError) {
        func number(_ range: ClosedRange<Int>) throws(NodeError) -> Int {
            // In a query, a number is a text.
            let text = if case .number(let digits) = value { digits } else { value.string ?? "" }
            guard let number = Int(text), range.contains(number) else {
                throw .invalid("\(name): expected a whole number from \(range.lowerBound) to \(range.upperBound)")
            }
            return number
        }
        func choice<Choice: RawRepresentable<String>>(_ expected: String) throws(NodeError) -> Choice {
            guard let choice = value.string.flatMap({ Choice(rawValue: $0) }) else {
                throw .invalid("\(name): expected \(expected)")
            }
            return choice
        }
        if case .null = value { return }
        switch name {
        case "ack_deadline_ms": ackDeadlineMs = UInt64(try number(10...GroupMessage.maximumMs))
        case "max_attempts": maxAttempts = UInt32(try number(1...100))
        case "max_in_flight": maxInFlight = try number(1...GroupOptions.maximumInFlight)
        case "dead_letter_topic":
            guard let topic = value.string, (1...1_024).contains(topic.utf8.count) else {
                throw .invalid("dead_letter_topic: expected a topic of 1 to 1024 bytes")
            }
            deadLetterTopic = topic
        case "takeover": takeover = try choice("afterDead, majorityOnly or never")
        case "sharing": sharing = try choice("nearest, even or related")
        default: break
        }
    }
}

extension GroupOptions {
    /// The members of the field `options` of a group's document, as clients see them, too.
    var members: [(key: String, value: JSONValue)] {
        [
            ("filter", (try? JSONValue(filter)) ?? .null), ("ack_deadline_ms", .number(Int(ackDeadlineMs))),
            ("max_attempts", .number(Int(maxAttempts))), ("dead_letter_topic", .string(deadLetterTopic)),
            ("takeover", .string(takeover.rawValue)), ("sharing", .string(sharing.rawValue)),
        ]
    }

    /// Reads the field `options`; nil for what no node writes.
    init?(group: String, _ bytes: [UInt8]) {
        guard case .object(let members)? = try? JSONValue(bytes),
            let filter = members.last(where: { $0.key == "filter" })
        else { return nil }
        var overrides = Overrides()
        for (name, value) in members { guard (try? overrides.read(name, value)) != nil else { return nil } }
        self = overrides.options(group: group, filter: filter.value.encoded())
    }
}
