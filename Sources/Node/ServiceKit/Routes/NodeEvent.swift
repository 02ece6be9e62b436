import Engine
import JSON

/// An event that nodes publish about agents and chats, as the `data` of a bus event. One declaration yields both the
/// published JSON and its entry in the schema registry.
package protocol NodeEvent: JSONView {
    static var topic: String { get }
    static var type: String { get }
    /// One sentence for the schema registry.
    static var about: String { get }
}

extension NodeEvent {
    /// The fields `eventType` and `timestamp`, and the camel-case names of other fields, with which the agent network
    /// specification spells this event (docs/compatibility/examples.md).
    package static func specifiedFields(
        at time: @escaping @Sendable (Self) -> UInt64, _ renamed: KeyValuePairs<String, @Sendable (Self) -> String>
    ) -> [JSONField<Self>] {
        let about = "For consumers that were written for the agent network specification."
        return [
            .computed("eventType", { _ in type }, .oneOf([type]), about), .computed("timestamp", time, .time, about),
        ]
            + renamed.map { .computed($0.key, $0.value, .text, about) }
    }
}

extension Transaction {
    package mutating func publish<Event: NodeEvent>(_ event: Event, source: Name) throws(NodeError) {
        try publish(topic: Event.topic, Event.type, source: source, event)
    }
}
