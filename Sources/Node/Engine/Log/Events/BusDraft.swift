import CRDT
import JSON

/// The fields of a bus event.
///
/// It is public so that every module can inline it. Each module that scans events compiles a copy of `BusFields.read`,
/// and the linker keeps any one of them.
public enum BusField: Int, FieldName {
    case id, topic, type, source, correlationID, responseEvent, responseTopic, data
    // The node sets the remaining fields.
    case timestamp, origin, replica, seq, stamp

    /// The name of the whole object in error messages.
    @inlinable public static var subject: StaticString { "an event" }

    /// The field's key in JSON.
    @inlinable @inline(__always) public var word: StaticString {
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
    /// The index in `extras` of the `trace_id`, if it is a string.
    func traceIndex(_ json: RawSpan) -> Int? { extras.traceIndex(json) }
}

extension [(key: JSONScanner.Value, value: JSONScanner.Value)] {
    /// The `trace_id` of a bus event is one of the client's own fields, of any type.
    fileprivate func traceIndex(_ json: RawSpan) -> Int? {
        firstIndex { $0.value.kind == .string && JSONText.matches($0.key, "trace_id", json) }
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
        let data = self.data.flatMap { meter.parse(bytes.extracting($0.range)) } ?? .null
        guard let problem = try schema.problem(in: data, within: meter) else { return }
        throw .invalid(
            field: "data",
            "\(problem), according to the schema of \(String(decoding: type, as: UTF8.self).shown); see GET /v1/events")
    }
}

/// A bus event as a client sent it: validated, not yet accepted.
package struct BusDraft: EventDraft {
    package static let kind = EventKind.bus

    package let id: UUID?
    package let topic: JSONScanner.Value
    package let type: JSONScanner.Value
    package let source: JSONScanner.Value
    package let correlation: JSONScanner.Value?
    let responseEvent: JSONScanner.Value?
    let responseTopic: JSONScanner.Value?
    let data: JSONScanner.Value?
    let extras: [(key: JSONScanner.Value, value: JSONScanner.Value)]

    /// Parses and validates a request body.
    package init(_ bytes: RawSpan) throws(NodeError) { try self.init(BusFields(bytes), bytes) }

    @inline(__always) init(_ fields: borrowing BusFields, _ bytes: RawSpan) throws(NodeError) {
        topic = try JSONText.nonEmpty(fields[.topic], "topic")
        try Self.checkTopic(topic, "topic", bytes)
        type = try JSONText.nonEmpty(fields[.type], "type")
        source = try JSONText.nonEmpty(fields[.source], "source")
        correlation = try fields.optionalText(.correlationID)
        responseEvent = try fields.optionalText(.responseEvent)
        responseTopic = try fields.optionalText(.responseTopic)
        if let responseTopic { try Self.checkTopic(responseTopic, "response_topic", bytes) }
        id = fields[.id] == nil ? nil : try JSONText.id(fields[.id], bytes)
        data = fields[.data]
        extras = fields.extras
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

    package func acceptsTraceparent(_ bytes: RawSpan) -> Bool { extras.acceptsTraceparent(bytes) }

    package func withNames<Result, Failure: Error>(
        _ bytes: RawSpan, _ body: (RawSpan, RawSpan) throws(Failure) -> Result
    ) throws(Failure) -> Result {
        try JSONText.withCanonical(topic, source, bytes, body)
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
            if let responseEvent {
                out.append(constant: ",\"response_event\":")
                out.append(compact: responseEvent, bytes)
            }
            if let responseTopic {
                out.append(constant: ",\"response_topic\":")
                out.append(compact: responseTopic, bytes)
            }
            if let data {
                out.append(constant: ",\"data\":")
                out.append(compact: data, bytes)
            }
            guard !extras.isEmpty else { return }
            guard let at = extras.traceIndex(bytes) else { return out.append(extras: extras[...], bytes) }
            out.append(constant: ",\"trace_id\":\"")
            view.trace = out.append(canonical: extras[at].value, bytes)
            out.append(UInt8(ascii: "\""))
            out.append(extras: extras[..<at], bytes)
            out.append(extras: extras[(at + 1)...], bytes)
        }
        return view
    }
}
