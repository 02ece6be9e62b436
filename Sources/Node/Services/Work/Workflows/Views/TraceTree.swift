import CRDT
import Engine
import JSON
import Spending

/// One event of a trace, or a part of an execution.
struct TracedEvent: Sendable {
    /// An `event`, a `workflow`, an `agent`, a model call (`llm`), or the kind of an operation.
    var kind = "event"
    let id: String, type: String
    /// The scope or topic.
    var address = ""
    let agent: String
    let atMs: UInt64
    /// Nil while a part runs, and for an event, which ends with its last descendant.
    var endMs: UInt64?
    /// The ids of the events that led to it.
    let parents: [String]
    var payload = JSONValue.null, output = JSONValue.null
    var error: String?
    var usage: Usage?

    var isOpen: Bool { kind != "event" && endMs == nil }
}

extension TracedEvent {
    /// Reads a SEMP or bus event as it is stored.
    init?(_ event: JSONValue, atMs: UInt64) {
        guard let id = event["id"]?.string, let type = event["type"]?.string,
            let address = (event["scope"] ?? event["topic"])?.string,
            let agent = (event["agent_id"] ?? event["source"])?.string
        else { return nil }
        (self.id, self.type, self.address, self.agent, self.atMs) = (id, type, address, agent, atMs)
        parents =
            event["parent_ids"]?.elements?.compactMap(\.string)
            ?? ["parent_event_id", "correlation_id"].compactMap { event[$0]?.string }
        payload = event["payload"] ?? event["data"] ?? .null
    }
}

