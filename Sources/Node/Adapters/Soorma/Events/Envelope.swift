import CRDT
import Engine
import JSON
import Queues
import Soorma

/// Soorma's event format: CloudEvents 1.0 with additional fields, in snake case. An envelope is stored as a bus event
/// that keeps the fields as they were sent, so this record only validates them.
struct Envelope: JSONRecord {
    struct Body: JSONRecord {
        var event = Envelope()
        static let fields: [JSONField<Self>] = [.required("event", \.event, .record)]
    }

    private var id: Name?, topic = SoormaTopic.businessFacts, data: JSONValue?
    private var name: Name = "", text = "", others: [(key: Name, value: JSONValue)] = []

    static let requestSchemaName: String? = "SoormaEvent"
    static let fields: [JSONField<Self>] =
        [
            .field("id", \.id, .optional(.name), "Preferably a UUID that the publisher chooses."),
            .required("topic", \.topic, .choice), .required("type", \.name, .name), .required("source", \.name, .name),
            .field("data", \.data, .optional(.object)), .rest(\.others),
        ] + names.map { .field($0, \.name, .name) } + texts.map { .field($0, \.text, .text) }

    private static let names = ["correlation_id", "response_event", "response_topic"]
    private static let texts = [
        "subject", "specversion", "time", "trace_id", "parent_event_id", "response_schema_name", "payload_schema_name",
        "tenant_id", "user_id", "session_id", "goal_id", "plan_id",
    ]
    /// Maps the camel-case spellings, which clients may also use, to the field names.
    private static let snakeCase = Dictionary(
        uniqueKeysWithValues: (names + texts).map { (JSONValue.camelCase($0), $0) })
    /// Fields that only the service writes. `given_id` keeps a client's id if the stored one is derived from it.
    private static let reserved = ["platform_tenant_id", "platformTenantId", "given_id", "readers"]

    /// Parses a `Body`. Returns the bus event and the client's id for it, if any.
    ///
    /// - Parameter readers: Those of a response; nil if it is public.
    static func read(
        _ bytes: RawSpan, _ scope: TenantScope, readers: (JSONValue) -> EventReaders? = { _ in nil },
        newID: () -> UUID
    ) throws(NodeError) -> (event: [UInt8], id: Name?) {
        guard case .object(let given)? = try JSONValue(request: bytes)["event"] else {
            throw .invalid(field: "event", "required, an event as in {\"event\": {\"type\": …, \"topic\": …}}")
        }
        var fields = given.filter { $0.value != .null && !reserved.contains($0.key) }
            .map { (key: snakeCase[$0.key] ?? $0.key, value: $0.value) }
        let id: Name?
        do { id = try Envelope(json: .object(fields)).id } catch { throw error.located(at: "event") }
        if let tenant = scope.tenant, let at = fields.firstIndex(where: { $0.key == "source" }) {
            fields[at].value = .name(scope.qualified(Name(fields[at].value.plain)))
            fields.append(("platform_tenant_id", .name(tenant)))
        }
        if scope.endUser != nil { try bind(&fields, to: scope) }
        if scope.tenant != nil, case let event = JSONValue.object(fields), event["correlation_id"] == nil,
            event["topic"]?.string == SoormaTopic.actionRequests.rawValue
        {
            // Store the default that `append` would show, because `Attribution` finds a response's request by it.
            fields.append(("correlation_id", .string(id?.text ?? newID().text)))
        }
        if let at = fields.firstIndex(where: { $0.key == "data" }), reportsFailure(fields[at].value) {
            // On other topics, the remaining fields are the application's data, such as the payer of a failed payment.
            let data = fields[at].value
            if JSONValue.object(fields)["topic"]?.string == SoormaTopic.actionResults.rawValue {
                fields[at].value = SecretScrubber.clean(data)
            } else {
                fields[at].value = data.overwritten(by: .members(["error": data["error"].map(SecretScrubber.clean)]))
            }
        }
        if case let event = JSONValue.object(fields), event["topic"]?.string == SoormaTopic.actionResults.rawValue,
            let found = readers(event)
        {
            fields.append(("readers", found.json))
        }
        if let id, UUID(id.text) == nil || scope.tenant != nil, let at = fields.firstIndex(where: { $0.key == "id" }) {
            // Derive the UUID, so that ids of any format are deduplicated. Tenants and users share the topics, so each
            // gets its own ids.
            let computed = UUID(digestOf: [scope.tenant?.text ?? "", scope.endUser?.text ?? "", id.text])
            fields[at].value = .string(computed.text)
            fields.append(("given_id", .name(id)))
        }
        return (JSONValue.object(fields).encoded(), id)
    }

