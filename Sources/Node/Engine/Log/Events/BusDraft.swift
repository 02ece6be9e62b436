import CRDT
import JSON

/// The fields of a bus event.
package enum BusField: Int, FieldName {
    case id, topic, type, source, correlationID, responseEvent, responseTopic, data
    // The node sets the remaining fields.
    case timestamp, origin, replica, seq, stamp

    package static let subject: StaticString = "an event"

    package static let words = allCases.map(\.word)

    package var word: StaticString {
        switch self {
        case .id: "id"
        case .topic: "topic"
        case .type: "type"
        case .source: "source"
        case .correlationID: "correlation_id"
        case .responseEvent: "response_event"
        case .responseTopic: "response_topic"
        case .data: "data"
        case .timestamp: "timestamp"
        case .origin: "origin"
        case .replica: "replica"
        case .seq: "seq"
        case .stamp: "stamp"
        }
    }
}

/// The ranges of a bus event's fields in its JSON.
package typealias BusFields = NamedFields<BusField>

extension BusFields {
    /// The index in `extras` of the `trace_id`, if it is a string. It is one of the client's own fields, of any type.
    func traceIndex(_ json: RawSpan) -> Int? {
        extras.firstIndex { $0.value.kind == .string && JSONText.matches($0.key, "trace_id", json) }
    }
}

/// Selects the bus events that must match a schema.
package struct PayloadRule: Hashable, Sendable {
    let topic: [UInt8]
    let type: [UInt8]

    package init(topic: String, type: String) {
        (self.topic, self.type) = (JSONText.canonical(topic), JSONText.canonical(type))
    }
    fileprivate init(_ topic: [UInt8], _ type: [UInt8]) { (self.topic, self.type) = (topic, type) }
}

extension BusDraft {
    /// Refuses an event whose data does not match the schema for its topic and type.
    func check(_ rules: [PayloadRule: PayloadSchema], _ bytes: RawSpan, _ meter: Meter) throws(NodeError) {
        let type = JSONText.canonical(self.type, bytes)
        guard let schema = rules[PayloadRule(JSONText.canonical(topic, bytes), type)] else { return }
        let data = meter.parse(bytes)?["data"] ?? .null
        guard let problem = try schema.problem(in: data, within: meter) else { return }
        throw .invalid(
            field: "data",
            "\(problem), according to the schema of \(String(decoding: type, as: UTF8.self).shown); see GET /v1/events")
    }
}

/// A bus event as a client sent it: validated, not yet accepted.
package struct BusDraft: EventDraft {
    package static let kind = EventKind.bus

    package let fields: BusFields
    package let id: UUID?
    package let topic: JSONScanner.Value
    package let type: JSONScanner.Value
    package let source: JSONScanner.Value
    package let correlation: JSONScanner.Value?

    /// Parses and validates a request body.
    package init(_ bytes: RawSpan) throws(NodeError) { try self.init(BusFields(bytes), bytes) }

    init(_ fields: BusFields, _ bytes: RawSpan) throws(NodeError) {
        self.fields = fields
        topic = try JSONText.nonEmpty(fields[.topic], "topic")
        try Self.checkTopic(topic, "topic", bytes)
        type = try JSONText.nonEmpty(fields[.type], "type")
        source = try JSONText.nonEmpty(fields[.source], "source")
        correlation = try fields.optionalText(.correlationID)
        _ = try fields.optionalText(.responseEvent)
        if let response = try fields.optionalText(.responseTopic) {
            try Self.checkTopic(response, "response_topic", bytes)
        }
        id = try JSONText.id(fields[.id], bytes)
    }

    /// Refuses wildcards in a topic, because no filter could select only the events on a literal `a.*`.
    private static func checkTopic(
        _ topic: JSONScanner.Value, _ field: StaticString, _ bytes: RawSpan
    ) throws(NodeError) {
        guard JSONText.withCanonical(topic, bytes, AddressPattern.isAddress) else {
            throw .invalid(
                field: field,
                "expected dot-separated segments, such as tasks.build.done; * and > are allowed only in filters")
        }
    }

    package func acceptsTraceparent(_ bytes: RawSpan) -> Bool { fields.extras.acceptsTraceparent(bytes) }

    package func addressee(_ bytes: RawSpan) -> (kind: Grant.Kind, name: [UInt8], agent: [UInt8]) {
        (.topic, JSONText.canonical(topic, bytes), JSONText.canonical(source, bytes))
    }

    package func render(_ bytes: RawSpan, id: UUID, accepted: Acceptance, into out: inout [UInt8]) -> EventView {
        var view = EventView(id: id, kind: .bus)
        out.appendEvent(&view, from: bytes, accepted) { out, view in
            out.append(constant: ",\"topic\":\"")
            view.address = out.append(canonical: topic, bytes)
            out.append(constant: "\",\"type\":\"")
            view.typeText = out.append(canonical: type, bytes)
            out.append(constant: "\",\"source\":\"")
            view.agent = out.append(canonical: source, bytes)
            out.append(UInt8(ascii: "\""))
            if let correlation {
                out.append(constant: ",\"correlation_id\":\"")
                view.correlation = out.append(canonical: correlation, bytes)
                out.append(UInt8(ascii: "\""))
            }
            if let value = fields[.responseEvent], value.kind != .null {
                out.append(constant: ",\"response_event\":")
                out.append(compact: value, bytes)
            }
            if let value = fields[.responseTopic], value.kind != .null {
                out.append(constant: ",\"response_topic\":")
                out.append(compact: value, bytes)
            }
            if let value = fields[.data] {
                out.append(constant: ",\"data\":")
                out.append(compact: value, bytes)
            }
            guard !fields.extras.isEmpty else { return }
            var extras = fields.extras
            if let at = fields.traceIndex(bytes) {
                out.append(constant: ",\"trace_id\":\"")
                view.trace = out.append(canonical: extras.remove(at: at).value, bytes)
                out.append(UInt8(ascii: "\""))
            }
            out.append(extras: extras, bytes)
        }
        return view
    }
}