/// The events of a trace, each below the event that led to it.
package struct TraceTree: JSONView {
    static let maximumEvents = 1_000
    /// Deeper events become siblings of their parents. Each level takes two JSON levels, and many parsers stop at 128.
    private static let maximumDepth = 60

    private let id: String
    private let execution: Name?
    /// The span to which the root belongs.
    private let context: TraceContext?
    /// In the order of their stamps, so that parents come first.
    private let events: [TracedEvent]
    /// The index of each event's parent; nil for a root.
    private let parents: [Int?]
    /// For each event: the latest end in its subtree.
    private let endsMs: [UInt64]

    init(_ id: String, _ events: [TracedEvent], execution: Name? = nil, context: TraceContext? = nil) {
        (self.id, self.events, self.execution, self.context) = (id, events, execution, context)
        var (known, parents, depths): ([String: Int], [Int?], [Int]) = ([:], [], [])
        for (index, event) in events.enumerated() {
            // Clients choose the parents, so only earlier events are accepted, which rules out cycles.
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

    package static let schemaName: String? = "Trace"
    package static let fields: [JSONField<Self>] = [
        .computed("id", \.id, .text),
        .computed("execution_id", \.execution, .optional(.anyName), "The execution that it belongs to, if any."),
        .computed("created_at", \.startMs, .time), .computed("root_node", \.root, .record),
    ]

    private var startMs: UInt64 { events.first?.atMs ?? 0 }

    private var root: Node {
        let below = Dictionary(grouping: events.indices) { parents[$0] }
        func node(_ index: Int) -> Node {
            let event = events[index]
            return Node(
                id: event.id, name: event.type, event: event, startMs: event.atMs,
                endMs: event.isOpen ? nil : endsMs[index], children: (below[index] ?? []).map(node))
        }
        let roots = (below[nil] ?? []).map(node)
        if roots.count == 1 { return roots[0] }
        return Node(id: id, name: id, event: nil, startMs: startMs, endMs: endsMs.max() ?? startMs, children: roots)
    }

    private struct Node: JSONView {
        let id: String, name: String
        /// Nil for the common root of several events without a parent.
        let event: TracedEvent?
        let startMs: UInt64, endMs: UInt64?
        let children: [Node]

        var durationMs: UInt64? { endMs.map { $0 - min($0, startMs) } }

        static let schemaName: String? = "TraceNode"
        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .text, "The id of the event."),
            .computed("name", \.name, .text, "The type of the event, or the step."),
            .computed(
                "type", { $0.event?.kind ?? "trace" }, .text,
                "`workflow`, `agent`, `llm`, `event` or an operation's kind; `trace` if several events have no parent."),
            .computed("agent_id", { $0.event?.agent }, .optional(.text)).omittingNull,
            .computed("address", { $0.event?.address }, .optional(.text), "The event's scope or topic.").omittingNull,
            .computed("error", { $0.event?.error }, .optional(.text)).omittingNull,
            .computed("token_usage", { $0.event?.usage.map { TokenCounts([$0]) } }, .optional(.record)).omittingNull,
            .computed("started_at", \.startMs, .time),
            .computed(
                "completed_at", \.endMs, .optional(.time),
                "When it ended; for an event, when its last descendant was accepted."),
            .computed("duration_ms", \.durationMs, .optional(.count)),
            .computed("input", { $0.event?.payload ?? .null }, .json, "The event's payload or data."),
            .computed("output", { $0.event?.output ?? .null }, .json), .computed("children", \.children, .record),
        ]
    }

    // MARK: - For OpenTelemetry

    /// The content of `TracesData` in OTLP's JSON encoding: ids in hexadecimal digits, times in nanoseconds as text.
    /// Each agent is a service.
    var resourceSpans: [JSONValue] {
        var agents: [String] = []
        for event in events where !agents.contains(event.agent) { agents.append(event.agent) }
        return agents.map { agent in
            let spans = events.indices.filter { events[$0].agent == agent }.map(span)
            return [
                "resource": ["attributes": [attribute("service.name", agent.isEmpty ? "hypha" : agent)]],
                "scopeSpans": [["scope": ["name": "hypha"], "spans": .array(spans)]],
            ]
        }
    }

    private func span(_ index: Int) -> JSONValue {
        let event = events[index]
        return [
            "traceId": .string(context?.trace ?? Self.digits(id, 32)), "spanId": .string(Self.digits(event.id, 16)),
            "parentSpanId": .string(parents[index].map { Self.digits(events[$0].id, 16) } ?? context?.span ?? ""),
            "name": .string(event.type), "kind": .number(1), "startTimeUnixNano": .string("\(event.atMs)000000"),
            "endTimeUnixNano": .string("\(endsMs[index])000000"), "attributes": .array(attributes(of: event)),
            "status": event.error.map { ["code": .number(2), "message": .string($0)] } ?? [:],
        ]
    }

    /// With the names of OpenTelemetry's conventions for generative AI.
    private func attributes(of event: TracedEvent) -> [JSONValue] {
        var found = [
            attribute("hypha.event.id", event.id), attribute("hypha.address", event.address),
            attribute("hypha.payload", String(decoding: event.payload.plain.utf8.prefix(4 << 10), as: UTF8.self)),
        ]
        if event.kind == "agent" {
            found += [attribute("gen_ai.operation.name", "invoke_agent"), attribute("gen_ai.agent.name", event.agent)]
        } else if let usage = event.usage {
            found += [
                attribute("gen_ai.operation.name", "chat"), attribute("gen_ai.request.model", usage.model.text),
                attribute("gen_ai.usage.input_tokens", "\(usage.promptTokens)", as: "intValue"),
                attribute("gen_ai.usage.output_tokens", "\(usage.completionTokens)", as: "intValue"),
            ]
        }
        if let error = event.error { found.append(attribute("error.type", error)) }
        return found
    }

    private func attribute(_ key: String, _ value: String, as type: String = "stringValue") -> JSONValue {
        ["key": .string(key), "value": [type: .string(value)]]
    }

    /// An id of `count` hexadecimal digits: the text's own if it has enough, as W3C trace ids and UUIDs do, else a
    /// hash.
    static func digits(_ text: String, _ count: Int) -> String {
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
