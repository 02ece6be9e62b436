import Agents
import JSON
import ServiceKit
import Soorma

/// An agent, event type or schema that an SDK registers. Unknown fields are kept.
protocol Definition: JSONRecord {
    /// The field of the request body that contains it.
    static var wrapper: String { get }
}

extension Definition {
    /// Parses a body that either is the definition or contains it in `wrapper`. `sent` is the original JSON, with the
    /// known fields renamed to camel case.
    static func read(_ body: RawSpan) throws(NodeError) -> (draft: Self, sent: JSONValue) {
        let sent = try JSONValue(request: body).unwrapping(wrapper).camelCased(known: fieldNames)
        return (try Self(json: sent), sent)
    }
}

struct Wrapped<Draft: Definition>: JSONRecord {
    var draft = Draft()
    static var fields: [JSONField<Self>] { [.required(Draft.wrapper, \.draft, .record)] }
}

struct AgentDraft: Definition {
    var id: Name = "", name: Name = "", description = "", type: Name?, capabilities: [JSONValue] = []
    var consumed: [String]?, produced: [String]?, flatConsumed: [String]?, flatProduced: [String]?
    var metadata: AgentChanges.Fields?, others: AgentChanges.Fields = []

    static let wrapper = "agent"
    static let requestSchemaName: String? = "ServiceAgentDraft"
    static let fields: [JSONField<Self>] = [
        .required("agentId", \.id, .name), .required("name", \.name, .name),
        .field("description", \.description, .text),
        .field("capabilities", \.capabilities, capabilityList, "Names or objects. They are kept as they were sent."),
        .field("consumedEvents", \.consumed, events), .field("producedEvents", \.produced, events),
        .field("eventsConsumed", \.flatConsumed, events, "An alias of `consumedEvents`."),
        .field("eventsProduced", \.flatProduced, events, "An alias of `producedEvents`."),
        .field("agentType", \.type, .optional(.name), "`soorma` by default."),
        .field("metadata", \.metadata, .optional(.freeFields)), .rest(\.others),
    ]

    fileprivate static let capabilityList = JSONType<[JSONValue]>.list(of: capability, count: setSize)
    fileprivate static let events = JSONType<[String]?>.optional(
        .list(of: .text(bytes: 0...Name.maximumBytes), count: setSize))
    private static let capability = JSONType<Either<Name, JSONValue>>.either(.name, .object).converting(
        read: { given -> JSONValue in
            switch given {
            case .first(let name): return .name(name)
            case .second(let description):
                guard (1...Name.maximumBytes).contains(AgentCapability(sent: description).name.bytes.count) else {
                    throw NodeError.invalid("expected a taskName of 1 to \(Name.maximumBytes) bytes")
                }
                return description
            }
        }, write: { .second($0) })
    private static let setSize = 0...AgentChanges.maximumSetMembers
}

/// The spelling of an `AgentDraft` that SDK 0.7 uses.
struct FlatAgent: JSONRecord {
    private var draft = AgentDraft()

    static let requestSchemaName: String? = "ServiceAgentFlat"
    static let fields: [JSONField<Self>] = [
        .required("agent_id", \.draft.id, .name), .required("name", \.draft.name, .name),
        .field("agent_type", \.draft.type, .optional(.name)),
        .field("capabilities", \.draft.capabilities, AgentDraft.capabilityList),
        .field("events_consumed", \.draft.flatConsumed, AgentDraft.events),
        .field("events_produced", \.draft.flatProduced, AgentDraft.events), .rest(\.draft.others),
    ]
}

/// The definition of an event type on one topic. It is stored as it was sent.
struct EventType: Definition, Listed {
    var name: Name = "", topic: Name = "", description = "", isEnforced: Bool?, others: AgentChanges.Fields = []
    var schemaName: Name?, schema: JSONValue?, responseSchemaName: JSONValue?, responseSchema: JSONValue?

