import CRDT
import JSON
import Spending

/// One event of a trace, or a part of an execution.
struct TracedEvent: Sendable {
    let id: String
    let type: String
    /// The scope or topic.
    let address: String
    let agent: String
    let atMs: UInt64
    /// The ids of the events that led to it.
    let parents: [String]
    let payload: JSONValue
    /// What it is: an `event`, a `workflow`, an `agent` or a question to a model (`llm`).
    var kind = "event"
    /// When it was over; nil if what it led to says so.
    var endMs: UInt64?
    var isOpen = false
    var output = JSONValue.null
    var error: String?
    /// What the question to a model took.
    var usage: Usage?

    /// A part of an execution.
    init(
        _ kind: String, _ id: String, _ name: String, agent: Name, from atMs: UInt64, to endMs: UInt64?,
        below parent: String?,
        input: JSONValue = .null, output: JSONValue = .null, error: String? = nil, usage: Usage? = nil
    ) {
        (self.kind, self.id, type, self.agent, self.atMs) = (kind, id, name, agent.text, atMs)
        (address, parents, payload) = ("", parent.map { [$0] } ?? [], input)
        (self.endMs, isOpen, self.output, self.error, self.usage) = (endMs, endMs == nil, output, error, usage)
    }

    /// Reads a SEMP or bus event as it is stored.
    init?(_ event: JSONValue, atMs: UInt64) {
        guard let id = event["id"]?.string, let type = event["type"]?.string,
            let address = (event["scope"] ?? event["topic"])?.string,
            let agent = (event["agent_id"] ?? event["source"])?.string
        else { return nil }
        (self.id, self.type, self.address, self.agent, self.atMs) = (id, type, address, agent, atMs)
        parents =
            event["parent_ids"]?.elements?.compactMap(\.string) ?? (event["correlation_id"]?.string.map { [$0] } ?? [])
        payload = event["payload"] ?? event["data"] ?? .null
    }
}

/// The events of a trace, each below the event that led to it.
struct TraceTree: Sendable {
    /// The most events of a trace that are shown.
    static let maximumEvents = 1_000
    /// Deeper ones stand beside their parents: each level takes two of JSON, of which many programs read no more than 128.
    private static let maximumDepth = 60

    private let id: String
    /// In the order of their stamps, so that parents come first.
    private let events: [TracedEvent]
    /// The index of each event's parent; nil for those that nothing led to.
    private let parents: [Int?]
    /// When the last event below each was accepted.
    private let endsMs: [UInt64]

    init(_ id: String, _ events: [TracedEvent]) {
        (self.id, self.events) = (id, events)
        var (known, parents, depths): ([String: Int], [Int?], [Int]) = ([:], [], [])
        for (index, event) in events.enumerated() {
            // Clients choose the parents, so only earlier events can be some: no event is below itself.
            var parent = event.parents.lazy.compactMap { known[$0] }.first
            if let above = parent, depths[above] == Self.maximumDepth { parent = parents[above] }
            parents.append(parent)
            depths.append(parent.map { depths[$0] + 1 } ?? 0)
            known[event.id] = index
        }
        var ends = events.map { $0.endMs ?? $0.atMs }
        for index in events.indices.reversed() {
            if let parent = parents[index] { ends[parent] = max(ends[parent], ends[index]) }
        }
        (self.parents, endsMs) = (parents, ends)
    }

    // MARK: - As a tree

    /// `execution` is the execution that the trace is about.
    func json(of execution: String? = nil) -> JSONValue {
        let below = Dictionary(grouping: events.indices) { parents[$0] }
        func node(_ index: Int) -> JSONValue {
            let event = events[index]
            return Self.node(
                event.id, event.type, event.kind, from: event.atMs, to: event.isOpen ? nil : endsMs[index],
                input: event.payload,
                output: event.output,
                [("agent", .string(event.agent)), ("address", .string(event.address))]
                    + (event.error.map { [("error", .string($0))] } ?? [])
                    + (event.usage.map { [("tokenUsage", $0.json)] } ?? []),
                (below[index] ?? []).map(node))
        }
        let roots = below[nil] ?? []
        let startMs = events.first?.atMs ?? 0
        let root =
            roots.count == 1
            ? node(roots[0])
            : Self.node(
                id, id, "trace", from: startMs, to: endsMs.max() ?? startMs, input: .null, [], roots.map(node))
        return .object([
            ("id", .string(id)), ("executionId", .optional(execution)),
            ("createdAt", .string(ISOTime.text(milliseconds: startMs))),
            ("rootNode", root),
        ])
    }

