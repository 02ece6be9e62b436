import CRDT
import JSON

/// Parses and validates the filters that clients send.
extension Filter {
    private static let maximumWildcardSegments = 16

    private static let expectedPattern =
        "expected dot-separated segments, with * for one segment and a final > for the rest, such as ui.*.done or ui.>"

    /// The maximum number of payload fields that one filter can test.
    private static let maximumPayloadTests = 16
    /// The maximum size of these fields and their values as JSON, in bytes.
    private static let maximumPayloadBytes = 4_096

    /// Reads `{"scope" or "topic": pattern, "types": [...], "agents": [...], "payload": {...}}`.
    package init(_ value: JSONScanner.Value, _ bytes: RawSpan) throws(NodeError) {
        self.init()
        guard value.kind == .object else {
            throw .invalid(
                field: "filter", "expected an object with scope, types or agents, found \(value.kind.phrase)")
        }
        var (scope, topic, types, agents): (JSONScanner.Value?, JSONScanner.Value?, [[UInt8]]?, [[UInt8]]?)
        var (hasTypes, hasAgents) = (false, false)
        var unknown: String?
        var payload: JSONScanner.Value?
        do throws(JSONError) {
            var scanner = JSONScanner(value.range)
            _ = try scanner.peek(bytes)
            _ = try scanner.object(bytes) { (scanner, key) throws(JSONError) in
                if JSONText.matches(key, "types", bytes) {
                    (hasTypes, types) = (true, try Self.texts(&scanner, bytes))
                } else if JSONText.matches(key, "agents", bytes) {
                    (hasAgents, agents) = (true, try Self.texts(&scanner, bytes))
                } else {
                    let value = try scanner.value(bytes)
                    if JSONText.matches(key, "scope", bytes) {
                        scope = value.kind == .null ? nil : value
                    } else if JSONText.matches(key, "topic", bytes) {
                        topic = value.kind == .null ? nil : value
                    } else if JSONText.matches(key, "payload", bytes) {
                        payload = value.kind == .null ? nil : value
                    } else {
                        unknown = unknown ?? JSONText.text(key, bytes)
                    }
                }
            }
        } catch {
            throw .invalid(error, in: bytes)
        }
        if let unknown {
            throw NodeError.unknown(field: unknown, known: ["scope", "topic", "types", "agents", "payload"]).located(
                at: "filter")
        }
        func text(_ value: JSONScanner.Value?, _ field: StaticString) throws(NodeError) -> [UInt8]? {
            guard let value else { return nil }
            guard value.kind == .string else { throw .invalid(field: field, Self.expectedPattern) }
            return JSONText.canonical(value, bytes)
        }
        try set(
            scope: try text(scope, "filter.scope"), topic: try text(topic, "filter.topic"),
            types: hasTypes ? types ?? [] : nil, agents: hasAgents ? agents ?? [] : nil)
        if let payload { try set(payload: bytes.extracting(payload.range)) }
    }

    /// Parses an object of dotted field paths and their required values.
    private mutating func set(payload text: RawSpan) throws(NodeError) {
        guard text.byteCount <= Self.maximumPayloadBytes else {
            throw .invalid(
                field: "filter.payload", "longer than \(Self.maximumPayloadBytes) bytes; match on a short field")
        }
        guard case .object(let members)? = try? JSONValue(text), (1...Self.maximumPayloadTests).contains(members.count)
        else {
            throw .invalid(
                field: "filter.payload",
                "expected an object of 1 to \(Self.maximumPayloadTests) fields and their values, such as "
                    + "{\"user.role\": \"admin\"}"
            )
        }
        let json = JSONValue.object(members.sorted { $0.key < $1.key }).encoded()
        payload = PayloadTests(json: json, fingerprints: PayloadFingerprints.required(by: json.span.bytes))
    }

