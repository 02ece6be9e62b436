import JSON
import CRDT

/// Selects events by scope or topic pattern, type and agent. An omitted criterion matches everything.
///
/// A filter matches one kind of event: bus events if it names a topic, and SEMP events otherwise. The topic `Messages`
/// selects chat messages, and `hypha.direct_messages` selects direct messages between agents.
package struct Filter: Hashable, Sendable {
    /// The maximum number of entries in `types` or `agents`.
    static let maximumChoices = 64
    /// The limit on `types.count * agents.count`, because each combination takes an entry in `FilterIndex`.
    static let maximumPairs = 1_024

    package var kind = EventKind.semp
    /// The pattern for scopes or topics.
    package var address: AddressPattern?
    /// Types as canonical JSON text, sorted.
    package var types: [[UInt8]]?
    /// Agent ids, or sources for bus events, as canonical JSON text, sorted.
    package var agents: [[UInt8]]?
    /// The required fields of the payload: of `data` in bus events, of `content` in messages.
    var payload: PayloadTests?

    /// Conditions that require fields of the payload to have given values.
    struct PayloadTests: Hashable, Sendable {
        /// A JSON object of paths and values, sorted by path.
        let json: [UInt8]
        /// See `PayloadFingerprints`.
        let fingerprints: [UInt64]
    }

    package static let everySEMPEvent = Filter()

    /// Whether a consumer with this filter gets an event. That excludes every `ImportedEvent`.
    package func matches(_ event: EventView, _ json: RawSpan) -> Bool {
        var fields = PayloadFingerprints()
        return matches(event, json, &fields)
    }

    /// Like `matches(_:_:)`, for testing several filters on one event. They share `fields`, so the payload is scanned
    /// only once.
    package func matches(_ event: EventView, _ json: RawSpan, _ fields: inout PayloadFingerprints) -> Bool {
        !event.isImported && meetsCriteria(event, json, &fields)
    }

    /// Like `matches(_:_:)`, for a list, which also shows imported events.
    func lists(_ event: EventView, _ json: RawSpan) -> Bool {
        var fields = PayloadFingerprints()
        return meetsCriteria(event, json, &fields)
    }

    private func meetsCriteria(_ event: EventView, _ json: RawSpan, _ fields: inout PayloadFingerprints) -> Bool {
        guard event.kind == kind else { return false }
        if let types {
            let type = json.extracting(event.typeText)
            guard types.contains(where: { type.isEqual(to: $0) }) else { return false }
        }
        if let address, !address.matches(json.extracting(event.address)) { return false }
        if let agents {
            let agent = json.extracting(event.agent)
            guard agents.contains(where: { agent.isEqual(to: $0) }) else { return false }
        }
        guard let payload else { return true }
        return fields.contains(payload.fingerprints, kind, json)
    }

    /// Appends the filter as JSON, in the form that clients send.
    package func encode(into out: inout [UInt8]) {
        var isEmpty = true
        func key(_ name: StaticString, into out: inout [UInt8]) {
            out.append(UInt8(ascii: isEmpty ? "{" : ","))
            isEmpty = false
            out.append(UInt8(ascii: "\""))
            out.append(constant: name)
            out.append(constant: "\":")
        }
        func list(_ texts: [[UInt8]], into out: inout [UInt8]) {
            for (i, text) in texts.enumerated() {
                out.append(UInt8(ascii: i == 0 ? "[" : ","))
                out.append(UInt8(ascii: "\""))
                out += text
                out.append(UInt8(ascii: "\""))
            }
            out.append(UInt8(ascii: "]"))
        }
        if kind == .chat || kind == .message {
            key("topic", into: &out)
            out.append(constant: kind == .chat ? "\"Messages\"" : "\"hypha.direct_messages\"")
        }
        if let address {
            key(kind == .bus ? "topic" : "scope", into: &out)
            out.append(UInt8(ascii: "\""))
            out += address.text
            out.append(UInt8(ascii: "\""))
        }
        if let types {
            key("types", into: &out)
            list(types, into: &out)
        }
        if let agents {
            key("agents", into: &out)
            list(agents, into: &out)
        }
        if let payload {
            key("payload", into: &out)
            out += payload.json
        }
        if isEmpty { out.append(UInt8(ascii: "{")) }
        out.append(UInt8(ascii: "}"))
    }
}