    /// The SDK wraps a handler's return value in `result`, and calls that completed.
    private static func reportsFailure(_ data: JSONValue) -> Bool {
        func hasFailed(_ value: JSONValue) -> Bool { value["status"] == "failed" || value["success"] == .bool(false) }
        return hasFailed(data) || hasFailed(data["result"] ?? .null)
    }

    /// Sets the user and the tenant of an end user's event, because agents choose the memory that they use by these fields.
    private static func bind(_ fields: inout [(key: String, value: JSONValue)], to scope: TenantScope) throws(NodeError)
    {
        guard JSONValue.object(fields)["topic"]?.string != SoormaTopic.actionResults.rawValue else {
            throw .forbidden("event.topic: a user cannot publish the results of requests; use the token of a service")
        }
        for (key, own) in [("user_id", scope.user ?? ""), ("tenant_id", scope.tenant ?? "")] {
            let given = fields.filter { $0.key == key }.map { Name($0.value.plain) }
            guard given.allSatisfy({ key == "user_id" ? scope.isUser($0) : $0 == own }) else {
                throw .forbidden(
                    "event.\(key): this user's token can publish only as \(own.shown); send that or omit the field")
            }
            if given.isEmpty { fields.append((key, .name(own))) }
        }
    }

    /// Appends a bus event as an envelope. Fields that Soorma requires and the event lacks are derived from others.
    static func append(_ json: RawSpan, _ fields: BusFields, in scope: TenantScope, into out: inout [UInt8]) {
        if scope.tenant != nil, let event = try? JSONValue(json), case let shown = unqualified(event, scope),
            shown != event
        {
            let bytes = shown.encoded()
            guard let fields = try? BusFields(bytes.span.bytes, isStored: true) else { return }
            return append(bytes.span.bytes, fields, in: TenantScope(), into: &out)
        }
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

    /// Removes the tenant prefix from the agent names in an event: `source`, and the `assigned_to` that workflows set.
    private static func unqualified(_ event: JSONValue, _ scope: TenantScope) -> JSONValue {
        func shown(_ name: JSONValue?) -> JSONValue? {
            name?.string.flatMap { scope.shown(Name($0)) }.map(JSONValue.name)
        }
        let data = shown(event["data"]?["assigned_to"]).flatMap { event["data"]?.merging(["assigned_to": $0]) }
        return event.overwritten(by: .members(["source": shown(event["source"]), "data": data]))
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
    /// Hashes the fields of an event that `Evidence` can refer to.
    init(_ event: AssignedEvent, _ fields: BusFields, _ json: RawSpan) {
        self.init(group: event.group, key: event.key)
        func hash(_ name: BusField) -> UInt64 {
            guard let value = fields[name], value.kind == .string else { return 0 }
            return Evidence.hash(json.extracting(value.inner))
        }
        (correlation, response) = (hash(.correlationID), hash(.responseEvent))
        if let id = Envelope.taskID(fields, json) { task = Evidence.hash(id.span.bytes) }
        // Hash the data in the encoding in which a worker stores it in its task context.
        guard let data = fields[.data], data.kind == .object, let value = try? JSONValue(json.extracting(data.range))
        else { return }
        self.data = Evidence.hash(value.encoded().span.bytes)
    }
}
