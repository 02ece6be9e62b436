import Agents
import Chats
import JSON
import ServiceKit
import Soorma

/// The registry's entries for one of the events that nodes publish. They are derived from the event's declaration, so
/// they are never stored and always describe this version of the node.
struct BuiltInEvent: Sendable {
    let name: Name, topic: Name
    private let about: String, schema: JSONValue

    static let version: Name = "1.0.0"
    private static let all = (Agents.events + Chats.events).map { Self($0) }.sorted { $0.name < $1.name }

    /// A tenant cannot subscribe to these events, so it does not find them.
    static func all(in scope: TenantScope) -> [Self] { scope.tenant == nil ? all : [] }

    private init<Event: NodeEvent>(_ event: Event.Type) {
        (name, topic, about) = (Name(Event.type), Name(Event.topic), Event.about)
        schema = Event.jsonType.schema(.response).inlined
    }

    var schemaName: Name { "hypha.\(name)" }

    /// In the form of `EventType`.
    var eventType: JSONValue {
        [
            "eventName": .name(name), "topic": .name(topic), "description": .string(about),
            "payloadSchemaName": .name(schemaName), "payloadSchema": schema,
        ]
    }

    /// In the form of `SchemaVersion`.
    var schemaVersion: JSONValue {
        [
            "schemaName": .name(schemaName), "version": .name(Self.version), "jsonSchema": schema,
            "description": .string(about), "createdAt": .time(0), "updatedAt": .time(0),
        ]
    }
}
