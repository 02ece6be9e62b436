import CRDT
import JSON

/// A SEMP event as a client sent it. It is validated, and not yet accepted.
struct SEMPDraft: EventDraft {
    static let kind = EventKind.semp
    /// The maximum length of `parent_ids`.
    static let maximumParents = 1_024

    /// The list `parent_ids`, unless it is empty.
    let parents: JSONScanner.Value?
    /// The fields that SEMP does not define.
    let extras: [(key: JSONScanner.Value, value: JSONScanner.Value)]
    let details: SEMPFields.Payload
    let id: UUID?
    let type: SEMPType
    let scope: JSONScanner.Value
    let trace: JSONScanner.Value
    let agent: JSONScanner.Value
    let payload: JSONScanner.Value
    /// `payload.pattern`, else `payload.action`.
    let pattern: JSONScanner.Value?

    /// Validates the scanned fields of a request body.
    @inline(__always) init(_ fields: borrowing SEMPFields, _ bytes: RawSpan) throws(NodeError) {
        type = try Self.type(fields[.type], bytes)
        scope = try JSONText.nonEmpty(fields[.scope], "scope")
        trace = try JSONText.nonEmpty(fields[.traceID], "trace_id")
        agent = try JSONText.nonEmpty(fields[.agentID], "agent_id")
        guard let payload = fields[.payload] else { throw .invalid(field: "payload", "required, an object") }
        guard payload.kind == .object else {
            throw .invalid(field: "payload", "expected an object, found \(payload.kind.phrase)")
        }
        self.payload = payload
        id = fields[.id] == nil ? nil : try JSONText.id(fields[.id], bytes)
        try Self.checkParents(fields)

        let details = fields.payload
        let action = try Self.name(details.action, "payload.action")
        let own = try Self.name(details.pattern, "payload.pattern")
        pattern = own ?? action
        if type == .reward || type == .penalty {
            guard let value = details.value else {
                throw .invalid(field: "payload.value", "required for a reward or penalty, a number")
            }
            guard value.kind == .number else {
                throw .invalid(field: "payload.value", "expected a number, found \(value.kind.phrase)")
            }
            if type == .reward, let alpha = details.alpha, alpha.kind != .number, alpha.kind != .null {
                throw .invalid(field: details.alphaName, "expected a number, found \(alpha.kind.phrase)")
            }
        }
        if type != .reward, type != .penalty, details.rates(bytes) == nil {
            throw .invalid(
                field: "payload",
                "a signal's alpha must be from 0.001 to 1000, and its lambda from 0.001 to \(Signal.maximumLambda)")
        }
        (parents, extras, self.details) = (fields.parents, fields.extras, details)
    }

    private static func type(_ value: JSONScanner.Value?, _ bytes: RawSpan) throws(NodeError) -> SEMPType {
        let expected = "one of proposal, ready, test, reward, penalty"
        guard let value else { throw .invalid(field: "type", "required, \(expected)") }
        guard value.kind == .string else {
            throw .invalid(field: "type", "expected \(expected), found \(value.kind.phrase)")
        }
        if let type = SEMPType(value, bytes) { return type }
        throw .invalid(field: "type", "expected \(expected), found \"\(JSONText.text(value, bytes).prefix(64))\"")
    }

    /// Validates a value as a signal name. The payload is free-form, so anything but a non-empty string yields nil
    /// instead of an error.
    @inline(__always) private static func name(
        _ value: JSONScanner.Value?, _ field: StaticString
    ) throws(NodeError) -> JSONScanner.Value? {
        guard let value, value.kind == .string, !value.inner.isEmpty else { return nil }
        return try JSONText.nonEmpty(value, field)
    }

    private static func checkParents(_ fields: borrowing SEMPFields) throws(NodeError) {
        guard let list = fields[.parentIDs] else { return }
        guard list.kind == .array else {
            throw .invalid(field: "parent_ids", "expected an array of event ids, found \(list.kind.phrase)")
        }
        guard !fields.hasBadParent else {
            throw .invalid(field: "parent_ids", "every entry must be an event id, a string of 1 to 256 bytes")
        }
        guard fields.parentCount <= maximumParents else {
            throw .invalid(field: "parent_ids", "more than \(maximumParents) entries")
        }
    }

    func ownAlpha(_ bytes: RawSpan, _ signals: SignalMap, atMs: UInt64) -> Double? {
        guard type == .reward, details.alpha == nil, let pattern else { return nil }
        return JSONText.withCanonical(scope, bytes) { scope in
            JSONText.withCanonical(pattern, bytes) { signals.alpha(scope: scope, pattern: $0, atMs: atMs) }
        }
    }

    /// A reward or penalty counts for the patterns that it names, itself or through its parents. One that falls back on the
    /// strongest signals of its scope says nothing about any of them.
    var rankedScope: JSONScanner.Value? { type.adjustsSignals && (pattern != nil || parents != nil) ? scope : nil }

    func acceptsTraceparent(_ bytes: RawSpan) -> Bool { extras.acceptsTraceparent(bytes) }

    func withNames<Result, Failure: Error>(
        _ bytes: RawSpan, _ body: (RawSpan, RawSpan) throws(Failure) -> Result
    ) throws(Failure) -> Result {
        try JSONText.withCanonical(scope, agent, bytes, body)
    }

    func render(
        _ bytes: RawSpan, id: UUID, accepted: Acceptance, into out: inout [UInt8]
    ) -> EventView {
        let operation = accepted.signals.isEmpty ? .touch : details.operation(of: type, bytes, own: accepted.alpha)
        var view = EventView(id: id, kind: .semp, operation: operation, rankingClock: accepted.rankingClock ?? 0)
        out.appendEvent(&view, from: bytes, accepted) { out, view in
            out.append(constant: ",\"type\":\"")
            let typeStart = out.count
            out.append(constant: type.word)
            view.typeText = typeStart..<out.count
            out.append(constant: "\",\"scope\":\"")
            view.address = out.append(canonical: scope, bytes)
            out.append(constant: "\",\"trace_id\":\"")
            view.trace = out.append(canonical: trace, bytes)
            out.append(constant: "\",\"agent_id\":\"")
            view.agent = out.append(canonical: agent, bytes)
            out.append(constant: "\",\"parent_ids\":[")
            if let parents { Self.append(parents: parents, bytes, to: &out) }
            out.append(constant: "],\"payload\":")
            out.append(compact: payload, bytes)
            if !extras.isEmpty { out.append(extras: extras[...], bytes) }
        }
        return view
    }

    @inline(never) private static func append(parents: JSONScanner.Value, _ bytes: RawSpan, to out: inout ByteAppender)
    {
        let start = out.count
        JSONScanner.eachString(in: parents.range, bytes) { parent in
            out.append(constant: out.count == start ? "\"" : ",\"")
            out.append(canonical: parent, bytes)
            out.append(UInt8(ascii: "\""))
        }
    }
}