    static let wrapper = "event", listName = "events"
    static let schemaName: String? = "EventTypeDefinition"
    static let requestSchemaName: String? = "EventTypeDraft"
    static let fields: [JSONField<Self>] = [
        .required("eventName", \.name, .name), .required("topic", \.topic, .name),
        .field("description", \.description, .text),
        .field("payloadSchemaName", \.schemaName, .optional(.anyName)).omittingNull,
        .field("payloadSchema", \.schema, .optional(.object), "An inline schema.").omittingNull,
        .field("responseSchemaName", \.responseSchemaName, .optional(.json)),
        .field("responseSchema", \.responseSchema, .optional(.json)),
        .field("enforced", \.isEnforced, .optional(.bool), "All nodes reject events with invalid `data`.")
            .omittingNull, .rest(\.others),
    ]
}

/// One version of a schema. It is stored as it was sent, plus `createdAt` and `updatedAt`.
struct SchemaVersion: Definition, Listed {
    var name: Name = "", version: Name = "", schema: JSONValue = [:], description: String?, owner: Name?
    var others: AgentChanges.Fields = []

    static let wrapper = "schema", listName = "schemas", times = ["createdAt", "updatedAt"]
    static let schemaName: String? = "PayloadSchema"
    static let requestSchemaName: String? = "PayloadSchemaDraft"
    static let fields: [JSONField<Self>] =
        [
            .required("schemaName", \.name, .name), .required("version", \.version, .name(bytes: 1...128)),
            .required("jsonSchema", \.schema, .object),
            .field("description", \.description, .optional(.text)).omittingNull,
            .field("ownerAgentId", \.owner, .optional(.name)).omittingNull, .rest(\.others),
        ] + times.map { .computed($0, { _ in 0 }, .time) }
}

extension JSONValue {
    /// The fields of an object, in order, without those with these names.
    func fields(except names: [String]) -> [(key: String, value: JSONValue)] {
        if case .object(let all) = self { all.filter { !names.contains($0.key) } } else { [] }
    }
}

// MARK: - Responses

protocol Listed: JSONView {
    static var listName: String { get }
}

/// A list in the registry's form: `{"events":[…],"count":2}`.
struct Listing<Item: Listed>: JSONView {
    private var items: [Encoded<Item>] = []
    private var byteCount = 0

    var count: Int { items.count }
    var isFull: Bool { byteCount >= Paging.maximumBytes }

    static var schemaName: String? { Item.self == SoormaAgent.self ? "ServiceAgents" : nil }
    static var fields: [JSONField<Self>] {
        [.computed(Item.listName, \.items, .record), .computed("count", \.items.count, .count)]
    }

    init() {}

    /// Lists the candidates for which `json` returns a value, until the list is full.
    init<Candidate>(_ all: some Sequence<Candidate>, json: (Candidate) -> [UInt8]?) {
        for candidate in all {
            guard !isFull else { break }
            if let bytes = json(candidate) { append(bytes) }
        }
    }

    mutating func append(_ json: [UInt8]) {
        items.append(Encoded(bytes: json))
        byteCount += json.count + 1
    }

    func appending(_ others: [JSONValue]) -> Self {
        var longer = self
        longer.items += others.map { Encoded(bytes: $0.encoded()) }
        return longer
    }
}

/// The response to a write. SDKs read all of its fields.
struct Confirmation<Subject: JSONView>: JSONView {
    let subject: Subject, message: String

    static var schemaName: String? { Subject.schemaName }
    static var fields: [JSONField<Self>] {
        [
            .inline(computed: { $0.subject }), .computed("success", { _ in true }, .bool),
            .computed("message", \.message, .text),
        ]
    }
}

struct RegisteredAgent: JSONView {
    let id: Name
    static let schemaName: String? = "ServiceAgentRegistered"
    static let fields: [JSONField<Self>] = [.computed("agentId", \.id, .anyName)]
}

struct RegisteredEvent: JSONView {
    let name: Name
    static let fields: [JSONField<Self>] = [.computed("eventName", \.name, .anyName)]
}

struct RegisteredSchema: JSONView {
    let name: Name, version: Name
    static let fields: [JSONField<Self>] = [
        .computed("schemaName", \.name, .anyName), .computed("version", \.version, .anyName),
    ]
}