    private static func node(
        _ id: String, _ name: String, _ type: String, from startMs: UInt64, to endMs: UInt64?, input: JSONValue,
        output: JSONValue = .null, _ more: [(key: String, value: JSONValue)], _ children: [JSONValue]
    ) -> JSONValue {
        .object(
            [("id", .string(id)), ("name", .string(name)), ("type", .string(type))] + more + [
                ("startedAt", .string(ISOTime.text(milliseconds: startMs))),
                ("completedAt", endMs.map { .time($0) } ?? .null),
                ("duration", endMs.map { .number(Int($0 - min($0, startMs))) } ?? .null), ("input", input),
                ("output", output),
                ("children", .array(children)),
            ])
    }

    // MARK: - For OpenTelemetry

    /// `TracesData` in OTLP's JSON encoding: ids in hexadecimal digits, times in nanoseconds as text. Each agent is a service.
    var otlp: JSONValue {
        var agents: [String] = []
        for event in events where !agents.contains(event.agent) { agents.append(event.agent) }
        return .object([
            (
                "resourceSpans",
                .array(
                    agents.map { agent in
                        .object([
                            ("resource", .object([("attributes", .array([Self.attribute("service.name", agent)]))])),
                            (
                                "scopeSpans",
                                .array([
                                    .object([
                                        ("scope", .object([("name", .string("hypha"))])),
                                        (
                                            "spans",
                                            .array(events.indices.filter { events[$0].agent == agent }.map(span))
                                        ),
                                    ])
                                ])
                            ),
                        ])
                    })
            )
        ])
    }

    private func span(_ index: Int) -> JSONValue {
        let event = events[index]
        return .object([
            ("traceId", .string(Self.digits(id, 32))), ("spanId", .string(Self.digits(event.id, 16))),
            ("parentSpanId", .string(parents[index].map { Self.digits(events[$0].id, 16) } ?? "")),
            ("name", .string(event.type)), ("kind", .number(1)),
            ("startTimeUnixNano", .string("\(event.atMs * 1_000_000)")),
            ("endTimeUnixNano", .string("\(endsMs[index] * 1_000_000)")),
            ("attributes", .array(attributes(of: event))),
        ])
    }

    /// With the names of OpenTelemetry's conventions for generative AI.
    private func attributes(of event: TracedEvent) -> [JSONValue] {
        var found = [
            Self.attribute("hypha.event.id", event.id), Self.attribute("hypha.address", event.address),
            Self.attribute("hypha.payload", event.payload.plain),
        ]
        switch event.kind {
        case "agent":
            found += [
                Self.attribute("gen_ai.operation.name", "invoke_agent"),
                Self.attribute("gen_ai.agent.name", event.agent),
            ]
        case "llm":
            found += [
                Self.attribute("gen_ai.operation.name", "chat"),
                Self.attribute("gen_ai.request.model", event.usage?.model.text ?? ""),
                Self.attribute("gen_ai.usage.input_tokens", event.usage?.promptTokens ?? 0),
                Self.attribute("gen_ai.usage.output_tokens", event.usage?.completionTokens ?? 0),
            ]
        default: break
        }
        if let error = event.error { found.append(Self.attribute("error.type", error)) }
        return found
    }

    private static func attribute(_ key: String, _ value: Int) -> JSONValue {
        .object([("key", .string(key)), ("value", .object([("intValue", .string("\(value)"))]))])
    }

    private static func attribute(_ key: String, _ value: String) -> JSONValue {
        .object([("key", .string(key)), ("value", .object([("stringValue", .string(value))]))])
    }

    /// An id of so many hexadecimal digits: the text's own if it has as many, as W3C trace ids and UUIDs do, else a hash.
    private static func digits(_ text: String, _ count: Int) -> String {
        let own = text.lowercased().utf8.filter { $0 != UInt8(ascii: "-") }
        if own.count >= count, own.allSatisfy({ JSONScanner.digit($0) != nil }) {
            return String(decoding: own.prefix(count), as: UTF8.self)
        }
        var out: [UInt8] = []
        out.append(hex: XXH64.hash(Array(text.utf8).span.bytes), digits: 16)
        if count > 16 { out.append(hex: XXH64.hash(Array((text + "/").utf8).span.bytes), digits: 16) }
        return String(decoding: out, as: UTF8.self)
    }
}