    /// Builds a filter from query parameters. An empty list matches everything.
    package init(
        scope: String?, topic: String?, types: [String] = [], agents: [String] = [], payload: String? = nil
    ) throws(NodeError) {
        self.init()
        if let payload { try set(payload: Array(payload.utf8).span.bytes) }
        try set(
            scope: scope.map { JSONText.canonical($0) }, topic: topic.map { JSONText.canonical($0) },
            types: types.isEmpty ? nil : types.map { JSONText.canonical($0) },
            agents: agents.isEmpty ? nil : agents.map { JSONText.canonical($0) })
    }

    private mutating func set(
        scope: [UInt8]?, topic: [UInt8]?, types: [[UInt8]]?, agents: [[UInt8]]?
    ) throws(NodeError) {
        if scope != nil, topic != nil {
            throw .invalid(
                field: "filter", "scope is for SEMP events, topic for bus events; subscribe twice to receive both")
        }
        if let text = scope ?? topic {
            address = text.count <= Name.maximumBytes ? AddressPattern(text) : nil
            guard address != nil else {
                throw .invalid(field: topic == nil ? "filter.scope" : "filter.topic", Self.expectedPattern)
            }
            // Limit the length of a pattern with `*`. Filters are indexed in a trie, and each `*` can double the number
            // of branches that matching an event has to follow.
            if let segments = address?.segments, segments.count > Self.maximumWildcardSegments, segments.contains(.any)
            {
                throw .invalid(
                    field: topic == nil ? "filter.scope" : "filter.topic",
                    "a pattern with * may have at most \(Self.maximumWildcardSegments) segments; end it with >")
            }
        }
        if topic != nil { kind = .bus }
        if let topic, topic.elementsEqual("Messages".utf8) {
            // The recipients of a chat message are determined by read access, not by an address.
            (kind, address) = (.chat, nil)
        }
        if let topic, topic.elementsEqual("hypha.direct_messages".utf8) { (kind, address) = (.message, nil) }
        if kind == .chat, let types {
            guard types == [Array("MessageSent".utf8)] else {
                throw .invalid(field: "filter.types", "events on the topic Messages are of the type MessageSent")
            }
        } else if let types {
            let known = SEMPType.allCases.map { Array("\($0.word)".utf8) }
            guard kind != .semp || !types.isEmpty && types.allSatisfy({ known.contains($0) }) else {
                throw .invalid(
                    field: "filter.types", "expected an array of proposal, ready, test, reward or penalty")
            }
            self.types = try Self.choices(types, "filter.types", "types")
        }
        if let agents { self.agents = try Self.choices(agents, "filter.agents", "agent ids") }
        guard (self.types?.count ?? 1) * (self.agents?.count ?? 1) <= Self.maximumPairs else {
            throw .invalid(
                field: "filter", "names more than \(Self.maximumPairs) pairs of a type and an agent; leave one list out"
            )
        }
    }

    private static func choices(
        _ texts: [[UInt8]], _ field: StaticString, _ noun: String
    ) throws(NodeError) -> [[UInt8]] {
        let choices = Set(texts).sorted { $0.lexicographicallyPrecedes($1) }
        guard (1...maximumChoices).contains(choices.count) else {
            throw .invalid(field: field, "expected an array of 1 to \(maximumChoices) \(noun)")
        }
        guard choices.allSatisfy({ $0.count <= Name.maximumBytes }) else {
            throw .invalid(field: field, "expected \(noun) of at most \(Name.maximumBytes) bytes")
        }
        return choices
    }

    /// The canonical texts of an array of strings; nil if it is anything else.
    private static func texts(_ scanner: inout JSONScanner, _ bytes: RawSpan) throws(JSONError) -> [[UInt8]]? {
        guard try scanner.peek(bytes) == .array else {
            _ = try scanner.value(bytes)
            return nil
        }
        var texts: [[UInt8]] = []
        var isValid = true
        _ = try scanner.array(bytes) { (scanner) throws(JSONError) in
            let value = try scanner.value(bytes)
            if value.kind == .string, texts.count <= maximumChoices {
                texts.append(JSONText.canonical(value, bytes))
            } else {
                isValid = false
            }
        }
        return isValid ? texts : nil
    }
}
