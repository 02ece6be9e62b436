import CRDT
import Engine
import JSON
import Queues
import Soorma

/// Soorma's form of an event: CloudEvents 1.0 with further members, in snake case. It is stored as a bus event that
/// keeps these members as they are.
enum Envelope {
    /// Members that clients may also write in camel case.
    private static let snakeCase: [String: String] = [
        "correlationId": "correlation_id", "responseEvent": "response_event", "responseTopic": "response_topic",
        "responseSchemaName": "response_schema_name", "traceId": "trace_id", "parentEventId": "parent_event_id",
        "payloadSchemaName": "payload_schema_name", "tenantId": "tenant_id", "userId": "user_id",
        "sessionId": "session_id", "goalId": "goal_id", "planId": "plan_id",
    ]
    /// Members that have to be strings, besides those that every bus event has.
    private static let texts: [StaticString] = [
        "subject", "specversion", "time", "trace_id", "parent_event_id", "response_schema_name", "payload_schema_name",
        "tenant_id", "user_id", "session_id", "goal_id", "plan_id",
    ]
    /// Members that only the service writes. `given_id` keeps the id of a client if it is no UUID.
    private static let reserved = ["platform_tenant_id", "platformTenantId", "given_id"]

    /// Reads the body of a publication. Returns the bus event, and the id that the client gave it.
    static func read(_ bytes: RawSpan) throws(NodeError) -> (event: [UInt8], id: String?) {
        guard let given = try RequestBody(bytes).object("event") else {
            throw .invalid(field: "event", "required, an event as in {\"event\": {\"type\": …, \"topic\": …}}")
        }
        var members = given.filter { $0.value != .null && !reserved.contains($0.key) }
            .map { (key: snakeCase[$0.key] ?? $0.key, value: $0.value) }
        let event = try RequestBody(members: members)
        for name in texts { _ = try event.anyText(name) }
        guard let topic = event["topic"]?.string, SoormaTopic(rawValue: topic) != nil else {
            let found = event["topic"].map { "found \($0.string.map { "\"\($0.shown)\"" } ?? $0.phrase), " } ?? ""
            throw .invalid(field: "event.topic", "\(found)expected one of \(SoormaTopic.all)")
        }
        if let data = event["data"] {
            guard case .object = data else { throw .invalid(field: "event.data", "expected an object") }
        }
        guard let at = members.firstIndex(where: { $0.key == "id" }) else {
            return (JSONValue.object(members).encoded(), nil)
        }
        guard let id = members[at].value.string, (1...1_024).contains(id.utf8.count) else {
            throw .invalid(field: "event.id", "expected a string of 1 to 1024 bytes, best a UUID")
        }
        if UUID(id) == nil {
            // Equal ids have to give equal events, whatever they look like.
            let name = Array(id.utf8)
            let computed = UUID(computed: XXH64.hash(name.span.bytes), XXH64.hash(name.span.bytes, seed: 1))
            members[at].value = .string(computed.text)
            members.append(("given_id", .string(id)))
        }
        return (JSONValue.object(members).encoded(), id)
    }

    /// Appends a bus event as an envelope. Members that Soorma requires and the event lacks are made from others.
    static func append(_ json: RawSpan, _ fields: BusFields, into out: inout [UInt8]) {
        func extra(_ name: StaticString) -> JSONScanner.Value? {
            fields.extras.first { JSONText.matches($0.key, name, json) }?.value
        }
        let end = json.byteCount - 1
        let id = extra("given_id") ?? fields[.id]
        if let id, let stored = fields[.id] {
            out.append(copying: json.extracting(0..<stored.range.lowerBound))
            out.append(copying: json.extracting(id.range))
            out.append(copying: json.extracting(stored.range.upperBound..<end))
        }
        if extra("specversion") == nil { out.append(constant: ",\"specversion\":\"1.0\"") }
        if extra("time") == nil, let time = fields[.timestamp] { out.append(member: "time", time, json) }
        if fields[.correlationID] == nil, let id { out.append(member: "correlation_id", id, json) }
        out.append(UInt8(ascii: "}"))
    }

    /// The `task_id` in an event's data, as canonical text.
    static func taskID(_ fields: BusFields, _ json: RawSpan) -> [UInt8]? {
        guard let data = fields[.data], data.kind == .object else { return nil }
        var id: [UInt8]?
        var scanner = JSONScanner(data.range)
        _ = try? scanner.peek(json)
        _ = try? scanner.object(json) { (scanner, key) throws(JSONError) in
            let value = try scanner.value(json)
            if value.kind == .string, JSONText.matches(key, "task_id", json) { id = JSONText.canonical(value, json) }
        }
        return id
    }
}

extension InFlightEvents.Event {
    /// What evidence may name of an event.
    init(_ event: AssignedEvent, _ fields: BusFields, _ json: RawSpan) {
        self.init(group: event.group, key: event.key)
        func hash(_ name: BusField) -> UInt64 {
            guard let value = fields[name], value.kind == .string else { return 0 }
            return Evidence.hash(json.extracting(value.inner))
        }
        (correlation, response) = (hash(.correlationID), hash(.responseEvent))
        if let id = Envelope.taskID(fields, json) { task = Evidence.hash(id.span.bytes) }
        // As a worker stores it in the context of its task.
        guard let data = fields[.data], data.kind == .object, let value = try? JSONValue(json.extracting(data.range))
        else {
            return
        }
        self.data = Evidence.hash(value.encoded().span.bytes)
    }
}
